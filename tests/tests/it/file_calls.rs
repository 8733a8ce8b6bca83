//! How many metadata calls the file logic makes for what the kernel asks about small files.

use cairn_client::LocalClient;
use cairn_tests::cluster::Cluster;
use cairn_types::{InodeId, VolumeId};
use cairn_vfs::backend::{Backend, CallDone, OpenDone, Volume};
use cairn_vfs::client::ClientBackend;
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::log::Log;
use cairn_vfs::ops::flags::IMMUTABLE;
use cairn_vfs::ops::name::NewNode;
use cairn_vfs::ops::privileges::CAPABILITY;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::{InodeKind, LeaseGrant, LeaseMode, MdsRequest};
use std::cell::Cell;
use std::rc::Rc;

struct Counting {
    backend: ClientBackend,
    calls: Rc<Cell<usize>>,
}

impl Backend for Counting {
    fn call(&self, request: MdsRequest, done: CallDone) {
        self.calls.set(self.calls.get() + 1);
        self.backend.call(request, done);
    }

    fn open(&self, volume: VolumeId, mode: LeaseMode, done: OpenDone) {
        self.backend.open(volume, mode, done);
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        self.backend.adopt(grant)
    }

    fn on_session_end(&self, notify: Box<dyn Fn()>) {
        self.backend.on_session_end(notify);
    }
}

async fn make(core: &Rc<Core>, parent: InodeId, name: &str, kind: InodeKind) -> InodeId {
    let node = NewNode { kind, mode: 0o755, uid: 0, gid: 0, rdev: 0 };
    completion(|done| core.make_node(parent, name.into(), node, done)).await.expect("create").attr.inode
}

/// Runs `test` with a mount whose clock stands still, the number of its calls, and a new directory.
fn with_directory(name: &str, test: impl AsyncFnOnce(&Rc<Core>, &Cell<usize>, InodeId)) {
    let cluster = Cluster::shared();
    let work = async {
        let client = LocalClient::connect(cluster.client_config()).await.expect("connect");
        let calls = Rc::new(Cell::new(0));
        let backend = Rc::new(Counting { backend: ClientBackend::new(client.clone()), calls: Rc::clone(&calls) });
        let core = Core::new(backend, Log::silent(), Settings::default(), std::sync::mpsc::channel().0);
        let name = format!("{name}-{}", std::process::id());
        test(&core, &calls, make(&core, InodeId::ROOT, &name, InodeKind::Directory).await).await;
        client.close().await.expect("close");
    };
    cairn_env_real::block_on_local(work).expect("a runtime");
}

#[test]
fn an_unlink_tells_the_attributes_of_its_directory() {
    with_directory("unlink-calls", async |core, calls, directory| {
        for name in ["a", "b"] {
            make(core, directory, name, InodeKind::File).await;
        }
        calls.set(0);
        completion(|done| core.unlink(directory, "a".into(), done)).await.expect("unlink");
        let told = completion(|done| core.getattr(directory, done)).await.expect("stat").attr;
        assert_eq!((calls.get(), told.size), (1, 1));
        core.tick();
        let stored = completion(|done| core.getattr(directory, done)).await.expect("stat").attr;
        assert_eq!((calls.get(), stored), (2, told));
    });
}

#[test]
fn one_call_tells_the_flags_and_the_capabilities_of_a_file_opened_for_writing() {
    with_directory("open-calls", async |core, calls, directory| {
        let open = async |inode| completion(|done| core.open_unless_protected(inode, libc::O_WRONLY, done)).await;
        let capabilities = async |inode| completion(|done| core.getxattr(inode, CAPABILITY.into(), done)).await;
        let plain = make(core, directory, "plain", InodeKind::File).await;
        calls.set(0);
        open(plain).await.expect("open");
        assert_eq!((capabilities(plain).await, calls.get()), (Err(Errno::ENODATA), 1));

        let special = make(core, directory, "special", InodeKind::File).await;
        completion(|done| core.setxattr(special, CAPABILITY.into(), vec![1], 0, done)).await.expect("setxattr");
        completion(|done| core.set_flags(special, IMMUTABLE, done)).await.expect("chattr");
        assert_eq!(open(special).await.err(), Some(Errno::EPERM));
        assert_eq!(capabilities(special).await, Ok(vec![1]));
        completion(|done| core.set_flags(special, 0, done)).await.expect("chattr");
    });
}
