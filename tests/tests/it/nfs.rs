//! The NFS server, through a client of our own and through Linux's.

pub(crate) mod client;
mod management;
mod renames;
pub(crate) mod sides;
pub(crate) mod version4;

use crate::needs_fuse;
use crate::virtual_machine::{find_program, guest};
use cairn_tests::api::Api;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use client::{Client, at, mode};
use nfs3_types::nfs3::nfsstat3::*;
use nfs3_types::nfs3::*;
use nfs3_types::xdr_codec::Opaque;
use serde_json::json;
use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;

/// A server, and the test's directory as an export.
pub(crate) struct Site {
    pub cluster: Cluster,
    pub port: u16,
    pub path: String,
}

impl Site {
    pub fn new(cluster: Cluster) -> Self {
        let path = format!("/{}", cluster.work_dir().file_name().expect("a name").display());
        let mut site = Self { cluster, port: cairn_testkit::reserve_port(), path };
        site.export(&["--no-root-squash"]);
        site.serve();
        site
    }

    fn export(&self, options: &[&str]) {
        let words = [&["nfs", "export", "add", self.path.as_str(), "--replace", "--any-port"][..], options].concat();
        self.cluster.cairn(&words).must_succeed("nfs export add");
    }

    pub fn label(&self) -> String {
        format!("nfs{}", self.port)
    }

    pub fn serve(&mut self) {
        let listen = format!("127.0.0.1:{}", self.port);
        self.cluster.run_by_hand(&self.label(), &["nfs", "serve", "--listen", &listen]);
        poll("the server listens", HANGS, || TcpStream::connect(&listen).ok());
    }

    pub fn mount(&self, uid: u32, gids: &[u32]) -> (Client, nfs_fh3) {
        let mut client = Client::connect(self.port, uid, gids);
        let root = client.mount(&self.path).expect("mount");
        (client, root)
    }
}

#[test]
#[ignore = "soak"]
fn a_client_sees_the_appends_of_a_dead_mount() {
    needs_fuse!();
    let mut site = Site::new(Cluster::start(HANGS));
    let dying = crate::mounting::MountPoint(site.cluster.beside("dying"));
    fs::create_dir(&dying.0).expect("make a mount point");
    site.cluster.run_by_hand("dying", &["mount", "--foreground", dying.0.to_str().expect("UTF-8")]);
    poll("it is mounted", HANGS, || cairn_tests::process::is_mounted(&dying.0).then_some(()));
    let logs = ["log", "other"].map(|name| {
        let path = dying.0.join(&site.path[1..]).join(name);
        fs::write(&path, vec![1; 100_000]).expect("write");
        fs::File::options().append(true).open(&path).expect("open")
    });
    logs.iter().for_each(|mut file| std::io::Write::write_all(&mut file, &[2; 500]).expect("append"));
    site.cluster.kill("dying");

    let (mut nfs, root) = site.mount(0, &[]);
    let file = nfs.lookup(&root, "log").expect("look up");
    poll("the dead mount's lease has ended", HANGS, || {
        (nfs.getattr(&file).expect("getattr").size == 100_500).then_some(())
    });
    poll("so does a mount", HANGS, || {
        (fs::metadata(site.cluster.work_dir().join("other")).expect("stat").len() == 100_500).then_some(())
    });
}

