//! The ALUA state of each target port group.

use super::PortSpec;
use cairn_iscsi_proto::scsi::AccessState;
use cairn_target::share_portal;

/// The states as the gateway `own` reports them, its own last.
pub(super) fn states(
    ports: &[PortSpec],
    own: u16,
    is_reachable: bool,
    optimized: Option<u16>,
) -> Vec<(u16, AccessState)> {
    let state = |id: u16, is_up: bool| {
        let is_active = if id == own { is_reachable } else { is_up };
        if optimized == Some(id) {
            AccessState::Optimized
        } else if is_active {
            AccessState::NonOptimized
        } else {
            AccessState::Unavailable
        }
    };
    let mut states = Vec::new();
    for port in ports.iter().filter(|port| port.id != own) {
        let serving = successor(ports, own, port).unwrap_or(port);
        states.push((port.id, state(serving.id, serving.is_up)));
    }
    states.push((own, state(own, true)));
    states
}

/// The port that now has the address of a stopped one. Linux goes on asking for the group that it saw at its scan.
fn successor<'a>(ports: &'a [PortSpec], own: u16, port: &PortSpec) -> Option<&'a PortSpec> {
    if port.is_up {
        return None;
    }
    ports.iter().find(|other| (other.is_up || other.id == own) && share_portal(&other.portals, &port.portals))
}

#[cfg(test)]
mod tests {
    use super::*;
    use AccessState::{NonOptimized, Optimized, Unavailable};

    #[test]
    fn a_former_group_of_an_address_has_the_state_of_the_present_one() {
        let port = |id, address: &str, is_up| PortSpec { id, portals: vec![address.parse().unwrap()], is_up };
        let ports =
            [port(1, "192.0.2.1:3260", false), port(2, "192.0.2.2:3260", false), port(3, "192.0.2.1:3260", true)];
        assert_eq!(states(&ports, 3, true, Some(3)), [(1, Optimized), (2, Unavailable), (3, Optimized)]);
        assert_eq!(states(&ports, 3, true, None), [(1, NonOptimized), (2, Unavailable), (3, NonOptimized)]);
        assert_eq!(states(&ports, 3, false, None), [(1, Unavailable), (2, Unavailable), (3, Unavailable)]);
    }
}
