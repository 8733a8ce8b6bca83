//! The Node service. Here loop devices stand in for the device service; `linux.rs` uses the real one.

use super::*;
use crate::needs;
use cairn_csi::devices::{Action, Device, Reply, Request};
use cairn_tests::cluster::scratch;
use std::collections::BTreeMap;
use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::sync::{Arc, Mutex};

const STAGE: &str = "Node/NodeStageVolume";
pub(super) const PUBLISH: &str = "Node/NodePublishVolume";

/// The use of a volume by a pod.
#[derive(Clone)]
pub(super) struct Pod {
    volume: String,
    capability: VolumeCapability,
    staging: PathBuf,
    pub(super) target: PathBuf,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl Pod {
    pub(super) fn new(dir: &Path, volume: &str, capability: VolumeCapability) -> Self {
        let [staging, target] = ["staging", "pod"].map(|kind| dir.join(format!("{kind} {}", volume.replace('/', "-"))));
        Self { volume: volume.into(), capability, staging, target }
    }

    pub(super) fn stage_request(&self) -> NodeStageVolumeRequest {
        let volume_id = self.volume.clone();
        let volume_capability = Some(self.capability.clone());
        NodeStageVolumeRequest { volume_id, staging_target_path: text(&self.staging), volume_capability }
    }

    fn unstage_request(&self) -> NodeUnstageVolumeRequest {
        NodeUnstageVolumeRequest { volume_id: self.volume.clone(), staging_target_path: text(&self.staging) }
    }

    pub(super) fn publish_request(&self, readonly: bool) -> NodePublishVolumeRequest {
        NodePublishVolumeRequest {
            volume_id: self.volume.clone(),
            staging_target_path: text(&self.staging),
            target_path: text(&self.target),
            volume_capability: Some(self.capability.clone()),
            readonly,
            volume_context: map(&[
                ("csi.storage.k8s.io/pod.namespace", "shop"),
                ("csi.storage.k8s.io/pod.name", "db-0"),
            ]),
        }
    }

    pub(super) fn start(&self, node: &Plugin) {
        node.twice::<()>(STAGE, &self.stage_request());
        node.twice::<()>(PUBLISH, &self.publish_request(false));
    }

    pub(super) fn unpublish(&self, node: &Plugin) {
        let request = NodeUnpublishVolumeRequest { volume_id: self.volume.clone(), target_path: text(&self.target) };
        node.twice::<()>("Node/NodeUnpublishVolume", &request);
        assert!(!self.target.exists());
    }

    pub(super) fn stop(&self, node: &Plugin) {
        self.unpublish(node);
        node.twice::<()>("Node/NodeUnstageVolume", &self.unstage_request());
    }

    fn stats_request(&self) -> NodeGetVolumeStatsRequest {
        NodeGetVolumeStatsRequest { volume_id: self.volume.clone(), volume_path: text(&self.target) }
    }

    pub(super) fn stats(&self, node: &Plugin) -> NodeGetVolumeStatsResponse {
        node.call("Node/NodeGetVolumeStats", &self.stats_request()).expect("statistics")
    }

    fn expand_request(&self, size: i64) -> NodeExpandVolumeRequest {
        let volume_id = self.volume.clone();
        let volume_path = text(&self.target);
        NodeExpandVolumeRequest { volume_id, volume_path, capacity_range: at_least(size) }
    }

    pub(super) fn expand(&self, node: &Plugin, size: i64) {
        let reply: NodeExpandVolumeResponse = node.twice("Node/NodeExpandVolume", &self.expand_request(size));
        assert_eq!(reply.capacity_bytes, size);
    }
}

/// Restarts the node plug-in with SIGKILL.
fn restart(node: &mut Plugin) {
    node.daemon.kill();
    let dir = node.socket.parent().expect("a directory").to_owned();
    *node = start_node(&dir);
}

pub(super) fn start_node(dir: &Path) -> Plugin {
    let mut command = Command::new(process::binary());
    command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    Plugin::start(command, "node", dir)
}

/// Uses a blank volume of `size` bytes as a file system, which gets the file `data`. `grow` doubles the volume.
pub(super) fn use_file_system(node: &mut Plugin, pod: &Pod, size: i64, grow: impl Fn()) {
    pod.start(node);
    let mut file = File::create(pod.target.join("data")).expect("create a file");
    file.write_all(&[1; 1 << 20]).and_then(|()| file.sync_all()).expect("write");
    let before = pod.stats(node);
    assert!(before.volume_condition.is_some_and(|condition| !condition.abnormal));
    let [bytes, inodes] = &before.usage[..] else { panic!("bytes and inodes are expected") };
    assert!(bytes.used >= MIB && bytes.available > 0 && bytes.total <= size && inodes.used > 0, "{:?}", before.usage);

    restart(node);
    file.write_all(&[2; 1 << 20]).and_then(|()| file.sync_all()).expect("write after a restart of the plug-in");
    pod.start(node);
    node.must_fail("Node/NodeExpandVolume", &pod.expand_request(2 * size), Code::OutOfRange, "controller must");
    grow();
    pod.expand(node, 2 * size);
    assert!(pod.stats(node).usage[0].total > size, "the file system has grown while a file is open");
    drop(file);

    let reader = Pod { target: pod.target.with_extension("reader"), ..pod.clone() };
    node.twice::<()>(PUBLISH, &reader.publish_request(true));
    let refused = fs::write(reader.target.join("data"), "").expect_err("the mount is read-only");
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    let flags = rustix::fs::statvfs(&reader.target).expect("statvfs").f_flag;
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::NOEXEC), "the mount options of the class apply");
    node.must_fail(PUBLISH, &reader.publish_request(false), Code::AlreadyExists, "another access mode");
    reader.unpublish(node);
    node.must_fail("Node/NodeUnstageVolume", &pod.unstage_request(), Code::FailedPrecondition, "still mounted");
    pod.stop(node);
    node.must_fail("Node/NodeGetVolumeStats", &pod.stats_request(), Code::NotFound, "not mounted");

    let other = Pod {
        capability: file_system(if pod.capability == file_system("xfs") { "ext4" } else { "xfs" }),
        ..pod.clone()
    };
    node.must_fail(STAGE, &other.stage_request(), Code::FailedPrecondition, "not formatted");
    pod.start(node);
    assert_has_data(pod);
    pod.stop(node);
}

