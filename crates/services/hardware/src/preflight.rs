//! The rules of `cairn preflight`: pure functions of what the hosts have found.

use crate::devices::Device;
use crate::facts::{Facts, Role, Storage};
use crate::health::Drive;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

const CLOCK_OFFSET_MS_MAX: i64 = 1000;
const ROUND_TRIP_MICROS_MAX: u64 = 2000;
const WEAR_PERCENT_MAX: u64 = crate::health::WORN_PERCENT;
/// One Gbit/s serves two hard disks. Any server needs that much, and 10 Gbit/s is enough for a host.
const MBITS_PER_HARD_DISK: u64 = 500;
const MBITS_MIN: u64 = 1000;
const MBITS_ENOUGH: u64 = 10_000;

/// The checks of a drive that no server uses yet.
pub const DISK_CHECKS: [&str; 4] = ["write-cache", "raid", "system-disk", "shared-disk"];
/// The further checks of a cluster.
pub const CLUSTER_CHECKS: [&str; 13] = [
    "shared-journal",
    "shared-enclosure",
    "drive-health",
    "ssd-wear",
    "link-speed",
    "mtu",
    "round-trip",
    "second-network",
    "clock",
    "host-id",
    "failure-domains",
    "rebuild-space",
    "coverage",
];

/// How serious a finding is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    Note,
    /// Costs speed or resilience.
    Warning,
    /// Puts data or service at risk.
    Error,
}

/// Something that a check has found.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// Name of the check.
    pub check: &'static str,
    /// How serious it is.
    pub level: Level,
    /// What is the case, and what to do.
    pub text: String,
}

/// What the rules know of the cluster besides its hosts.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Data has more than one replica by default.
    pub is_replicated: bool,
    /// Two replicas may be on one host.
    pub has_disk_domain: bool,
}

struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, check: &'static str, level: Level, text: String) {
        self.0.push(Finding { check, level, text });
    }
}

/// Applies the rules about hosts and drives. `drives` is `None` where there is no cluster to ask.
pub fn check(hosts: &[Facts], drives: Option<&[Drive]>, policy: Policy) -> Vec<Finding> {
    let mut found = Findings(Vec::new());
    for host in hosts {
        disks(host, policy, &mut found);
        network(host, &mut found);
        paths(host, &mut found);
        second_network(host, &mut found);
        if let Some(drives) = drives {
            health(host, drives, &mut found);
        }
    }
    between_hosts(hosts, &mut found);
    found.0
}

fn list<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let distinct: BTreeSet<String> = items.into_iter().map(|item| item.as_ref().to_owned()).collect();
    Vec::from_iter(distinct).join(", ")
}

fn disks(host: &Facts, policy: Policy, found: &mut Findings) {
    let unknown = list(host.storage.iter().filter(|it| it.devices.is_empty()).map(|it| &it.owner));
    if !unknown.is_empty() {
        let text = format!("On {}, no disk was found below {unknown}, so the disk checks leave that out.", host.name);
        found.add("coverage", Level::Warning, text);
    }
    let mut by_name: BTreeMap<&str, (&Device, Vec<&Storage>)> = BTreeMap::new();
    for (storage, device) in host.storage.iter().flat_map(|it| it.devices.iter().map(move |device| (it, device))) {
        by_name.entry(&device.name).or_insert((device, Vec::new())).1.push(storage);
    }
    for (device, users) in by_name.into_values() {
        disk(&format!("{} on {}", device.name, host.name), device, &users, policy, found);
    }
}

fn disk(name: &str, device: &Device, users: &[&Storage], policy: Policy, found: &mut Findings) {
    let owners = |role: Role| users.iter().filter(|it| it.role == role).map(|it| &it.owner).collect::<BTreeSet<_>>();
    let stores = owners(Role::Store);
    let journals = owners(Role::Journal);
    if device.is_controller_volume {
        let text = format!(
            "{name} is behind a RAID controller ({}). Switch off the write caches of its disks, make sure that the \
             controller's cache has a battery, and run `cairn drive check-flush`.",
            device.model
        );
        found.add("write-cache", Level::Warning, text);
    } else if device.has_write_cache {
        let text =
            format!("{name} has a volatile write cache. Test that it obeys flushes with `cairn drive check-flush`.");
        found.add("write-cache", Level::Note, text);
    }
    let (level, kind) = match device.array_level.as_deref() {
        Some(kind @ ("raid0" | "linear")) => (Level::Warning, Some(kind)),
        Some(kind) => (if policy.is_replicated { Level::Error } else { Level::Warning }, Some(kind)),
        None => (Level::Warning, device.is_controller_volume.then_some("a controller's volume")),
    };
    if let Some(kind) = kind.filter(|_| !stores.is_empty()) {
        let text = format!("{name} serves {} through {kind}. Give each chunk server one plain disk.", list(&stores));
        found.add("raid", level, text);
    }
    if device.is_system && !(stores.is_empty() && journals.is_empty()) {
        let text =
            format!("{name} holds the system or swap, and also {}. Use another disk.", list(stores.union(&journals)));
        found.add("system-disk", if stores.is_empty() { Level::Warning } else { Level::Error }, text);
    }
    if stores.len() > 1 {
        let text = format!("{name} holds the stores of {}, which will fail together.", list(&stores));
        found.add("shared-disk", if policy.has_disk_domain { Level::Error } else { Level::Warning }, text);
    }
    if journals.len() > 1 {
        let (level, advice) = if policy.has_disk_domain {
            (Level::Error, " With failure-domain=disk, all replicas of a chunk may depend on it; use host.")
        } else {
            (Level::Note, "")
        };
        let text = format!("{name} holds the journals of {}, which will fail together.{advice}", list(&journals));
        found.add("shared-journal", level, text);
    }
}

