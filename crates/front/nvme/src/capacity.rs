//! How many connections a gateway takes, and how it divides them among its controllers.

use cairn_nvme_proto::limits::IO_QUEUES_MAX;

const CONNECTIONS_PER_CONTROLLER: usize = 1 + IO_QUEUES_MAX as usize;
const CONNECTIONS_MAX: usize = 4096 * CONNECTIONS_PER_CONTROLLER;
/// A gateway with few file descriptors grants fewer queues, so that this many controllers fit.
const CONTROLLERS_MIN: usize = 2048;
/// So many get all queues in any case. Old Linux hosts cannot reconnect when the number changes.
const UNRATIONED_CONTROLLERS: usize = 256;

/// Leaves a quarter of the process's file descriptors for the links to chunk servers and to other gateways.
pub(crate) fn connections_max() -> usize {
    file_limit().map_or(CONNECTIONS_MAX, |limit| CONNECTIONS_MAX.min(limit - limit / 4))
}

fn file_limit() -> Option<usize> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    values.split_whitespace().next()?.parse().ok()
}

/// The I/O queues that a new controller may have, beside `controller_count` others.
pub(crate) fn io_queues_max(connections_max: usize, controller_count: usize) -> u16 {
    if controller_count < UNRATIONED_CONTROLLERS {
        return IO_QUEUES_MAX;
    }
    let remaining = connections_max.saturating_sub(UNRATIONED_CONTROLLERS * CONNECTIONS_PER_CONTROLLER);
    let connections = remaining / (CONTROLLERS_MIN - UNRATIONED_CONTROLLERS);
    connections.clamp(2, CONNECTIONS_PER_CONTROLLER) as u16 - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_thousand_controllers_fit_and_get_all_queues_if_descriptors_suffice() {
        for limit in [6144, 12_288, CONNECTIONS_MAX] {
            let used: usize = (0..2000).map(|count| 1 + usize::from(io_queues_max(limit, count))).sum();
            assert!(used <= limit, "{used} of {limit}");
        }
        assert_eq!(io_queues_max(CONNECTIONS_MAX, 4095), IO_QUEUES_MAX);
        assert_eq!(io_queues_max(768, 0), IO_QUEUES_MAX);
        assert!(file_limit().is_some());
    }
}
