//! NFSv4.1 and 4.2 beside a mount.

use super::Site;
use super::sides::Sides;
use crate::mounting::MountPoint;
use crate::virtual_machine::find_program;
use crate::{needs, needs_fuse};
use cairn_nfs::client::Error::{self, Status};
use cairn_nfs::client::{Client, Compound, Handle, Lock, Notification, Open, Tcp, op, status};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{self, HANGS, poll, wait_limit};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::{self, File, TryLockError};
use std::process::Command;
use tokio::runtime::Runtime;

const RANGE: Lock = Lock { is_exclusive: true, offset: 100, length: 10 };

/// A client with a session. Its name is the path of the export.
struct Session {
    client: Client<Tcp>,
    runtime: Runtime,
}

impl Session {
    fn mount(site: &Site) -> (Self, Handle) {
        Self::mount_export(site.port, &site.path)
    }

    fn mount_export(port: u16, path: &str) -> (Self, Handle) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let tcp = runtime.block_on(Tcp::connect(([127, 0, 0, 1], port).into())).expect("connect");
        let session = Self { client: Client::new(tcp, path, 1), runtime };
        assert_eq!(session.run(Client::connect), Ok(false));
        session.run(Client::reclaim_complete).expect("end the recovery");
        let root = session.run(|it| it.resolve(path)).expect("find the export");
        (session, root)
    }

    /// Makes a call, again while the server says so.
    fn run<'a, T, F: Future<Output = Result<T, Error>>>(&'a self, call: impl Fn(&'a Client<Tcp>) -> F) -> F::Output {
        poll("the server has time", HANGS, || {
            let limited = async { tokio::time::timeout(wait_limit(HANGS), call(&self.client)).await };
            Some(self.runtime.block_on(limited).expect("a reply"))
                .filter(|it| !matches!(it, Err(Status(status::DELAY))))
        })
    }
}

/// Creates and locks a file in an export. The client and its lock stay until their lease ends.
pub(crate) fn create_locked_file(port: u16, export: &str, name: &str) {
    let (nfs, root) = Session::mount_export(port, export);
    let file = nfs.run(|it| it.open(&root, name, Open::CREATE)).expect("create");
    nfs.run(|it| it.write(&file, 0, b"content", true)).expect("write");
    nfs.run(|it| it.lock(&file, RANGE, false)).expect("lock");
}

/// Sets an `fcntl` lock on ten bytes.
fn lock_range(file: &File, kind: i32, start: i64) -> Result<i32, Errno> {
    let range = libc::flock { l_type: kind as i16, l_whence: 0, l_start: start, l_len: 10, l_pid: 0 };
    fcntl(file, FcntlArg::F_SETLK(&range))
}

fn is_locked(file: &File) -> bool {
    matches!(file.try_lock(), Err(TryLockError::WouldBlock))
}

