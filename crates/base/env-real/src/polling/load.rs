//! Whether this host has a core to spare for polling.

use crate::sys;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;

/// `/proc/loadavg` and the number of cores that it counts for. None for a process that its affinity or its CPU quota
/// limits to one core: polling would take the time of its other threads, or of a peer on that core.
static HOST: LazyLock<Option<(File, u64)>> = LazyLock::new(|| {
    std::thread::available_parallelism().ok().filter(|cores| cores.get() > 1)?;
    Some((File::open("/proc/loadavg").ok()?, sys::online_cores()))
});

/// Threads that a request may keep runnable besides the caller: other pollers and the kernel's workers for disks. They
/// take turns with it on a core.
const FELLOWS: u64 = 4;

/// True if there is a core for each thread that can run at this moment, the caller included, except for [`FELLOWS`].
pub(super) fn has_spare_core() -> bool {
    let Some((file, cores)) = &*HOST else { return false };
    let mut text = [0; 128];
    file.read_at(&mut text, 0)
        .ok()
        .and_then(|len| runnable(&text[..len]))
        .is_some_and(|threads| threads <= *cores + FELLOWS)
}

/// The fourth field is `RUNNABLE/ALL` (proc_loadavg(5)). Sandboxes that only imitate the file say zero.
fn runnable(loadavg: &[u8]) -> Option<u64> {
    str::from_utf8(loadavg).ok()?.split(' ').nth(3)?.split_once('/')?.0.parse().ok().filter(|count| *count > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runnable_threads_are_read_from_the_load_average() {
        assert_eq!(runnable(b"2.64 3.74 7.37 5/156 31470\n"), Some(5));
        assert_eq!([runnable(b"0.00 0.00 0.00 0/0 0\n"), runnable(b"")], [None, None]);
        assert!(runnable(&std::fs::read("/proc/loadavg").unwrap()).is_some());
    }
}