#[test]
fn files_are_those_of_the_mount_and_handles_survive_a_restart() {
    needs_fuse!();
    let mut site = Site::new(Cluster::shared());
    let (mut nfs, root) = site.mount(0, &[]);
    let dir = nfs.mkdir(&root, "d", 0o750).expect("mkdir");
    let file = nfs.create(&dir, "f", 0o640).expect("create");
    assert_eq!(nfs.create(&dir, "f", 0o640), Err(NFS3ERR_EXIST));
    let data: Vec<u8> = (0..1 << 20).map(|at: u32| (at % 251) as u8).collect();
    let verifier = nfs.write(&file, 5, &data).expect("write");
    assert_eq!(nfs.commit(&file), Ok(verifier));
    let local = site.cluster.work_dir().join("d/f");
    assert!(fs::read(&local).expect("read on the mount")[5..] == data[..]);
    assert_eq!(fs::metadata(&local).expect("stat").mode(), 0o100640);

    assert!(site.cluster.stop_by_hand(&site.label()).success());
    site.serve();
    let mut nfs = Client::connect(site.port, 0, &[]);
    assert_ne!(nfs.commit(&file).expect("commit"), verifier);
    assert!(nfs.read(&file, 5, 1 << 20) == Ok((data, true)));
    fs::write(&local, "from the mount").expect("write on the mount");
    assert_eq!(nfs.read(&file, 0, 4), Ok((b"from".to_vec(), false)));
    nfs.setattr(&file, sattr3 { size: Nfs3Option::Some(2), ..sattr3::default() }).expect("truncate");
    assert_eq!(nfs.read(&file, 0, 100), Ok((b"fr".to_vec(), true)));

    let symlink = symlinkdata3 { symlink_attributes: mode(0o777), symlink_data: b"f".to_vec().into() };
    let link = nfs.make(10, &SYMLINK3args { where_: at(&dir, "l"), symlink }).expect("symlink");
    assert_eq!(nfs.call::<READLINK3resok<'static>, READLINK3resfail>(5, &link).expect("readlink").data.as_ref(), b"f");
    let spec = specdata3 { specdata1: 259, specdata2: 70_000 };
    let what = mknoddata3::NF3BLK(devicedata3 { dev_attributes: mode(0o600), spec: spec.clone() });
    let node = nfs.make(11, &MKNOD3args { where_: at(&dir, "n"), what }).expect("mknod");
    assert_eq!(nfs.getattr(&node).expect("getattr").rdev, spec);
    assert_eq!(fs::metadata(local.with_file_name("n")).expect("stat").rdev(), libc::makedev(259, 70_000));
    for (name, expected) in [("h", Ok(2)), ("h", Err(NFS3ERR_EXIST))] {
        let linked = nfs.call::<LINK3resok, LINK3resfail>(15, &LINK3args { file: file.clone(), link: at(&dir, name) });
        assert_eq!(linked.map(|it| it.file_attributes.unwrap().nlink), expected);
    }
    nfs.rename(at(&dir, "h"), at(&dir, "g")).expect("rename");
    assert_eq!(nfs.rename(at(&dir, "h"), at(&dir, "g")), Err(NFS3ERR_NOENT));
    assert_eq!(nfs.names(&dir).expect("list"), [".", "..", "f", "g", "l", "n"]);
    assert_eq!(nfs.call::<RMDIR3resok, RMDIR3resfail>(13, &at(&root, "d")).err(), Some(NFS3ERR_NOTEMPTY));

    let mut exclusive = |verifier: u8| {
        nfs.make(8, &CREATE3args { where_: at(&dir, "x"), how: createhow3::EXCLUSIVE(createverf3([verifier; 8])) })
    };
    let first = exclusive(200).expect("create");
    assert_eq!((exclusive(200), exclusive(2)), (Ok(first), Err(NFS3ERR_EXIST)));

    // A call that is repeated on a new connection gets its first reply.
    for _ in 0..2 {
        let mut again = Client::connect(site.port, 0, &[]);
        again.xid = Some(7);
        assert_eq!(again.remove(&dir, "f"), Ok(()));
    }
    nfs.remove(&dir, "g").expect("remove");
    assert_eq!(nfs.getattr(&file).err(), Some(NFS3ERR_STALE));

    // Chunk servers report their usage with a heartbeat, and small changes only every 20 seconds.
    fs::write(local.with_file_name("ballast"), vec![1; 16 << 20]).expect("write on the mount");
    let space = poll("space is in use", HANGS, || {
        Some(nfs.call::<FSSTAT3resok, FSSTAT3resfail>(18, &root).expect("fsstat")).filter(|it| it.fbytes < it.tbytes)
    });
    let mounted = rustix::fs::statvfs(site.cluster.mount()).expect("statvfs");
    assert!(space.tbytes / 4096 == mounted.f_blocks, "{space:?}");
    let mapping = nfs3_types::portmap::mapping { prog: PROGRAM, vers: 3, prot: 6, port: 0 };
    assert_eq!(nfs.rpc(100_000, 2, 3, &mapping), (0, u32::from(site.port).to_be_bytes().to_vec()));
    assert_eq!(nfs.rpc(PROGRAM, 2, 0, &0u32).0, 2, "version 2 is not served");
    assert_eq!(nfs.rpc(PROGRAM, 3, 1, &u32::MAX).0, 4, "the handle is longer than the call");
}

#[test]
fn a_file_and_its_clone_diverge_through_nfs() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let (mut nfs, root) = site.mount(0, &[]);
    let source = nfs.create(&root, "source", 0o644).expect("create");
    let verifier = nfs.write(&source, 0, b"shared text").expect("write");
    let paths = ["source", "clone"].map(|name| format!("{}/{name}", site.path));
    site.cluster.cairn(&["clone", "-p", &paths[0], &paths[1]]).must_succeed("clone");
    assert_eq!(nfs.commit(&source), Ok(verifier));
    let clone = nfs.lookup(&root, "clone").expect("lookup");
    nfs.write(&source, 0, b"SHARED").expect("write");
    for size in [8, 10] {
        nfs.setattr(&clone, sattr3 { size: Nfs3Option::Some(size), ..sattr3::default() }).expect("truncate");
    }
    assert_eq!(nfs.read(&source, 0, 100), Ok((b"SHARED text".to_vec(), true)));
    nfs.remove(&root, "source").expect("remove");
    poll("the handle is stale", HANGS, || (nfs.getattr(&source).err() == Some(NFS3ERR_STALE)).then_some(()));
    assert_eq!(nfs.read(&source, 0, 100), Err(NFS3ERR_STALE));
    assert_eq!(nfs.read(&clone, 0, 100), Ok((b"shared t\0\0".to_vec(), true)));
}