#[test]
fn files_and_exports_are_those_of_version_3_and_other_dialects_are_refused() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let (nfs, root) = Session::mount(&site);
    let local = site.cluster.work_dir().join("f");
    let guarded = Open { create: Some(0o600), is_guarded: true, ..Open::CREATE };
    let file = nfs.run(|it| it.open(&root, "f", guarded)).expect("create");
    assert_eq!(nfs.run(|it| it.open(&root, "f", guarded)).err(), Some(Status(status::EXIST)));
    let data: Vec<u8> = (0..1 << 20).map(|at: u32| (at % 251) as u8).collect();
    let verifier = nfs.run(|it| it.write(&file, 5, &data, false)).expect("write");
    assert_eq!(nfs.run(|it| it.commit(&file)), Ok(verifier));
    assert!(fs::read(&local).expect("read on the mount")[5..] == data[..]);
    assert!(nfs.run(|it| it.read(&file, 5, 1 << 20)) == Ok((data, true)));
    let before = nfs.run(|it| it.getattr(&file.handle)).expect("getattr");
    assert_eq!((before.size, before.mode, &before.owner[..]), ((1 << 20) + 5, 0o600, "0"));
    fs::write(&local, "from the mount").expect("write on the mount, although the client has the file open");
    assert_eq!(nfs.run(|it| it.read(&file, 0, 4)), Ok((b"from".to_vec(), false)));
    assert!(nfs.run(|it| it.getattr(&file.handle)).expect("getattr").change > before.change);
    nfs.run(|it| it.close(&file)).expect("close");
    assert_eq!(nfs.run(|it| it.read(&file, 0, 4)), Err(Status(status::BAD_STATEID)));

    for (is_local, size) in [(true, 10), (true, 1 << 17), (false, 10), (false, 1 << 17)] {
        let path = local.with_file_name("removed");
        fs::write(&path, vec![7; size]).expect("write on the mount");
        let removed = nfs.run(|it| it.open(&root, "removed", Open::READ)).expect("open");
        let read = || nfs.run(|it| it.read(&removed, 0, 4));
        assert_eq!(read(), Ok((vec![7; 4], false)));
        if is_local {
            fs::remove_file(&path).expect("remove on the mount");
        } else {
            nfs.run(|it| it.remove(&root, "removed")).expect("remove");
        }
        assert_eq!(read(), Ok((vec![7; 4], false)), "an open file of {size} bytes outlives its name");
        nfs.run(|it| it.close(&removed)).expect("close");
        assert_eq!(nfs.run(|it| it.getattr(&removed.handle)).err(), Some(Status(status::STALE)));
    }

    let (mut old, old_root) = site.mount(0, &[]);
    old.mkdir(&old_root, "tmp", 0o1777).expect("mkdir");
    let tmp = nfs.run(|it| it.lookup(&root, "tmp")).expect("lookup");
    // A mount of version 3 makes the server read the exports again.
    site.export(&[]);
    site.mount(0, &[]);
    assert_eq!(nfs.run(|it| it.open(&root, "f", Open::READ)).err(), Some(Status(status::ACCESS)));
    let anonymous = nfs.run(|it| it.open(&tmp, "anonymous", Open::CREATE)).expect("create");
    let squashed = nfs.run(|it| it.getattr(&anonymous.handle)).expect("getattr");
    assert_eq!([squashed.owner, squashed.group], ["65534"; 2]);
    site.export(&["--read-only"]);
    site.mount(0, &[]);
    assert_eq!(nfs.run(|it| it.write(&anonymous, 0, b"x", true)), Err(Status(status::ROFS)));
    assert_eq!(nfs.run(|it| it.remove(&tmp, "anonymous")), Err(Status(status::ROFS)));
    nfs.run(|it| it.close(&anonymous)).expect("close");

    let [minor_0, mut kerberos] = [0, 1].map(|minor| Compound::new(0, 0, minor).op(op::PUTROOTFH, &[]));
    assert_eq!(nfs.run(|it| it.exchange(&minor_0)).err(), Some(Status(status::MINOR_VERS_MISMATCH)));
    // The flavor of the credentials becomes RPCSEC_GSS, and the reason is AUTH_ERROR.
    kerberos.call.0[27] = 6;
    assert!(matches!(nfs.run(|it| it.exchange(&kerberos)), Err(Error::Denied { reason: 1, .. })));
    nfs.run(Client::disconnect).expect("unmount");
}