fn network(host: &Facts, found: &mut Findings) {
    let stores = host.storage.iter().filter(|it| it.role == Role::Store);
    let demand =
        |it: &Storage| if it.devices.iter().all(|it| it.is_rotational) { MBITS_PER_HARD_DISK } else { MBITS_ENOUGH };
    let needed = stores.map(demand).sum::<u64>().clamp(MBITS_MIN, MBITS_ENOUGH);
    for link in &host.links {
        let name = format!("{} on {}", link.name, host.name);
        match link.speed_mbits {
            _ if link.is_half_duplex => found.add("link-speed", Level::Error, format!("{name} runs at half duplex.")),
            Some(speed) if speed < needed => {
                let text = format!("{name} has {speed} Mbit/s, and the disks of that host need {needed}.");
                found.add("link-speed", Level::Warning, text);
            }
            Some(_) => {}
            None => found.add("link-speed", Level::Note, format!("{name} does not report its speed.")),
        }
        if link.speed_mbits.is_some_and(|speed| speed >= MBITS_ENOUGH) && link.mtu.is_some_and(|mtu| mtu <= 1500) {
            found.add("mtu", Level::Note, format!("{name} would gain from jumbo frames, if all hosts use them."));
        }
    }
    for trip in &host.round_trips {
        let from = &host.name;
        let to = &trip.to;
        match trip.micros {
            None => found.add(
                "round-trip",
                Level::Error,
                format!(
                    "{from} cannot connect to {to}. Check that the address is current, the route, and the firewall."
                ),
            ),
            Some(micros) if micros > ROUND_TRIP_MICROS_MAX => {
                let text = format!("A round trip from {from} to {to} takes {micros} µs. Every write waits for one.");
                found.add("round-trip", Level::Warning, text);
            }
            Some(_) => {}
        }
    }
    if host.clock_offset_ms.abs() > CLOCK_OFFSET_MS_MAX {
        let text = format!(
            "The clock of {} is off by at least {} ms from this host's. Schedules, metrics and S3 need NTP.",
            host.name, host.clock_offset_ms
        );
        found.add("clock", Level::Warning, text);
    }
}

fn paths(host: &Facts, found: &mut Findings) {
    let from = &host.name;
    let own = host.links.iter().filter_map(|link| link.mtu).min();
    for trip in &host.round_trips {
        let to = &trip.to;
        if let Some(bytes) = trip.lost_segment_bytes {
            let text = format!(
                "Packets with {bytes} bytes of data from {from} to {to} are lost, and small ones arrive, so I/O will \
                 hang. A switch or a tunnel between them has a smaller MTU. Raise that, or lower the MTU of the hosts."
            );
            found.add("mtu", Level::Error, text);
        } else if let Some((mtu, own)) = trip.mtu.zip(own).filter(|(mtu, own)| mtu < own) {
            let text = format!("The path from {from} to {to} has an MTU of {mtu}, and the interface one of {own}.");
            found.add("mtu", Level::Warning, text);
        }
    }
}

fn second_network(host: &Facts, found: &mut Findings) {
    let name = &host.name;
    for address in &host.missing_addresses {
        let text = format!("No interface of {name} has {address}, so that host has only one network.");
        found.add("second-network", Level::Error, text);
    }
    for address in &host.unpaired_addresses {
        let text = format!("{name} has no second address. Run `cairn network set --add {address}=ADDRESS`.");
        found.add("second-network", Level::Warning, text);
    }
    for link in host.links.iter().filter(|link| link.is_on_second_network) {
        if host.links.iter().any(|first| !first.is_on_second_network && first.name == link.name) {
            let text = format!("{} on {name} carries both networks, so they will fail together.", link.name);
            found.add("second-network", Level::Warning, text);
        }
    }
}