#[test]
fn the_permissions_of_the_caller_are_enforced() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let (mut admin, root) = site.mount(0, &[]);
    let (mut ann, _) = site.mount(1001, &[]);
    let (mut bob, _) = site.mount(1002, &[1001]);
    assert_eq!(ann.create(&root, "f", 0o600), Err(NFS3ERR_ACCES));
    let tmp = admin.mkdir(&root, "tmp", 0o1777).expect("mkdir");
    let file = ann.create(&tmp, "f", 0o600).expect("create");
    ann.write(&file, 0, b"mine").expect("write");
    assert_eq!((bob.read(&file, 0, 4), bob.access(&file)), (Err(NFS3ERR_ACCES), Ok(0)));
    assert_eq!(bob.setattr(&file, mode(0o666)), Err(NFS3ERR_PERM));
    assert_eq!(ann.setattr(&file, sattr3 { uid: Nfs3Option::Some(0), ..sattr3::default() }), Err(NFS3ERR_PERM));
    ann.setattr(&file, mode(0o640)).expect("chmod");
    assert_eq!((bob.read(&file, 0, 9), bob.access(&file)), (Ok((b"mine".to_vec(), true)), Ok(ACCESS3_READ)));
    assert_eq!(bob.write(&file, 0, b"ours"), Err(NFS3ERR_ACCES));
    assert_eq!(bob.setattr(&file, sattr3 { size: Nfs3Option::Some(0), ..sattr3::default() }), Err(NFS3ERR_ACCES));
    assert_eq!(
        (bob.remove(&tmp, "f"), bob.rename(at(&tmp, "f"), at(&tmp, "g"))),
        (Err(NFS3ERR_PERM), Err(NFS3ERR_PERM))
    );
    ann.setattr(&file, mode(0o4770)).expect("chmod");
    bob.write(&file, 0, b"ours").expect("write as a member of the group");
    assert_eq!(ann.getattr(&file).expect("getattr").mode, 0o770, "a write clears set-user-id");
    let private = ann.mkdir(&tmp, "private", 0o700).expect("mkdir");
    assert_eq!((bob.lookup(&private, "x"), bob.names(&private)), (Err(NFS3ERR_ACCES), Err(NFS3ERR_ACCES)));

    // A mount makes the server read the exports again.
    site.export(&[]);
    let (mut squashed, _) = site.mount(0, &[]);
    assert_eq!(squashed.read(&file, 0, 4), Err(NFS3ERR_ACCES));
    let anonymous = squashed.create(&tmp, "anonymous", 0o600).expect("create");
    assert_eq!(squashed.getattr(&anonymous).map(|attr| (attr.uid, attr.gid)), Ok((65_534, 65_534)));
}