pub(super) fn assert_has_data(pod: &Pod) {
    let data = fs::read(pod.target.join("data")).expect("read the file");
    assert!(data == [vec![1; 1 << 20], vec![2; 1 << 20]].concat(), "the file has changed");
}

/// Uses a blank volume of `size` bytes as a raw block device. `grow` doubles the volume.
pub(super) fn use_block_device(node: &mut Plugin, pod: &Pod, size: i64, grow: impl Fn()) {
    pod.start(node);
    let mut device = File::options().read(true).write(true).open(&pod.target).expect("open the device");
    device.write_all_at(b"first", 512).and_then(|()| device.sync_all()).expect("write");
    restart(node);
    grow();
    pod.expand(node, 2 * size);
    assert_eq!(device.seek(SeekFrom::End(0)).expect("seek") as i64, 2 * size);
    assert_eq!(pod.stats(node).usage[0].total, 2 * size);
    device.write_all_at(b"later", size as u64).and_then(|()| device.sync_all()).expect("write to the new space");
    drop(device);
    node.must_fail("Node/NodeUnstageVolume", &pod.unstage_request(), Code::FailedPrecondition, "still mounted");
    pod.stop(node);

    let as_file_system = Pod { capability: file_system(""), ..pod.clone() };
    node.must_fail(STAGE, &as_file_system.stage_request(), Code::FailedPrecondition, "data without a file system");
    pod.start(node);
    for (offset, expected) in [(512, b"first"), (size as u64, b"later")] {
        let mut found = [0; 5];
        File::open(&pod.target).and_then(|device| device.read_exact_at(&mut found, offset)).expect("read");
        assert_eq!(&found, expected);
    }
    pod.stop(node);
}

/// A device service whose volumes are the files of a directory.
#[derive(Default)]
struct Loops {
    dir: PathBuf,
    devices: BTreeMap<String, PathBuf>,
    formatting: BTreeMap<String, bool>,
}

fn losetup(option: &[&str], path: &Path) -> String {
    let mut command = Command::new(process::find_tool("losetup").expect("losetup"));
    process::run(command.args(option).arg(path), HANGS).must_succeed("losetup").trim().to_owned()
}

