//! Linux's own NBD client, in a virtual machine: this machine's kernel may have none. `tests/guest` boots one and says
//! how it is called; `CAIRN_VMLAB` may name another program that is called the same way.

use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, Outcome};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The program that boots a virtual machine, if there can be one.
pub fn find_program() -> Option<PathBuf> {
    if let Some(program) = std::env::var_os("CAIRN_VMLAB") {
        return Some(program.into());
    }
    if !process::is_root() {
        cairn_tests::process::skip("a virtual machine is made for root only");
        return None;
    }
    if !process::have_tools(&["qemu-system-x86_64", "busybox", "mkfs.ext4", "apt-get"]) {
        return None;
    }
    // Its kernel comes from Debian, which may be out of reach.
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("guest");
    let tried = guest(&program, &std::env::temp_dir(), "true");
    if tried.code != 0 {
        cairn_tests::process::skip(&format!("no virtual machine could be made: {}", tried.text()));
    }
    (tried.code == 0).then_some(program)
}

pub fn guest(program: &Path, share: &Path, commands: &str) -> Outcome {
    let mut command = Command::new(program);
    command.arg("--share").arg(share).arg("--").arg(commands);
    process::run(&mut command, HANGS)
}

/// Whether the kernel that runs this test is Linux 6.16 or later.
pub fn can_resize_ublk() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").expect("the release of the kernel");
    let version: Vec<u32> = release.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect();
    version[..] >= [6, 16][..]
}

#[test]
#[ignore = "soak"]
fn linux_puts_a_file_system_on_an_export_and_finds_it_after_kills() {
    let Some(program) = find_program() else { return };
    let mut cluster = Cluster::start(HANGS);
    let share = cluster.beside("share");
    std::fs::create_dir(&share).expect("make a directory");
    let attach = |port: u16| format!("set -e; modprobe nbd; nbd-client 10.0.2.2 {port} /dev/nbd0 -N demo -C 2 >&2; ");
    let first = attach(cluster.nbd_port())
        + "mkfs.ext4 -q /dev/nbd0; mkdir -p /m; mount /dev/nbd0 /m; \
           mkdir /m/one; for i in $(seq 200); do head -c 50000 /dev/urandom > /m/one/$i; done; \
           sync; touch /share/half; \
           while [ ! -e /share/killed ]; do cp -r /m/one /m/two; rm -r /m/two; done; \
           cp -r /m/one /m/two; (cd /m; find . -type f -exec md5sum {} + | sort > /share/sums); \
           umount /m; nbd-client -d /dev/nbd0 >&2; wc -l < /share/sums";
    std::thread::scope(|scope| {
        let written = scope.spawn(|| guest(&program, &share, &first).must_succeed("the first guest"));
        let half = share.join("half");
        process::poll("the guest has written", HANGS, || (half.exists() || written.is_finished()).then_some(()));
        cluster.kill("cs2");
        std::fs::write(share.join("killed"), "").expect("write a file");
        let files: u32 = written.join().expect("the guest has ended").trim().parse().expect("a number of files");
        eprintln!("{files} files written by a kernel, a chunk server killed meanwhile");
        assert!(files >= 400, "the guest wrote files");
    });
    cluster.kill_everything();
    cluster.start_again();
    let second = attach(cluster.nbd_port())
        + "e2fsck -fn /dev/nbd0 >&2; mkdir -p /m; mount -o ro /dev/nbd0 /m; cd /m; \
           find . -type f -exec md5sum {} + | sort | cmp - /share/sums; cd /; umount /m; nbd-client -d /dev/nbd0 >&2";
    guest(&program, &share, &second).must_succeed("the second guest");
    cluster.stop();
}

/// With several connections Linux drops one at each timeout, 30 s by default, and fails the device when none is left.
#[test]
#[ignore = "soak"]
fn the_documented_forms_of_nbd_client_wait_out_a_long_stall() {
    const STALL: std::time::Duration = std::time::Duration::from_secs(150);
    let Some(program) = find_program() else { return };
    let cluster = Cluster::start_sized(HANGS + STALL, "512M");
    let share = cluster.beside("share");
    std::fs::create_dir(&share).expect("make a directory");
    let port = cluster.nbd_port();
    let commands = format!(
        "set -e; modprobe nbd; nbd-client -N demo 10.0.2.2 {port} /dev/nbd0 >&2; \
         nbd-client -N demo -connections 4 -timeout 86400 10.0.2.2 {port} /dev/nbd1 >&2; \
         put() {{ dd if=/dev/urandom of=/dev/nbd$1 bs=4096 seek=$1 count=1 conv=fsync; }}; put 0; put 1; \
         touch /share/ready; until [ -e /share/stopped ]; do sleep 1; done; \
         put 0 & one=$!; put 1 & two=$!; touch /share/writing; wait $one; wait $two; put 0; put 1"
    );
    let servers = cluster.processes().into_iter().filter(|(label, _)| label.starts_with("cs"));
    let servers: Vec<u32> = servers.map(|(_, pid)| pid).collect();
    std::thread::scope(|scope| {
        let mut command = Command::new(&program);
        command.arg("--share").arg(&share).arg("--").arg(commands);
        let run = scope.spawn(move || process::run(&mut command, HANGS + STALL).must_succeed("the guest"));
        let reached = |step: &str| (share.join(step).exists() || run.is_finished()).then_some(());
        process::poll("the guest has its devices", HANGS, || reached("ready"));
        servers.iter().for_each(|pid| process::signal(*pid, libc::SIGSTOP));
        std::fs::write(share.join("stopped"), "").expect("write a file");
        process::poll("the guest writes", HANGS, || reached("writing"));
        let begun = process::now();
        process::poll("the stall is over", HANGS + STALL, || (begun.elapsed() > STALL).then_some(()));
        let has_waited = !run.is_finished();
        servers.iter().for_each(|pid| process::signal(*pid, libc::SIGCONT));
        run.join().expect("the writes succeed");
        assert!(has_waited, "the writes did not stall");
    });
}
