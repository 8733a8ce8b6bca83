//! System tests: real processes of the released executable under real tools and real crashes.
//!
//! Run them with `cargo xtask test -E 'package(cairn-tests)'`. `docs/testing.md` describes the sizes, the soak-only
//! tests and the environment variables.

mod access;
mod alerts;
mod allocations;
mod api;
mod attach;
mod bad_network;
mod bench;
mod by_hand;
mod chaos;
mod clusters;
mod command_line;
mod commands;
mod compat;
mod console;
mod counts;
mod crash;
mod csi;
mod directory_snapshots;
mod disaster;
mod discovery;
mod drives;
mod ending;
mod events;
mod file_calls;
mod file_layers;
mod firewall;
mod first_hour;
mod forward_ports;
mod fsx;
mod full;
mod full_mds;
mod guards;
mod guests;
mod guide;
mod ha;
mod hand_over;
mod hardening;
mod hosts;
mod idle;
mod images;
mod inspect;
mod integrations;
mod io_uring;
mod iscsi;
mod joining;
mod journal;
mod lifecycle;
mod link_threads;
mod load_balance;
mod memory;
mod metrics;
mod mount_helper;
mod mounting;
mod multipath;
mod nbd;
mod nfs;
mod nvme;
mod old_copy;
mod operations;
mod overload;
mod pair;
mod panics;
mod polling;
mod ports;
mod postgres;
mod projects;
mod quickstart;
mod readme;
mod replaced;
mod resize;
mod revoked;
mod rings;
mod s3;
mod scrub;
mod security;
mod services;
mod settings;
mod shared_files;
mod simulator;
mod snapshots;
mod sso;
mod stopped;
mod tools;
mod units;
mod upgrade;
mod vhost;
mod virtual_machine;
mod workers;

/// Ends the test, as passed, with a word why when a tool is not installed.
macro_rules! needs {
    ($($tool:literal),+) => {
        if !cairn_tests::process::have_tools(&[$($tool),+]) {
            return;
        }
    };
}
use needs;

/// Ends the test, as passed, where nothing can be mounted.
macro_rules! needs_fuse {
    () => {
        if !std::path::Path::new("/dev/fuse").exists() {
            cairn_tests::process::skip("this machine has no /dev/fuse");
            return;
        }
    };
}
use needs_fuse;
