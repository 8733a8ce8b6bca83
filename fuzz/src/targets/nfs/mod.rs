//! An NFS connection, from record marks down to the file logic and a metadata state in memory.

mod v4;

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, samples, script, seed, unsealed};
use cairn_env::Buf;
use cairn_env::block::{BlockDone, BlockOp, BlockReply, Extent};
use cairn_meta::{Command, MemKv, Meta};
use cairn_types::{ClientId, HostId, InodeId, Level, MdsId, Timestamp, VolumeId};
use cairn_vfs::backend::{Backend, CallDone, CloseDone, OpenDone, Volume};
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::log::Log;
use cairn_wire::mds::{Call, LeaseGrant, LeaseMode, MdsError, MdsInfo, MdsReply, MdsRequest, SessionKind};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

pub const TARGET: Target = Target {
    name: "nfs",
    covers: "all an NFS client may send: record marks, RPC headers, credentials, every procedure of NFSv3, MOUNT and \
             the port mapper, and the operations of 4.1 and 4.2 in two sessions, carried out on a namespace in memory",
    entry: "cairn_nfs::{connection::read_record, server::State::answer}",
    shape: Shape::Script,
    bound: Bound {
        base: 8 << 20,
        factor: 64,
        why: "a record of up to 1 MiB is allocated at its mark, a read returns as much, and the namespace grows",
    },
    run,
    seal: unsealed,
    seeds,
};

const LAST_FRAGMENT: u32 = 1 << 31;
const NFS: u32 = 100_003;
const MOUNT: u32 = 100_005;
const PORT_MAPPER: u32 = 100_000;

/// A cluster that answers at once. Its files read as zeros.
struct Cluster {
    meta: RefCell<Meta>,
    session: ClientId,
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self { meta: RefCell::new(Meta::open(MemKv::new())), session: ClientId(0) };
        let first = MdsInfo { mds: MdsId(1), addr: samples::addr(7001), voter: true, repository: String::new() };
        let bootstrap = Command::Bootstrap {
            cluster: samples::CLUSTER,
            name: "stor1".into(),
            first,
            wall_ns: Timestamp::from_nanos(1),
        };
        cluster.meta.get_mut().apply(1, Level::CURRENT, bootstrap).reply.expect("a first command");
        let kind = SessionKind::Client;
        let host = HostId([1; 16]);
        let host_name = "host".into();
        let purpose = "nfs".into();
        let opened = cluster.ask(MdsRequest::SessionOpen { kind, host, host_name, purpose, nonce: 1 });
        let Ok(MdsReply::Session { client, .. }) = opened else { panic!("a session opens") };
        Self { session: client, ..cluster }
    }

    fn ask(&self, request: MdsRequest) -> Result<MdsReply, MdsError> {
        let mut meta = self.meta.borrow_mut();
        if request.is_read() {
            return meta.query(&request);
        }
        let last = meta.applied_index();
        let call = Call { session: self.session, sequence: last + 1, acknowledged: last, wall_ns: 1, request };
        meta.apply(last + 1, Level::CURRENT, Command::Call { call, wall_ns: Timestamp::from_nanos(1) }).reply
    }
}

impl Backend for Cluster {
    fn call(&self, request: MdsRequest, done: CallDone) {
        done(self.ask(request));
    }

    fn open(&self, volume: VolumeId, _: LeaseMode, done: OpenDone) {
        done(match self.ask(MdsRequest::LeaseAcquire { volume, mode: LeaseMode::Exclusive }) {
            Ok(MdsReply::Lease(grant)) => Ok(self.adopt(grant)),
            other => Err(other.expect_err("a lease or an error").into()),
        });
    }

    fn adopt(&self, grant: LeaseGrant) -> Rc<dyn Volume> {
        Rc::new(Zeros(Cell::new(grant.size)))
    }

    fn on_session_end(&self, _: Box<dyn Fn()>) {}

    fn wall_ns(&self) -> u64 {
        1
    }
}

struct Zeros(Cell<u64>);

impl Volume for Zeros {
    fn size(&self) -> u64 {
        self.0.get()
    }

    fn set_size(&self, size: u64) {
        self.0.set(size);
    }

    fn mode(&self) -> LeaseMode {
        LeaseMode::Exclusive
    }

    fn has_remains(&self) -> bool {
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        done(Ok(match op {
            BlockOp::Read { len, .. } => BlockReply::Data([Buf::zeroed(len as usize)].into()),
            BlockOp::Extents { offset, len } => BlockReply::Extents(vec![Extent { offset, len, data: true }]),
            _ => BlockReply::Done,
        }));
    }

    fn on_recall(&self, _: Box<dyn FnMut(LeaseMode)>) {}

    fn on_lost(&self, _: Box<dyn FnOnce()>) {}

    fn close(&self, done: CloseDone) {
        done();
    }

    fn release(&self, done: CloseDone) {
        done();
    }
}

fn run(bytes: &[u8]) {
    play(bytes, |_| ());
}

/// A piece of odd kind is sent as it is. Any other is one record, or the operations of a compound.
fn play(bytes: &[u8], on_reply: impl FnMut(&[u8])) {
    let pieces = script::pieces(bytes);
    let needs_session = pieces.iter().any(|(kind, _)| kind % 4 == v4::OPERATIONS);
    let mut stream = if needs_session { v4::HANDSHAKE.stream.clone() } else { Vec::new() };
    for (slot, (kind, piece)) in (0..).zip(pieces) {
        match kind % 4 {
            0 => stream.extend(marked(piece)),
            v4::OPERATIONS => stream.extend(marked(&v4::HANDSHAKE.compound(kind, slot, piece))),
            _ => stream.extend(piece),
        }
    }
    serve(&stream, bytes.len(), on_reply);
}

