//! Servers on a kernel that forbids io_uring, or has only its early features. A seccomp filter imitates both.

use cairn_tests::cluster::{quickstart, scratch};
use cairn_tests::process::{self, HANGS};
use libc::sock_filter;
use std::os::unix::process::CommandExt;

/// Offsets in `struct seccomp_data`: the system call, and the lower half of the second argument.
const NUMBER: u32 = 0;
const SECOND_ARGUMENT: u32 = if cfg!(target_endian = "little") { 24 } else { 28 };
/// `IORING_REGISTER_FILES2`, the first operation of io_uring_register(2) that Linux 5.10 lacks.
const FIRST_NEWER_OPERATION: u32 = 13;
const WARNING: &str = "disk I/O runs on a thread pool";

fn load(offset: u32) -> sock_filter {
    sock_filter { code: (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, jt: 0, jf: 0, k: offset }
}

/// Continues if the comparison holds, and otherwise skips `skip` instructions.
fn require(comparison: u32, value: u32, skip: u8) -> sock_filter {
    sock_filter { code: (libc::BPF_JMP | comparison | libc::BPF_K) as u16, jt: 0, jf: skip, k: value }
}

fn verdict(action: u32) -> sock_filter {
    sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: action }
}

fn fail(errno: i32) -> sock_filter {
    verdict(libc::SECCOMP_RET_ERRNO | errno as u32)
}

/// Runs `script` in a quickstart cluster in `dir` under `filter`. Returns the logs of a chunk and a metadata server.
fn run_filtered(dir: &std::path::Path, mut filter: Vec<sock_filter>, script: &str) -> [String; 2] {
    filter.push(verdict(libc::SECCOMP_RET_ALLOW));
    let mut command = quickstart(dir, "512M");
    command.args(["--", "sh", "-ec", script]);
    let install = move || {
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        // SAFETY: prctl is async-signal-safe, and the program lives through the call.
        #[expect(unsafe_code, reason = "prctl(2)")]
        let failed = unsafe {
            libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0
                || libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) != 0
        };
        if failed { Err(std::io::Error::last_os_error()) } else { Ok(()) }
    };
    // SAFETY: `install` neither allocates nor takes a lock.
    #[expect(unsafe_code, reason = "a seccomp filter is installed between fork and exec")]
    unsafe {
        command.pre_exec(install)
    };
    process::die_with_test(&mut command, libc::SIGTERM);
    process::run(&mut command, HANGS).must_succeed("quickstart");
    ["cs1", "mds1"].map(|name| std::fs::read_to_string(dir.join(format!("log/{name}.log"))).expect("read the log"))
}

#[test]
fn data_written_without_io_uring_is_read_with_that_of_linux_5_10() {
    crate::needs_fuse!();
    if !process::is_root() {
        return process::skip("fusermount3 does not work under a seccomp filter");
    }
    let scratch = scratch();
    let dir = scratch.path().join("q");

    let forbidden = vec![load(NUMBER), require(libc::BPF_JEQ, libc::SYS_io_uring_setup as u32, 1), fail(libc::EPERM)];
    for log in run_filtered(&dir, forbidden, r#"seq 500000 | dd of="$CAIRN_MOUNT/f" bs=1M conv=fsync"#) {
        assert_eq!(log.matches(WARNING).count(), 1, "{log}");
    }

    std::fs::remove_file(dir.join("log/cs1.log")).and(std::fs::remove_file(dir.join("log/mds1.log"))).expect("remove");
    let old_kernel = vec![
        load(NUMBER),
        require(libc::BPF_JEQ, libc::SYS_io_uring_register as u32, 3),
        load(SECOND_ARGUMENT),
        require(libc::BPF_JGE, FIRST_NEWER_OPERATION, 1),
        fail(libc::EINVAL),
    ];
    for log in run_filtered(&dir, old_kernel, r#"seq 500000 | cmp - "$CAIRN_MOUNT/f""#) {
        assert!(!log.contains(WARNING), "{log}");
    }
}