fn health(host: &Facts, drives: &[Drive], found: &mut Findings) {
    let drives: Vec<&Drive> = drives.iter().filter(|drive| drive.host_id == host.host_id).collect();
    if !host.storage.is_empty() && drives.iter().all(|drive| drive.health == "stale") {
        let text = format!(
            "{} does not report the health of its drives. Install smartmontools, and enable \
             cairn-send-diskinfo@.timer.",
            host.name
        );
        found.add("drive-health", Level::Warning, text);
    }
    for drive in drives {
        let name = format!("{} on {}", drive.name, host.name);
        let details = drive.details.join(", ");
        match drive.health {
            "warning" => found.add("drive-health", Level::Error, format!("{name} reports {details}. Replace it.")),
            "unknown" => {
                found.add("drive-health", Level::Warning, format!("{name} has no readable health: {details}."))
            }
            _ => {}
        }
        if let Some(percent) = drive.wear_percent.filter(|percent| *percent >= WEAR_PERCENT_MAX) {
            let level = if percent >= 100 { Level::Error } else { Level::Warning };
            found.add("ssd-wear", level, format!("{name} has used {percent}% of its rated endurance."));
        }
    }
}

fn between_hosts(hosts: &[Facts], found: &mut Findings) {
    // For each value, the names of the machines that have it, by boot id.
    let machines_by = |values: &dyn Fn(&Facts) -> Vec<String>| {
        let mut groups: BTreeMap<String, BTreeMap<&str, &str>> = BTreeMap::new();
        for (host, value) in hosts.iter().flat_map(|host| values(host).into_iter().map(move |value| (host, value))) {
            groups.entry(value).or_default().insert(&host.boot_id, &host.name);
        }
        groups
    };
    for (id, machines) in machines_by(&|host| vec![host.host_id.clone()]).iter().filter(|it| it.1.len() > 1) {
        let count = machines.len();
        let names = list(machines.values());
        let text =
            format!("{count} machines ({names}) have the host id {id}. Delete /etc/cairn/host_id on the clones.");
        found.add("host-id", Level::Error, text);
    }
    let enclosures = |host: &Facts| -> Vec<String> {
        host.storage.iter().flat_map(|it| &it.devices).filter_map(|it| it.enclosure.clone()).collect()
    };
    for (id, machines) in machines_by(&enclosures).iter().filter(|it| it.1.len() > 1) {
        let text = format!("The enclosure {id} is a single point of failure for {}.", list(machines.values()));
        found.add("shared-enclosure", Level::Error, text);
    }
    for is_second in [false, true] {
        let mtus = machines_by(&|host| {
            let links = host.links.iter().filter(|link| link.is_on_second_network == is_second);
            links.filter_map(|link| Some(link.mtu?.to_string())).collect()
        });
        if mtus.len() > 1 {
            let each: Vec<String> =
                mtus.iter().map(|(mtu, machines)| format!("{mtu} on {}", list(machines.values()))).collect();
            let place = if is_second { " on the second network" } else { "" };
            let text = format!("The MTU differs{place}: {}. Large packets may be lost.", each.join("; "));
            found.add("mtu", Level::Error, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::facts::{Link, RoundTrip};

    struct Site {
        hosts: [Facts; 2],
        drives: [Drive; 2],
        policy: Policy,
    }

    impl Site {
        fn disk(&mut self, host: usize) -> &mut Device {
            &mut self.hosts[host].storage[0].devices[0]
        }

        fn add(&mut self, owner: &str, role: Role, disk: &str) {
            let devices = vec![Device { name: disk.into(), is_rotational: true, ..Device::default() }];
            self.hosts[0].storage.push(Storage { owner: owner.into(), role, devices });
        }

        fn add_second_link(&mut self, host: usize, name: &str, mtu: u64) {
            let links = &mut self.hosts[host].links;
            links.push(Link { name: name.into(), mtu: Some(mtu), is_on_second_network: true, ..links[0].clone() });
        }

        fn share_a_journal_disk(&mut self) {
            ["CS#1", "CS#2"].into_iter().for_each(|owner| self.add(owner, Role::Journal, "ssd"));
        }
    }

    fn site() -> Site {
        let host = |name: &str| Facts {
            name: name.into(),
            host_id: name.into(),
            boot_id: name.into(),
            storage: vec![Storage {
                owner: "CS#1".into(),
                role: Role::Store,
                devices: vec![Device { name: "sdb".into(), is_rotational: true, ..Device::default() }],
            }],
            links: vec![Link { name: "eth0".into(), speed_mbits: Some(1000), mtu: Some(1500), ..Link::default() }],
            round_trips: vec![RoundTrip { to: "peer".into(), micros: Some(200), ..RoundTrip::default() }],
            ..Facts::default()
        };
        let drives = ["a", "b"].map(|id| Drive { host_id: id.into(), health: "ok", ..Drive::default() });
        Site { hosts: ["a", "b"].map(host), drives, policy: Policy { is_replicated: true, has_disk_domain: false } }
    }

    type Case = (fn(&mut Site), &'static str);

    #[rustfmt::skip]
    const CASES: &[Case] = &[
        (|_| {}, ""),
        (|s| s.disk(0).has_write_cache = true, "write-cache Note"),
        (|s| s.disk(0).is_controller_volume = true, "write-cache Warning, raid Warning"),
        (|s| s.disk(0).array_level = Some("raid5".into()), "raid Error"),
        (|s| s.disk(0).array_level = Some("raid0".into()), "raid Warning"),
        (|s| { s.disk(0).array_level = Some("raid1".into()); s.policy.is_replicated = false }, "raid Warning"),
        (|s| s.disk(0).is_system = true, "system-disk Error"),
        (|s| { s.disk(0).is_system = true; s.hosts[0].storage[0].role = Role::Metadata }, ""),
        (|s| s.add("CS#2", Role::Store, "sdb"), "shared-disk Warning"),
        (|s| s.share_a_journal_disk(), "shared-journal Note"),
        (|s| { s.share_a_journal_disk(); s.policy.has_disk_domain = true }, "shared-journal Error"),
        (|s| s.hosts[0].storage[0].devices.clear(), "coverage Warning"),
        (|s| s.disk(0).enclosure = Some("1".into()), ""),
        (|s| (0..2).for_each(|host| s.disk(host).enclosure = Some("1".into())), "shared-enclosure Error"),
        (|s| { s.add("CS#2", Role::Store, "sdc"); s.add("CS#3", Role::Store, "sdd") }, "link-speed Warning"),
        (|s| s.disk(0).is_rotational = false, "link-speed Warning"),
        (|s| s.hosts[0].links[0].is_half_duplex = true, "link-speed Error"),
        (|s| s.hosts[0].links[0].speed_mbits = Some(10_000), "mtu Note"),
        (|s| s.hosts[0].links[0].mtu = Some(9000), "mtu Error"),
        (|s| s.hosts[0].round_trips[0].mtu = Some(1500), ""),
        (|s| s.hosts[0].round_trips[0].mtu = Some(1400), "mtu Warning"),
        (|s| s.hosts[0].round_trips[0].lost_segment_bytes = Some(1448), "mtu Error"),
        (|s| s.hosts[0].round_trips[0].micros = Some(5000), "round-trip Warning"),
        (|s| s.hosts[0].round_trips[0].micros = None, "round-trip Error"),
        (|s| { s.add_second_link(0, "eth1", 9000); s.add_second_link(1, "eth1", 9000) }, ""),
        (|s| { s.add_second_link(0, "eth1", 9000); s.add_second_link(1, "eth1", 1500) }, "mtu Error"),
        (|s| s.add_second_link(0, "eth0", 1500), "second-network Warning"),
        (|s| s.hosts[0].missing_addresses.push("10.0.1.1".into()), "second-network Error"),
        (|s| s.hosts[0].unpaired_addresses.push("10.0.0.1".into()), "second-network Warning"),
        (|s| s.hosts[1].clock_offset_ms = -1500, "clock Warning"),
        (|s| s.hosts[1].host_id = "a".into(), "host-id Error"),
        (|s| s.drives[0].health = "warning", "drive-health Error"),
        (|s| s.drives[0].health = "unknown", "drive-health Warning"),
        (|s| s.drives[0].health = "stale", "drive-health Warning"),
        (|s| s.drives[0].wear_percent = Some(80), "ssd-wear Warning"),
    ];

    #[test]
    fn each_flaw_of_a_site_is_found_by_exactly_its_check() {
        for (index, (change, expected)) in CASES.iter().enumerate() {
            let mut site = site();
            change(&mut site);
            let found = check(&site.hosts, Some(&site.drives), site.policy);
            assert!(found.iter().all(|it| DISK_CHECKS.contains(&it.check) || CLUSTER_CHECKS.contains(&it.check)));
            let names: Vec<String> = found.iter().map(|it| format!("{} {:?}", it.check, it.level)).collect();
            assert_eq!(names.join(", "), *expected, "case {index}");
        }
    }
}