#[test]
fn acls_and_flags_that_a_mount_has_set_are_enforced() {
    needs_fuse!();
    crate::needs!("setfacl", "chattr");
    if !cairn_tests::process::is_root() {
        return cairn_tests::process::skip("chattr needs root");
    }
    let site = Site::new(Cluster::shared());
    let on_mount = |script: &str| {
        let dir = site.cluster.work_dir();
        site.cluster.tool("sh", &["-ec", &format!("cd \"$0\"; {script}"), dir.to_str().expect("UTF-8")], HANGS)
    };
    on_mount("mkdir -m 755 d; setfacl -m u:1001:rwx,d:u:1002:r,d:u:1003:-,d:g:7:rw d; echo > fixed; chattr +i fixed");
    let (mut admin, root) = site.mount(0, &[]);
    let dir = admin.lookup(&root, "d").expect("lookup");
    let fixed = admin.lookup(&root, "fixed").expect("lookup");
    assert_eq!(site.mount(1002, &[0]).0.create(&dir, "f", 0o666), Err(NFS3ERR_ACCES));
    let file = site.mount(1001, &[]).0.create(&dir, "f", 0o666).expect("create");
    let rights = [(1002, 0), (1003, 7), (1004, 7), (1004, 8)].map(|(uid, gid)| site.mount(uid, &[gid]).0.access(&file));
    assert_eq!(rights, [ACCESS3_READ, 0, ACCESS3_READ | ACCESS3_MODIFY | ACCESS3_EXTEND, ACCESS3_READ].map(Ok));
    assert_eq!((admin.write(&fixed, 0, b"x"), admin.remove(&root, "fixed")), (Err(NFS3ERR_PERM), Err(NFS3ERR_PERM)));
    on_mount("chattr -i fixed");
}

#[test]
fn an_export_confines_its_clients_and_changes_while_they_are_mounted() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    let (mut nfs, root) = site.mount(0, &[]);
    let file = nfs.create(&root, "f", 0o644).expect("create");
    let dir = nfs.mkdir(&root, "d", 0o755).expect("mkdir");
    assert_eq!(nfs.mount(&format!("{}/d/", site.path)), Ok(dir.clone()));
    assert_eq!((nfs.lookup(&dir, ".."), nfs.lookup(&root, "..")), (Ok(root.clone()), Ok(root.clone())));
    assert_eq!(nfs.mount(&format!("{}/missing", site.path)), Err(2));
    let mut altered = root.data.to_vec();
    altered[12..20].copy_from_slice(&1u64.to_be_bytes());
    assert_eq!(nfs.getattr(&nfs_fh3 { data: Opaque::owned(altered) }).err(), Some(NFS3ERR_BADHANDLE));
    let outside = site.cluster.mount().join(format!("{}-moved", &site.path[1..]));
    fs::rename(site.cluster.work_dir().join("d"), outside).expect("move a directory out of the export");
    assert_eq!(nfs.lookup(&dir, ".."), Err(NFS3ERR_STALE));

    let mut until = |what: &str, status| poll(what, HANGS, || (nfs.write(&file, 0, b"x") == Err(status)).then_some(()));
    site.export(&["--no-root-squash", "--read-only"]);
    until("it is read-only", NFS3ERR_ROFS);
    site.export(&["--no-root-squash", "--network", "192.0.2.0/24"]);
    until("the client is not admitted", NFS3ERR_ACCES);
    let api = Api::of(&site.cluster);
    // A cluster that exports its root still offers the directory through that export.
    let has_root = api.list("/nfs/exports").iter().any(|it| it["path"] == "/");
    let is_refused = || match Client::connect(site.port, 0, &[]).mount(&site.path) {
        Ok(handle) => has_root && handle != root,
        Err(status) => status == 13,
    };
    assert!(is_refused());
    site.cluster.cairn(&["nfs", "export", "add", &site.path, "--replace"]).must_succeed("nfs export add");
    assert!(is_refused(), "by default, calls must come from a privileged port");

    let listed = api.list("/nfs/exports").into_iter().find(|it| it["path"] == site.path.as_str()).expect("listed");
    assert!(listed["networks"] == json!([]) && listed["root_squash"] == true, "{listed}");
    api.post("/nfs/exports", json!({"path": site.path})).expect(409);
    api.post("/nfs/exports", json!({"path": format!("{}/missing", site.path)})).expect(404);
    api.delete(&format!("/nfs/exports/{}", listed["id"].as_str().expect("an id"))).expect(204);
    until("the export is gone", NFS3ERR_STALE);

    let add = |words: &[&str]| site.cluster.cairn(&[&["nfs", "export", "add"][..], words].concat());
    add(&["relative"]).must_fail("a relative path", 2, "not an absolute path");
    add(&[&format!("{}/f", site.path)]).must_fail("a file", 2, "not a directory");
    add(&[&site.path, "--network", "10.0.0.0/40"]).must_fail("a bad network", 2, "10.0.0.0/40");
    add(&[&site.path, "--network", "::ffff:10.0.0.1/129"]).must_fail("too long a prefix", 2, "such as 10.0.0.0/24");
    site.cluster.cairn(&["nfs", "export", "remove", &site.path]).must_fail("no export", 1, "does not exist");
}

