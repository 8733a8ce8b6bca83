//! Stock clients: fio, ext4 in a file, qemu-img, nbdcopy, tar, git.

use crate::{needs, needs_fuse};
use cairn_testkit::size;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, is_root};
use cairn_tests::tree;
use std::path::{Path, PathBuf};
use std::time::Duration;

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().display().to_string()
}

fn fio(cluster: &Cluster, words: &[&str]) {
    let fixed = ["--rw=randwrite", "--verify=crc32c", "--verify_fatal=1", "--do_verify=1", "--randrepeat=1"];
    let fixed: Vec<&str> = fixed.into_iter().chain(["--output-format=terse", "--group_reporting"]).collect();
    // Its working directory takes the state file of a failed verification.
    let mut command = cluster.command("fio");
    command.args(words).args(&fixed).current_dir(cluster.beside(""));
    process::run(&mut command, HANGS).must_succeed(&format!("fio {}", words.join(" ")));
}

#[test]
fn fio_verifies_random_writes_through_nbd() {
    needs!("fio");
    let mut cluster = Cluster::shared();
    if !cluster.tool("fio", &["--enghelp"], HANGS).lines().any(|line| line.trim() == "nbd") {
        cairn_tests::process::skip("this fio has no nbd engine");
        return;
    }
    cluster.cairn(&["volume", "create", "fio", "1G"]).must_succeed("volume create");
    let uri = format!("--uri=nbd://127.0.0.1:{}/fio", crate::nbd::serve(&mut cluster, "fio", &[]));
    let common = ["--name=nbd", "--ioengine=nbd", uri.as_str(), "--iodepth=16"];
    fio(&cluster, &[&common[..], &["--bs=4k", size("--size=8m", "--size=64m")]].concat());
    fio(&cluster, &[&common[..], &["--bsrange=512-128k", "--offset=256m", size("--size=16m", "--size=128m")]].concat());
}

#[test]
fn fio_verifies_random_writes_through_the_mount() {
    needs_fuse!();
    needs!("fio");
    let cluster = Cluster::shared();
    let file = format!("--filename={}", text(cluster.work_dir().join("fio")));
    let common = ["--name=mount", "--ioengine=psync", file.as_str()];
    fio(&cluster, &[&common[..], &["--bs=4k", size("--size=4m", "--size=48m"), "--fsync=64"]].concat());
    fio(&cluster, &[&common[..], &["--bsrange=4k-256k", size("--size=16m", "--size=128m"), "--direct=1"]].concat());
}

/// A mounted loop device, taken apart in the right order whatever happens.
struct LoopMount {
    device: String,
    dir: PathBuf,
}

impl LoopMount {
    fn new(cluster: &Cluster, image: &str, dir: PathBuf) -> Self {
        let device = cluster.tool("losetup", &["-f", "--show", image], HANGS).trim().to_owned();
        let mount = Self { device, dir };
        std::fs::create_dir_all(&mount.dir).expect("make the mount point");
        cluster.tool("mount", &["-t", "ext4", &mount.device, &text(&mount.dir)], HANGS);
        mount
    }

    fn finish(self, cluster: &Cluster) {
        cluster.tool("umount", &[&text(&self.dir)], HANGS);
        cluster.tool("losetup", &["-d", &self.device], HANGS);
        std::mem::forget(self);
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        process::unmount_lazily(&self.dir);
        let _ = std::process::Command::new("losetup").args(["-d", &self.device]).status();
    }
}

#[test]
fn an_ext4_file_system_in_a_file_of_the_mount_stays_whole() {
    needs_fuse!();
    needs!("mkfs.ext4", "e2fsck", "losetup", "mount");
    let cluster = Cluster::shared();
    if !is_root() || !Path::new("/dev/loop-control").exists() {
        cairn_tests::process::skip("loop devices want root and /dev/loop-control");
        return;
    }
    let image = text(cluster.work_dir().join("disk.img"));
    std::fs::File::create(&image).and_then(|file| file.set_len(size(80 << 20, 400 << 20))).expect("make the image");
    cluster.tool("mkfs.ext4", &["-q", "-F", &image], HANGS);
    let source = cluster.beside("source");
    let inner = cluster.beside("inner");
    tree::make(&source, size(300, 3000), 21).expect("make the source tree");
    let mounted = LoopMount::new(&cluster, &image, inner.clone());
    cluster.tool("cp", &["-a", &text(&source), &text(inner.join("copy"))], HANGS);
    cluster.tool("sync", &["-f", &text(&inner)], HANGS);
    mounted.finish(&cluster);
    cluster.tool("e2fsck", &["-f", "-n", &image], HANGS);
    let mounted = LoopMount::new(&cluster, &image, inner.clone());
    let entries = tree::compare(&source, &inner.join("copy"));
    mounted.finish(&cluster);
    eprintln!("{entries} entries are whole in ext4 in a file");
}