fn marked(record: &[u8]) -> Vec<u8> {
    [&words(&[LAST_FRAGMENT | record.len() as u32]), record].concat()
}

fn serve(stream: &[u8], input_size: usize, mut on_reply: impl FnMut(&[u8])) {
    let settings =
        Settings { fail_on_no_space: true, checks_permissions: true, is_stateless: true, ..Settings::default() };
    let files = Core::new(Rc::new(Cluster::new()), Log::default(), settings, std::sync::mpsc::channel().0);
    let check = |xid: u32, reply: &[u8]| {
        assert!(reply.len().is_multiple_of(4), "a reply is not padded");
        assert_eq!(reply[..12], words(&[LAST_FRAGMENT | (reply.len() as u32 - 4), xid, 1]), "the header of a reply");
        on_reply(reply);
    };
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    let serve = cairn_nfs::fuzzing::serve(files, stream, check);
    measured(input_size, || tokio::task::LocalSet::new().block_on(&runtime, serve));
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

fn opaque(bytes: &[u8]) -> Vec<u8> {
    [&words(&[bytes.len() as u32]), bytes, &[0; 3][..bytes.len().next_multiple_of(4) - bytes.len()]].concat()
}

/// A script of calls by root, each with its program, its procedure and the parts of its arguments. All must succeed.
fn calls(calls: &[(u32, u32, &[&[u8]])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (xid, &(program, procedure, arguments)) in (1..).zip(calls) {
        let header = words(&[xid, 0, 2, program, if program == PORT_MAPPER { 2 } else { 3 }, procedure, 1]);
        let credentials = opaque(&[words(&[0]), opaque(b"host"), words(&[0, 0, 1, 7])].concat());
        script::put(&mut bytes, 0, &[header, credentials, words(&[0, 0]), arguments.concat()].concat());
    }
    let mut calls = calls.iter();
    play(&bytes, |reply| {
        let (program, procedure, _) = calls.next().expect("one reply for each call");
        let status = &reply[12..if *program == NFS { 32 } else { 28 }];
        assert!(status.iter().all(|byte| *byte == 0), "procedure {procedure} of {program} fails: {status:?}");
    });
    assert!(calls.next().is_none(), "a call has no reply");
    bytes
}

fn seeds() -> Seeds {
    // Inodes are numbered in the order of their creation.
    let first = Cluster::new().ask(MdsRequest::Symlink {
        parent: InodeId::ROOT,
        name: b"a".into(),
        target: b"a".into(),
        uid: 0,
        gid: 0,
    });
    let Ok(MdsReply::Attr(first)) = first else { panic!("a link is made") };
    let [root, new] = [InodeId::ROOT, first.inode].map(|inode| opaque(&cairn_nfs::fuzzing::handle(inode)));
    let name = opaque(b"name");
    let other = opaque(b"other");
    let mode = words(&[1, 0o644, 0, 0, 0, 0, 0]);
    let file = calls(&[
        (NFS, 8, &[&root, &name, &words(&[1]), &mode]),
        (NFS, 7, &[&new, &words(&[0, 4096, 5, 0]), &opaque(b"bytes")]),
        (NFS, 7, &[&new, &words(&[0, 0, 5, 2]), &opaque(b"bytes")]),
        (NFS, 6, &[&new, &words(&[0, 4000, 200])]),
        (NFS, 21, &[&new, &words(&[0, 0, 0])]),
        (NFS, 2, &[&new, &words(&[1, 0o600, 1, 5, 1, 6, 1, 0, 100, 2, 7, 8, 2, 9, 10, 0])]),
        (NFS, 15, &[&new, &root, &other]),
        (NFS, 12, &[&root, &name]),
    ]);
    let directory = calls(&[
        (NFS, 9, &[&root, &name, &mode]),
        (NFS, 8, &[&new, &name, &words(&[2, 1, 2])]),
        (NFS, 11, &[&new, &other, &words(&[4]), &mode, &words(&[1, 3])]),
        (NFS, 3, &[&new, &opaque(b"..")]),
        (NFS, 16, &[&new, &words(&[0, 0, 0, 0, 4096])]),
        (NFS, 17, &[&new, &words(&[0, 0, 0, 0, 512, 4096])]),
        (NFS, 14, &[&new, &name, &root, &other]),
        (MOUNT, 1, &[&opaque(b"/name")]),
        (NFS, 12, &[&new, &other]),
        (NFS, 13, &[&root, &name]),
    ]);
    let link = calls(&[(NFS, 10, &[&root, &name, &mode, &other]), (NFS, 5, &[&new]), (NFS, 1, &[&new])]);
    let mount = calls(&[
        (PORT_MAPPER, 3, &[&words(&[NFS, 3, 6, 0])]),
        (MOUNT, 5, &[]),
        (MOUNT, 1, &[&opaque(b"/")]),
        (NFS, 4, &[&root, &words(&[0x3f])]),
        (NFS, 18, &[&root]),
        (NFS, 19, &[&root]),
        (NFS, 20, &[&root]),
    ]);
    let fragments = words(&[8, 1, 0, LAST_FRAGMENT | 32, 2, NFS, 3, 0, 0, 0, 0, 0]);
    let fragments = script::script([(1, &fragments[..])]);
    let all = [("file", file), ("directory", directory), ("link", link), ("mount", mount), ("fragments", fragments)];
    all.map(|(name, bytes)| seed(name, bytes)).into_iter().chain(v4::seeds()).collect()
}
