//! The shards of the soak. Each takes about ten minutes on two cores.

/// A part of the soak that passes or fails as a whole.
pub struct Shard {
    pub name: &'static str,
    pub work: Work,
}

/// What a shard runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// The tests that this selects and no earlier shard has.
    Tests(Selection),
    /// The rows of these front ends in the table of front ends.
    Table(&'static str),
    /// Rounds of faults on real processes.
    Chaos,
    /// Runs the simulator on fresh seeds.
    Simulator,
    /// Planted bugs without their remembered seeds.
    Planted,
    Fuzz,
}

/// A set of tests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// Modules of the system tests.
    Modules(&'static [&'static str]),
    /// A filter of nextest.
    Filter(&'static str),
}

const CHAOS_TEST: &str = "test(=chaos::whatever_happens_to_six_hosts_nothing_is_lost_and_nothing_stays_stuck)";
const TABLE_TEST: &str = "test(=access::every_front_end_keeps_every_kind_of_volume_through_every_event)";

const fn modules(name: &'static str, modules: &'static [&'static str]) -> Shard {
    Shard { name, work: Work::Tests(Selection::Modules(modules)) }
}

const fn matching(name: &'static str, filter: &'static str) -> Shard {
    Shard { name, work: Work::Tests(Selection::Filter(filter)) }
}

/// A test belongs to the first shard that selects it, and the last one selects all. So no test is left out.
pub const ALL: &[Shard] = &[
    Shard { name: "simulator", work: Work::Simulator },
    Shard { name: "planted", work: Work::Planted },
    Shard { name: "fuzz", work: Work::Fuzz },
    Shard { name: "chaos", work: Work::Chaos },
    Shard { name: "table-local", work: Work::Table("Nbd,Vhost,CsiSocket") },
    Shard { name: "table-gateways", work: Work::Table("SharedNbd,Iscsi,Nvme") },
    modules("table-kernel", &["access::linux"]),
    modules("readme", &["readme"]),
    matching("upgrade", "test(/the_real_release/)"),
    matching("lab-procedures", "test(the_procedures_of_the_guide_work_on_hosts_with_systemd)"),
    matching("lab-watching", "test(high_availability_watches_its_hosts)"),
    matching("lab-networks", "test(hosts_on_two_switches)"),
    matching("lab-kubernetes", "test(the_chart_runs_a_cluster_inside_kubernetes)"),
    matching("lab-interrupted", "test(a_stop_a_start_and_an_upgrade_with_systemd)"),
    matching("lab-upgrade", "test(a_rolling_upgrade_from_the_last_release)"),
    matching("lab-hypervisor", "test(/a_rolling_upgrade_between_two_builds|a_hypervisor_leaves_the_disks/)"),
    modules("vm-targets", &["ha::initiators", "iscsi::linux", "nvme::linux", "clusters::mirrors::paths"]),
    modules("vm-devices", &["attach", "csi::linux", "virtual_machine"]),
    matching("vm-lost-node", "test(the_pod_of_a_lost_node_continues)"),
    modules("vhost", &["vhost"]),
    modules("kubernetes", &["csi"]),
    matching("openstack", "test(/^integrations::.*cinder/)"),
    modules("platforms", &["integrations"]),
    modules("machines", &["clusters::machines", "ha::machines"]),
    matching("crates-data", "test(the_packaged_crates_of_the_data_path)"),
    matching("crates-services", "test(the_packaged_crates_of_the_services)"),
    matching("crates-other", "test(the_other_packaged_crates)"),
    modules("crates-build", &["compat::install::crates"]),
    modules("dist", &["compat::install::dist"]),
    modules("compatibility", &["compat", "upgrade"]),
    modules("overload", &["bad_network", "overload"]),
    modules("mirrors", &["clusters::mirrors"]),
    modules("clusters", &["clusters"]),
    modules("interrupted", &["hosts::interrupted"]),
    modules("hosts", &["drives", "ha", "hosts", "lifecycle", "operations", "services"]),
    modules("management", &["alerts", "api", "console", "metrics", "sso"]),
    modules("blocks", &["access", "images", "iscsi", "multipath", "nbd", "nvme", "ports", "resize"]),
    modules("backups", &["snapshots::backups"]),
    modules("snapshots", &["directory_snapshots", "snapshots"]),
    modules("files", &["file_calls", "file_layers", "fsx", "nfs", "postgres", "shared_files", "tools"]),
    modules("s3", &["s3"]),
    modules("faults", &["chaos", "crash", "disaster", "full", "full_mds", "memory", "scrub", "stopped"]),
    modules("counts", &["counts"]),
    modules("benchmarks", &["allocations", "bench"]),
    matching("seeds-known", "test(/^simulator::(regression_seeds|planted_bugs)/)"),
    matching("seeds-sites", "test(/^simulator::(seeds_of_whole_processes|a_whole_secondary_site)/)"),
    matching("seeds-overload", "test(/^simulator::(seeds_with_busy_links|dead_holders|clusters_that_are_full)/)"),
    matching("seeds-files", "test(/^simulator::(seeds_of_small_files|snapshots_of_directories)/)"),
    matching("seeds-locks", "test(/^simulator::(counters_under|locks_of_nfs_clients)/)"),
    matching("seeds-faults", "test(/^simulator::seeds_with_(faults|damage)/)"),
    modules("seeds-pairs", &["pair"]),
    modules("seeds", &["simulator"]),
    matching("system", "package(=cairn-tests)"),
    matching("libraries", "all()"),
];

/// The nextest filter of a shard.
pub fn filter(shard: &Shard) -> String {
    let own = selection(shard.work).unwrap_or_else(|| "none()".to_owned());
    if !matches!(shard.work, Work::Tests(_)) {
        return own;
    }
    let earlier = ALL.iter().take_while(|other| other.name != shard.name).filter_map(|other| selection(other.work));
    earlier.fold(format!("({own})"), |filter, other| format!("{filter} - ({other})"))
}

fn selection(work: Work) -> Option<String> {
    match work {
        Work::Tests(Selection::Modules(modules)) => Some(crate::system_tests_filter(modules.iter().copied())),
        Work::Tests(Selection::Filter(filter)) => Some(filter.to_owned()),
        Work::Table(_) => Some(TABLE_TEST.to_owned()),
        Work::Chaos => Some(CHAOS_TEST.to_owned()),
        Work::Simulator | Work::Planted | Work::Fuzz => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_shard_has_what_no_other_has() {
        let last = filter(ALL.last().unwrap());
        assert!(last.starts_with(&format!("(all()) - ({CHAOS_TEST}) - ({TABLE_TEST})")), "{last}");
        assert!(last.ends_with(" - (package(=cairn-tests))"), "{last}");
    }

    #[test]
    fn the_modules_of_the_shards_exist() {
        for shard in ALL {
            let Work::Tests(Selection::Modules(modules)) = shard.work else { continue };
            modules.iter().for_each(|it| assert!(crate::is_system_test_module(&crate::root(), it), "{it}"));
        }
    }

    #[test]
    fn each_front_end_of_the_table_is_in_one_shard() {
        let source = std::fs::read_to_string(crate::root().join("tests/tests/it/access/fronts.rs")).unwrap();
        let list = source.split_once("const WITHOUT_KERNEL").unwrap().1.split_once('=').unwrap().1;
        let words = list.split(';').next().unwrap().split(|c: char| !c.is_alphanumeric());
        let mut fronts: Vec<&str> = words.filter(|word| !["", "Self", "Front"].contains(word)).collect();
        let tables = ALL.iter().filter_map(|shard| if let Work::Table(it) = shard.work { Some(it) } else { None });
        let mut sharded: Vec<&str> = tables.flat_map(|names| names.split(',')).collect();
        fronts.sort_unstable();
        sharded.sort_unstable();
        assert_eq!(sharded, fronts);
    }
}