#[test]
fn images_go_in_and_out_through_qemu_img_and_nbdcopy() {
    needs!("qemu-img", "mkfs.ext4", "e2fsck");
    let cluster = Cluster::shared();
    let raw = cluster.beside("in.raw");
    let qcow = cluster.beside("in.qcow2");
    let back = cluster.beside("out.raw");
    // A file system with files, and holes, which must arrive as zeroes, also over old data.
    let files = cluster.beside("files");
    tree::make(&files, size(600, 6000), 31).expect("make files");
    std::fs::File::create(&raw).and_then(|file| file.set_len(size(16 << 20, 96 << 20))).expect("make the image");
    cluster.tool("mkfs.ext4", &["-q", "-F", "-d", &text(&files), &text(&raw)], HANGS);
    let bytes = std::fs::read(&raw).expect("read the image");
    cluster.tool("qemu-img", &["convert", "-O", "qcow2", &text(&raw), &text(&qcow)], HANGS);
    cluster.tool("cairn", &["volume", "create", "vm", size("16M", "96M")], HANGS);
    let socket = text(cluster.beside("vm.sock"));
    let mut cluster = cluster;
    cluster.run_by_hand("nbdvm", &["nbd", "serve", "vm", "--no-tcp", "--unix", &socket]);
    process::poll("the second NBD server listens", HANGS, || std::os::unix::net::UnixStream::connect(&socket).ok());
    let uri = format!("nbd+unix:///vm?socket={socket}");
    // Twice, the second time over what the first left.
    for _ in 0..2 {
        cluster.tool("qemu-img", &["convert", "-n", "-f", "qcow2", "-O", "raw", &text(&qcow), &uri], HANGS);
        cluster.tool("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", &text(&qcow), &uri], HANGS);
    }
    cluster.tool("qemu-img", &["bench", "-w", "-c", size("200", "2000"), "-d", "8", "-f", "raw", &uri], HANGS);
    if process::have_tools(&["nbdcopy"]) {
        cluster.tool("nbdcopy", &[&text(&raw), &uri], HANGS);
        cluster.tool("nbdcopy", &[&uri, &text(&back)], HANGS);
        let found = std::fs::read(&back).expect("read the copy");
        assert!(found == bytes, "nbdcopy brought back other bytes");
        cluster.tool("e2fsck", &["-f", "-n", &text(&back)], HANGS);
        cluster.tool("cairn", &["volume", "resize", "vm", "128M"], HANGS);
        process::poll("whoever connects sees the new size", HANGS, || {
            (cluster.tool("nbdinfo", &["--size", &uri], HANGS).trim() == (128 << 20).to_string()).then_some(())
        });
    }
}

fn unpack(file_count: u64) {
    let cluster = if cairn_testkit::is_soak() {
        Cluster::start(HANGS + Duration::from_millis(file_count * 100))
    } else {
        Cluster::shared()
    };
    let source = cluster.beside("source");
    let archive = cluster.beside("tree.tar");
    tree::make(&source, file_count, 77).expect("make the source tree");
    cluster.tool("tar", &["-C", &text(&source), "-cf", &text(&archive), "."], HANGS);
    let target = cluster.work_dir().join("tree");
    std::fs::create_dir(&target).expect("make a directory");
    let limit = HANGS + Duration::from_millis(file_count * 50);
    let begun = process::now();
    cluster.tool("tar", &["-C", &text(&target), "-xf", &text(&archive)], limit);
    eprintln!("{file_count} files unpacked in {:.1} s", begun.elapsed().as_secs_f64());
    let begun = process::now();
    let entries = tree::compare(&source, &target);
    eprintln!("{entries} entries compared in {:.1} s", begun.elapsed().as_secs_f64());
    let begun = process::now();
    cluster.tool("rm", &["-rf", &text(&target)], limit);
    eprintln!("removed in {:.1} s", begun.elapsed().as_secs_f64());
    assert!(!target.exists(), "the tree is gone");
}

#[test]
fn a_tree_of_many_files_is_unpacked_whole() {
    needs_fuse!();
    needs!("tar");
    unpack(size(150, 20_000));
}

#[test]
#[ignore = "long: sixty thousand files"]
fn a_tree_of_very_many_files_is_unpacked_whole() {
    needs_fuse!();
    needs!("tar");
    unpack(60_000);
}

#[test]
fn git_works_on_the_mount() {
    needs_fuse!();
    needs!("git");
    let cluster = Cluster::shared();
    let work = cluster.work_dir().join("work");
    tree::make(&work, size(60, 600), 91).expect("make files on the mount");
    let git = |words: &[&str]| {
        let mut command = cluster.command("git");
        // Nothing of the machine's configuration: it may sign, hook or refuse.
        command.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_NOSYSTEM", "1").current_dir(&work);
        command.args(["-c", "user.name=t", "-c", "user.email=t@example.com", "-c", "gc.auto=0"]).args(words);
        process::run(&mut command, HANGS).must_succeed(&format!("git {}", words.join(" ")))
    };
    git(&["init", "-q", "-b", "main"]);
    git(&["add", "."]);
    git(&["commit", "-q", "-m", "one"]);
    std::fs::write(work.join("d000/new"), "new").expect("write a file");
    std::fs::remove_dir_all(work.join(size("d000/é 1", "d001"))).expect("remove a directory");
    git(&["add", "-A"]);
    git(&["commit", "-q", "-m", "two"]);
    git(&["gc", "-q", "--prune=now"]);
    git(&["fsck", "--full", "--strict"]);
    let clone = text(cluster.work_dir().join("clone"));
    git(&["clone", "-q", "--no-hardlinks", ".", &clone]);
    assert_eq!(git(&["status", "--porcelain"]), "", "nothing differs from what was committed");
    std::fs::remove_dir_all(work.join(".git")).expect("remove the repository");
    std::fs::remove_dir_all(Path::new(&clone).join(".git")).expect("remove the repository");
    tree::compare(&work, Path::new(&clone));
}
