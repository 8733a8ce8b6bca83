//! Whether the address of a server is this machine's for good.

use crate::procedures::HostContext;
use serde_json::Value;
use std::net::IpAddr;
use std::process::Command;

/// Seconds for which the kernel keeps an address that was not given for a limited time.
const FOREVER_S: u64 = u32::MAX as u64;

/// Warns when this machine has an address for a limited time only: a metadata server has to keep its own. Says nothing
/// where that cannot be found out.
pub fn warn_about_lent_address(context: &dyn HostContext, ip: IpAddr) {
    // The second is for those who have no directory of root on their path.
    let show = |tool: &str| Command::new(tool).args(["-json", "addr", "show"]).output().ok();
    let Some(listed) = ["ip", "/sbin/ip"].into_iter().find_map(show) else { return };
    if let Some(seconds) = lent_for_s(&listed.stdout, ip) {
        say!(
            context,
            "warning: {ip} looks like a DHCP address (its lease ends in {seconds} s), but a metadata server needs a \
             fixed one: reserve the address on the DHCP server, or make it static; if it ever changes, see `cairn \
             mds set`"
        );
    }
}

/// For how many more seconds this machine has an address, in the words of `ip -json addr show`; none when it stays.
fn lent_for_s(listed: &[u8], ip: IpAddr) -> Option<u64> {
    let links: Vec<Value> = serde_json::from_slice(listed).ok()?;
    let addresses = links.iter().filter_map(|link| link["addr_info"].as_array()).flatten();
    let is_it = |info: &&Value| info["local"].as_str().and_then(|text| text.parse::<IpAddr>().ok()) == Some(ip);
    let longest = addresses.filter(is_it).filter_map(|info| info["valid_life_time"].as_u64()).max();
    longest.filter(|seconds| *seconds < FOREVER_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of iproute2 6.1.0, after `ip addr add 10.1.1.1/24 dev lo valid_lft 3600 preferred_lft 3600` and `ip addr add
    /// 10.1.1.2/24 dev lo`; in one line there.
    const ADDRESSES: &str = r#"[{"ifindex":1,"ifname":"lo","flags":["LOOPBACK","UP","LOWER_UP"],"mtu":65536,
        "qdisc":"noqueue","operstate":"UNKNOWN","group":"default","txqlen":1000,"link_type":"loopback",
        "address":"00:00:00:00:00:00","broadcast":"00:00:00:00:00:00","addr_info":[
        {"family":"inet","local":"127.0.0.1","prefixlen":8,"scope":"host","label":"lo",
            "valid_life_time":4294967295,"preferred_life_time":4294967295},
        {"family":"inet","local":"10.1.1.1","prefixlen":24,"scope":"global","dynamic":true,"label":"lo",
            "valid_life_time":3600,"preferred_life_time":3600},
        {"family":"inet","local":"10.1.1.2","prefixlen":24,"scope":"global","secondary":true,"label":"lo",
            "valid_life_time":4294967295,"preferred_life_time":4294967295},
        {"family":"inet6","local":"::1","prefixlen":128,"scope":"host",
            "valid_life_time":4294967295,"preferred_life_time":4294967295}]}]"#;

    #[test]
    fn an_address_for_a_limited_time_is_told_from_one_that_stays() {
        let lent = |listed: &str, ip: &str| lent_for_s(listed.as_bytes(), ip.parse().unwrap());
        assert_eq!(lent(ADDRESSES, "10.1.1.1"), Some(3600));
        for stays in ["10.1.1.2", "127.0.0.1", "::1", "10.1.1.3"] {
            assert_eq!(lent(ADDRESSES, stays), None, "{stays}");
        }
        for unknown in ["", "[{}]", "{}", "Usage: ip [ OPTIONS ] OBJECT"] {
            assert_eq!(lent(unknown, "10.1.1.1"), None, "{unknown}");
        }
    }
}