impl Loops {
    fn carry_out(&mut self, Request { volume, action }: Request) -> Reply {
        match (action, self.devices.get(&volume).cloned()) {
            (Action::Attach, None) => {
                self.devices.insert(volume.clone(), losetup(&["--find", "--show"], &self.dir.join(&volume)).into());
            }
            (Action::Detach, Some(device)) => {
                losetup(&["--detach"], &device);
                self.devices.remove(&volume);
            }
            (Action::Resize, Some(device)) => drop(losetup(&["--set-capacity"], &device)),
            (Action::SetFormatting(is_formatting), _) => {
                self.formatting.insert(volume.clone(), is_formatting);
            }
            _ => {}
        }
        let is_formatting = self.formatting.get(&volume) == Some(&true);
        let device = |path: &PathBuf| Device { path: path.clone(), is_alive: true, read_only: false, is_formatting };
        Ok(self.devices.get(&volume).map(device))
    }
}

/// Dropping it removes the mounts and the loop devices that a failed test has left.
struct StandIn(Arc<Mutex<Loops>>);

impl StandIn {
    fn start(dir: &Path) -> Self {
        let loops = Arc::new(Mutex::new(Loops { dir: dir.to_owned(), ..Loops::default() }));
        let listener = UnixListener::bind(dir.join("devices.sock")).expect("listen");
        let served = Arc::clone(&loops);
        let serve = move || {
            for stream in listener.incoming().flatten() {
                let request = serde_json::from_reader(&stream).expect("a request");
                let reply = served.lock().expect("not poisoned").carry_out(request);
                serde_json::to_writer(&stream, &reply).expect("reply");
            }
        };
        std::thread::Builder::new().spawn(serve).expect("start a thread");
        Self(loops)
    }
}

impl Drop for StandIn {
    fn drop(&mut self) {
        let loops = self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        fs::read_dir(&loops.dir)
            .into_iter()
            .flatten()
            .flatten()
            .for_each(|entry| process::unmount_lazily(&entry.path()));
        loops.devices.values().for_each(|device| drop(losetup(&["--detach"], device)));
    }
}

#[test]
fn the_node_formats_mounts_and_grows_devices_across_its_restarts() {
    needs!("losetup", "blkid", "mkfs.ext4", "mkfs.xfs");
    if !process::is_root() || !Path::new("/dev/loop-control").exists() {
        return process::skip("loop devices need root");
    }
    let scratch = scratch();
    let dir = &fs::canonicalize(scratch.path()).expect("the directory exists");
    let mut node = start_node(dir);
    assert_eq!(node.twice::<NodeGetInfoResponse>("Node/NodeGetInfo", &()).node_id, "worker1");
    let request = Pod::new(dir, "ext4", file_system("")).stage_request();
    assert_eq!(node.exchange(STAGE, &request.encode_to_vec()).expect_err("no devices").code(), Code::Unavailable);
    let relative = NodeStageVolumeRequest { staging_target_path: "staging".into(), ..request };
    node.must_fail(STAGE, &relative, Code::InvalidArgument, "absolute");

    let nowhere = Pod { target: "not/absolute".into(), ..Pod::new(dir, "missing", file_system("")) };
    node.must_fail("Node/NodeGetVolumeStats", &nowhere.stats_request(), Code::NotFound, "not mounted");
    node.must_fail("Node/NodeExpandVolume", &nowhere.expand_request(MIB), Code::NotFound, "not mounted");

    let stand_in = StandIn::start(dir);
    let set_size = |volume: &str, size: i64| {
        let file = File::options().create(true).append(true).open(dir.join(volume));
        file.and_then(|file| file.set_len(size as u64)).expect("size the file");
    };
    set_size("xfs", 320 * MIB);
    use_file_system(&mut node, &Pod::new(dir, "xfs", file_system("xfs")), 320 * MIB, || set_size("xfs", 640 * MIB));

    // An earlier mkfs was interrupted. Growing ext4 needs CAP_SYS_RESOURCE, so that is left to the virtual machine.
    fs::write(dir.join("ext4"), [7; 8192]).expect("write the file");
    set_size("ext4", 32 * MIB);
    stand_in.0.lock().expect("not poisoned").formatting.insert("ext4".into(), true);
    let pod = Pod::new(dir, "ext4", file_system(""));
    pod.start(&node);
    fs::write(pod.target.join("data"), "kept").expect("write a file");
    pod.stop(&node);
    pod.start(&node);
    assert_eq!(fs::read_to_string(pod.target.join("data")).expect("read the file"), "kept");
    pod.stop(&node);

    set_size("raw", 8 * MIB);
    let pod = Pod::new(dir, "raw", block(access_mode::SINGLE_NODE_WRITER));
    use_block_device(&mut node, &pod, 8 * MIB, || set_size("raw", 16 * MIB));
    assert!(stand_in.0.lock().expect("not poisoned").devices.is_empty(), "a device is left");
}
