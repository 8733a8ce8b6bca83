//! Which system tests show the feature of which crate. They run the executable, so Cargo cannot tell.

/// A directory, and the modules of `tests/tests/it` that the quick check runs after a change in it. A path with `::`
/// names a part of a module. The gate runs all of them.
const FEATURES: &[(&str, &[&str])] = &[
    ("bins/cairn", &["quickstart"]),
    ("crates/app/bench", &["bench"]),
    ("crates/app/cli", &["command_line", "commands", "compat::commands", "compat::flags", "first_hour", "guide"]),
    ("crates/app/command", &["command_line", "commands", "first_hour"]),
    ("crates/app/quickstart", &["quickstart", "readme"]),
    ("crates/app/top", &["metrics::commands"]),
    ("crates/base/cipher", &["snapshots::encryption"]),
    ("crates/base/discovery", &["discovery"]),
    ("crates/base/env", &["tools"]),
    ("crates/base/env-real", &["io_uring", "link_threads", "panics", "polling", "rings", "security", "workers"]),
    ("crates/base/env-sim", &["simulator"]),
    ("crates/base/erasure", &["snapshots::encoding"]),
    ("crates/base/metrics", &["compat::metrics", "metrics"]),
    ("crates/base/handover", &["hand_over"]),
    ("crates/base/listen", &["api", "ports", "s3", "security"]),
    ("crates/base/reload", &["security"]),
    ("crates/base/stdx", &["simulator"]),
    ("crates/base/supervisor", &["attach", "bench", "csi", "hosts", "quickstart"]),
    ("crates/base/macros", &["quickstart"]),
    ("crates/base/testkit", &["quickstart"]),
    ("crates/base/types", &["compat::schema", "upgrade"]),
    ("crates/base/wire", &["compat::schema", "security", "simulator"]),
    ("crates/front/device", &["attach", "csi::node"]),
    ("crates/front/fuse", &["file_calls", "fsx", "hand_over", "mount_helper", "mounting", "tools"]),
    ("crates/front/iscsi", &["iscsi", "multipath"]),
    ("crates/front/nbd", &["hand_over", "nbd", "resize", "tools"]),
    ("crates/front/nfs", &["nfs"]),
    ("crates/front/nvme", &["multipath", "nvme"]),
    ("crates/front/objects", &["s3", "snapshots::backups::buckets"]),
    ("crates/front/s3", &["s3"]),
    ("crates/front/vfs", &["file_layers", "fsx", "nfs", "shared_files", "snapshots::backups::directories"]),
    ("crates/front/vhost", &["polling", "vhost"]),
    ("crates/proto/forward", &["multipath"]),
    ("crates/proto/image", &["images"]),
    ("crates/proto/iscsi", &["iscsi"]),
    ("crates/proto/nbd", &["nbd"]),
    ("crates/proto/nvme", &["nvme"]),
    ("crates/server/consensus", &["crash", "old_copy", "simulator"]),
    ("crates/server/cs", &["crash", "replaced", "scrub", "settings", "simulator"]),
    ("crates/server/journal", &["journal", "simulator"]),
    ("crates/server/mds", &["by_hand", "crash", "disaster", "full_mds", "joining", "simulator"]),
    ("crates/server/meta", &["compat::fixtures", "compat::schema", "events", "guards", "simulator"]),
    ("crates/server/store", &["compat::fixtures", "crash", "scrub", "simulator"]),
    ("crates/services/archive", &["disaster"]),
    ("crates/services/agent", &["ha", "inspect", "snapshots::backups", "snapshots::faults"]),
    ("crates/services/alerts", &["alerts"]),
    ("crates/services/attach", &["attach", "guests", "hand_over", "nbd", "simulator", "vhost"]),
    ("crates/services/backup", &["snapshots::backups"]),
    ("crates/services/bridge", &["clusters"]),
    ("crates/services/console", &["console"]),
    ("crates/services/csi", &["csi"]),
    ("crates/services/customers", &["commands::destruction", "readme"]),
    ("crates/services/feeds", &["s3::feeds", "snapshots::backups::buckets"]),
    ("crates/services/ha", &["ha", "lifecycle"]),
    ("crates/services/hardware", &["drives", "inspect"]),
    ("crates/services/hosts", &["hosts", "operations", "services"]),
    ("crates/services/mgmt", &["api", "compat::openapi", "sso"]),
    ("crates/services/msm", &["clusters::mirrors"]),
    ("crates/services/policy", &["clusters::policies", "snapshots::schedules"]),
    ("crates/services/telemetry", &["compat::metrics", "metrics"]),
    ("crates/volume/access", &["access"]),
    ("crates/volume/admin", &["api", "directory_snapshots::commands", "snapshots::commands", "snapshots::trash"]),
    ("crates/volume/client", &["allocations", "compat::client_example", "crash", "simulator", "tools"]),
    ("crates/volume/export", &["snapshots::commands", "snapshots::encryption"]),
    ("crates/volume/gateway", &["forward_ports", "multipath"]),
    ("crates/volume/layers", &["simulator", "snapshots::commands", "snapshots::encoding", "snapshots::faults"]),
    ("crates/volume/mirror", &["clusters::mirrors", "pair"]),
    ("crates/volume/peer", &["clusters::moves", "clusters::peers"]),
    ("crates/volume/records", &["clusters::dependents", "snapshots::trash"]),
    ("crates/volume/service", &["api::instances", "services"]),
    ("docs/guide", &["guide", "readme"]),
    ("integrations", &["compat::packaging", "compat::python_client", "integrations"]),
    ("packaging", &["compat::packaging", "units"]),
    ("sim", &["pair", "simulator"]),
    ("tests/fixtures", &["compat"]),
    ("web", &["console"]),
];

/// The system tests for a changed file, which is relative to the root.
pub fn modules_of(file: &str) -> Vec<&str> {
    if let Some(path) = file.strip_prefix("tests/tests/it/") {
        return path.split(['/', '.']).take(1).collect();
    }
    // A crate's own tests are not part of the executable.
    let is_in =
        |dir: &str| file.strip_prefix(dir).is_some_and(|it| it.starts_with('/') && !it.starts_with("/tests/it/"));
    FEATURES.iter().filter(|(dir, _)| is_in(dir)).flat_map(|(_, modules)| modules.iter().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_crate_has_system_tests_that_exist() {
        let root = crate::root();
        for manifest in crate::tracked(&root, "Cargo.toml").iter().filter(|path| path.starts_with("crates")) {
            assert_ne!(modules_of(&manifest.to_string_lossy()), [""; 0], "add {} to FEATURES", manifest.display());
        }
        for (dir, modules) in FEATURES {
            assert!(root.join(dir).is_dir(), "{dir}");
            modules.iter().for_each(|module| assert!(crate::is_system_test_module(&root, module), "{module}"));
        }
    }
}
