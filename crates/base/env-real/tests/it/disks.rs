//! Disks behind a whole reactor: socket to disk to socket.

use crate::support::{CLIENT, Echo, Host, SERVER, identity, run};
use cairn_env::{Buf, DiskErrorKind, DiskOp, DiskRequest, IoId};
use cairn_env_real::{Disk, DiskOptions, OpenDiskError, ReactorOptions};
use cairn_wire::DiskIndex;
use cairn_wire::frame::FrameKind;
use std::path::{Path, PathBuf};
use std::process::Command;

const SIZE: u64 = 16 << 20;

fn open(path: &Path) -> Disk {
    Disk::open_file(path, DiskOptions { create_size: Some(SIZE), ..DiskOptions::default() }).unwrap()
}

fn ask(host: &Host, disk: u8, io: u64, op: DiskOp) {
    host.reactor.with(|_, _, out| out.disk.push((DiskIndex(disk), DiskRequest { io: IoId(io), op })));
}

async fn answer(host: &Host) -> Result<Buf, DiskErrorKind> {
    host.until(|echo| echo.disk.pop()).await.result.map_err(|error| error.kind)
}

#[test]
fn a_write_travels_from_the_socket_to_the_disk_and_is_answered() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    run(async {
        let echo = Echo { is_server: true, ..Echo::default() };
        let server = Host::start(identity(SERVER), ReactorOptions::default(), vec![open(&path)], echo);
        let client = Host::client(identity(CLIENT));
        let link = client.link(server.addr).await;
        for id in 0..256 {
            client.send(link, FrameKind::Data, id, b"D", vec![Buf::copy_from(&[id as u8; 4096])]);
        }
        let replies = client.until(|echo| (echo.frames.len() == 256).then(|| std::mem::take(&mut echo.frames))).await;
        assert!(replies.iter().all(|(_, frame)| frame.prefix[..] == [1]));
        let stats = server.reactor.stats();
        assert_eq!((stats.disk_requests, stats.disk_completions), (256, 256));
        assert!(stats.turns < 1000, "requests are served in batches: {stats:?}");
        ask(&server, 0, 1000, DiskOp::Flush);
        ask(&server, 0, 1001, DiskOp::Read { offset: 0, len: 256 * 4096 });
        server.until(|echo| (echo.disk.len() == 258).then_some(())).await;
        let read = server.reactor.with(|echo, _, _| echo.disk.iter().find(|done| done.io == IoId(1001)).cloned());
        let read = read.unwrap().result.unwrap();
        assert!(read.chunks(4096).enumerate().all(|(id, block)| block.iter().all(|byte| *byte == id as u8)));
    });
}

#[test]
fn disks_can_be_added_to_a_running_process() {
    let dir = tempfile::tempdir().unwrap();
    run(async {
        let host = Host::client(identity(CLIENT));
        assert_eq!(host.reactor.add_disk(open(&dir.path().join("a"))).unwrap(), DiskIndex(0));
        assert_eq!(host.reactor.add_disk(open(&dir.path().join("b"))).unwrap(), DiskIndex(1));
        for disk in 0..2 {
            let bufs = vec![Buf::copy_from(&[disk + 1; 8192])];
            ask(&host, disk, 1, DiskOp::Write { offset: 8192, bufs });
            answer(&host).await.unwrap();
        }
        for disk in 0..2 {
            ask(&host, disk, 2, DiskOp::Read { offset: 8192, len: 8192 });
            assert!(answer(&host).await.unwrap().iter().all(|byte| *byte == disk + 1));
        }
        ask(&host, 1, 5, DiskOp::Read { offset: SIZE, len: 4096 });
        assert_eq!(answer(&host).await, Err(DiskErrorKind::Io));
        host.until(|_| host.log.borrow().iter().any(|line| line.contains("beyond the end")).then_some(())).await;
    });
}

#[test]
fn a_disk_is_free_again_when_its_reactor_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("disk");
    // A zero fill that the disk stalls would keep the lock beyond the reactor's end, by design.
    let options = DiskOptions { create_size: Some(SIZE), fill_ahead: 0, ..DiskOptions::default() };
    for round in 0..3u8 {
        run(async {
            let disk = Disk::open_file(&path, options.clone()).unwrap();
            let host = Host::start(identity(CLIENT), ReactorOptions::default(), vec![disk], Echo::default());
            ask(&host, 0, 1, DiskOp::Read { offset: 0, len: 4096 });
            assert_eq!(answer(&host).await.unwrap()[0], round);
            ask(&host, 0, 2, DiskOp::Write { offset: 0, bufs: vec![Buf::copy_from(&[round + 1; 4096])] });
            answer(&host).await.unwrap();
            host.reactor.stop();
        });
    }
}

/// A file as a block device, for as long as this lives.
struct LoopDevice(PathBuf);

impl LoopDevice {
    /// None where the machine does not allow it.
    fn new(file: &Path) -> Option<Self> {
        let made = Command::new("losetup").args(["--find", "--show"]).arg(file).output().ok()?;
        let name = String::from_utf8(made.stdout).ok()?;
        made.status.success().then(|| Self(name.trim().into()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

fn works(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

#[test]
fn a_block_device_that_somebody_uses_is_refused_by_name_of_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("image");
    let place = dir.path().join("mounted");
    std::fs::create_dir(&place).unwrap();
    std::fs::File::create(&file).unwrap().set_len(16 << 20).unwrap();
    let made = works(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&file));
    let Some(device) = LoopDevice::new(&file).filter(|_| made) else {
        return cairn_testkit::skip("making a loop device takes root, losetup and mkfs.ext4");
    };
    let open = || Disk::open_file(&device.0, DiskOptions::default());
    if !works(Command::new("mount").arg(&device.0).arg(&place)) {
        return cairn_testkit::skip("this process may not mount");
    }
    let refused = open().map(drop).map_err(|error| error.to_string());
    assert!(works(Command::new("umount").arg(&place)));
    // Another test may have copied the mount into a new namespace. Removing the mount point detaches every copy.
    std::fs::remove_dir(&place).unwrap();
    let refused = refused.unwrap_err();
    assert!(refused.contains(&format!("is mounted on {}", place.display())), "{refused}");
    let mine = open().unwrap();
    assert_eq!(mine.size(), 16 << 20);
    assert!(matches!(open(), Err(OpenDiskError::DeviceInUse { .. })), "a server that runs keeps others out");
    drop(mine);
    open().unwrap();
}

#[test]
fn a_discard_frees_exactly_its_range_of_a_device_and_its_handle_keeps_the_lock() {
    const MIB: usize = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("image");
    let mut expected = vec![7; 4 * MIB];
    std::fs::write(&file, &expected).unwrap();
    let handle_of = |path: &Path| {
        cairn_env_real::DiscardHandle::of(&Disk::open_file(path, DiskOptions::default()).unwrap()).unwrap()
    };
    assert!(handle_of(&file).is_none());
    let Some(device) = LoopDevice::new(&file) else {
        return cairn_testkit::skip("making a loop device takes root and losetup");
    };
    let handle = handle_of(&device.0).unwrap();
    assert!(std::fs::File::open(&device.0).unwrap().try_lock().is_err());
    handle.discard(MIB as u64..3 * MIB as u64).unwrap();
    expected[MIB..3 * MIB].fill(0);
    assert!(std::fs::read(&file).unwrap() == expected);
}