#[test]
fn locks_are_shared_with_a_mount_and_end_with_an_eviction() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let (nfs, root) = Session::mount(&site);
    let local = File::create(site.cluster.work_dir().join("f")).expect("create on the mount");
    let file = nfs.run(|it| it.open(&root, "f", Open { owner: 7, ..Open::WRITE })).expect("open");
    let waits_for = |lock, release: &dyn Fn()| {
        assert_eq!(nfs.run(|it| it.lock(&file, lock, true)), Err(Status(status::DENIED)));
        release();
        let expected = Notification { handle: file.handle.clone(), client_id: nfs.client.id(), owner: 7 };
        assert_eq!(nfs.run(|it| it.transport.notification()), Ok(expected));
        nfs.run(|it| it.lock(&file, lock, true)).expect("lock after the notification");
    };

    lock_range(&local, libc::F_WRLCK, 95).expect("lock on the mount");
    assert_eq!(nfs.run(|it| it.test_lock(&file, RANGE)), Ok(Some(Lock { offset: 95, ..RANGE })));
    waits_for(RANGE, &|| assert_eq!(lock_range(&local, libc::F_UNLCK, 95), Ok(0)));
    assert_eq!([109, 110].map(|start| lock_range(&local, libc::F_WRLCK, start)), [Err(Errno::EAGAIN), Ok(0)]);
    nfs.run(|it| it.unlock(&file, RANGE)).expect("unlock");
    for (kind, start) in [(libc::F_WRLCK, 100), (libc::F_UNLCK, 100), (libc::F_UNLCK, 110)] {
        lock_range(&local, kind, start).expect("the range is free");
    }

    local.lock().expect("flock on the mount");
    waits_for(Lock::WHOLE, &|| local.unlock().expect("unlock"));
    assert!(is_locked(&local));
    assert_eq!(lock_range(&local, libc::F_WRLCK, 0), Err(Errno::EAGAIN));
    let mut found = libc::flock { l_type: libc::F_RDLCK as i16, l_whence: 0, l_start: 5, l_len: 1, l_pid: 0 };
    fcntl(&local, FcntlArg::F_GETLK(&mut found)).expect("ask who has the lock");
    assert_eq!((found.l_type, found.l_start, found.l_len), (libc::F_WRLCK as i16, 0, 0));

    let clients = site.cluster.json(&["nfs", "client", "list"]).expect("list the clients");
    let listed = clients.as_array().expect("a list").iter().find(|it| it["name"] == site.path[..]).expect("listed");
    assert_eq!(listed["locks"].as_array().map(Vec::len), Some(1), "{listed}");
    assert_eq!(listed["locks"][0]["path"], format!("{}/f", site.path), "{listed}");
    super::management::check_client(&site, listed, || nfs.run(Client::renew).expect("renew"));
    site.cluster
        .cairn(&["nfs", "client", "evict", listed["id"].as_str().expect("an id"), "--yes"])
        .must_succeed("evict");
    // The renewals rule out that the lease ends the lock.
    let refusal = poll("the session ends", HANGS, || nfs.run(Client::renew).err());
    assert_eq!(refusal, Status(status::BADSESSION));
    local.lock().expect("the lock is free");
    assert_eq!(nfs.run(Client::connect), Ok(false));
    let reclaimed = nfs.run(|it| it.reclaim_open(&file));
    assert!(matches!(reclaimed, Err(Status(status::NO_GRACE | status::RECLAIM_BAD))), "{reclaimed:?}");
    nfs.run(Client::disconnect).expect("unmount");
}

#[test]
#[ignore = "soak"]
fn linux_shares_locks_and_sparse_files_with_a_mount_and_its_locks_end_with_its_lease() {
    needs_fuse!();
    needs!("python3");
    let Some(program) = find_program() else { return };
    let mut site = Site::new(Cluster::start(HANGS));
    let mount = MountPoint(site.cluster.beside("shared"));
    fs::create_dir(&mount.0).expect("make a mount point");
    site.cluster.run_by_hand("shared", &["mount", "--foreground", mount.0.to_str().expect("UTF-8"), "-o", "shared"]);
    poll("it is mounted", HANGS, || process::is_mounted(&mount.0).then_some(()));
    for (version, scenes) in [("4.1", "locks"), ("4.2", "locks operations")] {
        let dir = mount.0.join(&site.path[1..]).join(version);
        let sides = Sides::new(site.cluster.beside(version));
        fs::create_dir(&dir).expect("make a directory");
        let last = File::create(dir.join("last")).expect("create");
        let attach = format!("mount 10.0.2.2:{}/{version} /mnt -o port={},vers", site.path, site.port);
        let before = format!("{attach}=4.0 2>&1 | grep 'not supported'; {attach}={version}");
        // The guest is turned off while a process holds the lock.
        let after = "flock /mnt/last sh -c ': > locked; sleep 1d' & until [ -e seen ]; do sleep 0.1; done";
        sides.play(scenes, &dir, Command::new(&program), [&before, after], || {
            sides.wait_for("locked");
            let was_locked = is_locked(&last);
            sides.tell("seen");
            assert!(was_locked);
        });
        let died = process::now();
        poll("the lease ends", HANGS, || last.try_lock().ok());
        eprintln!("{version}: the lock of the dead client ended after {:.1?}", died.elapsed());
    }
}