#[test]
#[ignore = "soak"]
fn linux_unpacks_and_verifies_a_tree_while_the_server_is_killed() {
    needs_fuse!();
    let Some(program) = find_program() else { return };
    let mut site = Site::new(Cluster::start(HANGS));
    let share = site.cluster.beside("share");
    fs::create_dir_all(share.join("tree")).expect("make a directory");
    cairn_tests::tree::make(&share.join("tree"), 300, 26).expect("make a tree");
    let pack = "cd \"$0\"; tar -cf tree.tar tree; cd tree; find . -type f -exec md5sum {} + > ../sums";
    site.cluster.tool("sh", &["-ec", pack, share.to_str().expect("UTF-8")], HANGS);
    let unpacked = site.cluster.work_dir();
    for (name, options) in [("squashed", &[][..]), ("fixed", &["--read-only"])] {
        fs::create_dir(unpacked.join(name)).expect("make a directory");
        fs::write(unpacked.join(name).join("from-the-mount"), name).expect("write on the mount");
        let path = format!("{}/{name}", site.path);
        let words = [&["nfs", "export", "add", path.as_str(), "--any-port"][..], options].concat();
        site.cluster.cairn(&words).must_succeed("nfs export add");
    }
    fs::create_dir(unpacked.join("large")).expect("make a directory");
    for number in 1..=1500 {
        std::os::unix::fs::symlink("target", unpacked.join(format!("large/{number:0100}"))).expect("make a link");
    }
    let size_kib = rustix::fs::statvfs(site.cluster.mount()).expect("statvfs").f_blocks * 4;
    let script = format!("port={} path={} size_kib={size_kib}\n{}", site.port, site.path, include_str!("nfs/linux.sh"));
    std::thread::scope(|scope| {
        let running = scope.spawn(|| guest(&program, &share, &script));
        let has_begun = || fs::read_dir(unpacked.join("tree/d000")).is_ok_and(|entries| entries.count() > 1);
        poll("the guest unpacks", HANGS, || (running.is_finished() || has_begun()).then_some(()));
        site.cluster.kill(&site.label());
        let was_in_time = !share.join("unpacked").exists();
        site.serve();
        eprintln!("{}", running.join().expect("the guest has ended").must_succeed("the guest"));
        assert!(was_in_time, "the guest had finished before the kill");
    });
    assert!(cairn_tests::tree::compare(&share.join("tree"), &unpacked.join("tree")) >= 300);
    assert_eq!(fs::metadata(unpacked.join("squashed/by-root")).expect("stat").uid(), 65_534);
}

#[test]
fn the_quota_of_a_directory_holds_over_nfs() {
    needs_fuse!();
    let site = Site::new(Cluster::shared());
    site.cluster.cairn(&["set-attr", "-p", &site.path, "quota-bytes=1M", "quota-files=2"]).must_succeed("set-attr");
    let (mut nfs, root) = site.mount(0, &[]);
    let file = nfs.create(&root, "f", 0o600).expect("create");
    nfs.write(&file, 0, &vec![1; 768 << 10]).expect("write");
    assert_eq!(nfs.write(&file, 768 << 10, &vec![1; 512 << 10]), Err(NFS3ERR_DQUOT));
    let space = nfs.call::<FSSTAT3resok, FSSTAT3resfail>(18, &root).expect("fsstat");
    assert_eq!((space.tbytes, space.abytes, space.tfiles, space.ffiles), (1 << 20, 256 << 10, 2, 1));
    nfs.mkdir(&root, "d", 0o700).expect("mkdir");
    assert_eq!(nfs.create(&root, "g", 0o600), Err(NFS3ERR_DQUOT));
    nfs.remove(&root, "f").expect("remove");
    poll("its space is free", HANGS, || nfs.create(&root, "g", 0o600).ok());
}
