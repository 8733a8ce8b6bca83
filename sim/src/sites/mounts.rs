//! Mounts that share a file, and write to it only under a lock on all of it. Each time under the lock is a session.

use super::ledger::Kind;
use super::machine::Machine;
use super::{Shared, below, connect, pause};
use crate::world::SECOND;
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env_real::runtime::sleep;
use cairn_types::{Duration, InodeId};
use cairn_vfs::client::ClientBackend;
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::locks::{Lock, Span, Unlock};
use cairn_vfs::log::Log;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::ops::name::NewNode;
use cairn_vfs::{Errno, completion};
use cairn_wire::mds::InodeKind;
use std::rc::Rc;

pub(super) const NAMES: [&str; 3] = ["first", "second", "third"];
/// At the start of each period one mount is alone for long enough to cache its lock. Then the others recall it.
const PERIOD_SECONDS: u64 = 26;
const ALONE_SECONDS: u64 = 14;
const NAME: &[u8] = b"shared";
/// So few that mounts often overwrite each other.
const BLOCKS: usize = 3;
const CALLER: Caller = Caller::Thread(0);

struct Mount {
    core: Rc<Core>,
    shared: Rc<Shared>,
}

async fn mount(shared: Rc<Shared>, machine: &Machine, config: ClientConfig) -> Mount {
    let backend = ClientBackend::new(connect(&config).await.client).sharing(machine.addrs[0].ip());
    let settings = Settings { shared: true, lease_wait_seconds: 60, ..Settings::default() };
    let core = Core::new(Rc::new(backend), Log::silent(), settings, std::sync::mpsc::channel().0);
    core.backend.bind_changes_to_session();
    core.start_clock();
    Mount { core, shared }
}

pub(super) async fn run(shared: Rc<Shared>, machine: Rc<Machine>, config: ClientConfig, index: usize) {
    let mount = mount(shared, &machine, config).await;
    loop {
        if let Ok((inode, handle)) = mount.open().await {
            let ended = mount.use_file(inode, handle, index).await;
            tracing::info!("the file is closed after {ended:?}");
            mount.core.release(handle);
        }
        pause(2_000).await;
    }
}

/// Reads and checks every block.
pub(super) async fn verify(shared: Rc<Shared>, machine: Rc<Machine>, config: ClientConfig) -> Result<(), Errno> {
    let mount = mount(shared, &machine, config).await;
    let (_, handle) = mount.open().await?;
    let session = mount.shared.ledger.new_session();
    for block in 0..BLOCKS {
        mount.run(handle, session, Kind::Read(block)).await?;
    }
    Ok(())
}

impl Mount {
    async fn open(&self) -> Result<(InodeId, u64), Errno> {
        let core = &self.core;
        let root = InodeId::ROOT;
        if let Some(stat) = completion(|done| core.lookup(root, NAME.to_vec(), CALLER, done)).await? {
            let opened = completion(|done| core.open(stat.attr.inode, libc::O_RDWR, done)).await?;
            return Ok((stat.attr.inode, opened.handle));
        }
        let node = NewNode { kind: InodeKind::File, mode: 0o600, uid: 0, gid: 0, rdev: 0 };
        let (stat, opened) = completion(|done| core.create(root, NAME.to_vec(), node, libc::O_RDWR, done)).await?;
        Ok((stat.attr.inode, opened.handle))
    }

    async fn use_file(&self, inode: InodeId, handle: u64, index: usize) -> Result<(), Errno> {
        let lock =
            Lock { span: Span { flock: false, exclusive: true, start: 0, end: u64::MAX }, owner: 1, handle, pid: 1 };
        for _ in 0..below(100) {
            // All mounts ask at the same moment.
            sleep(Duration::from_nanos(SECOND - self.shared.time.get() % SECOND)).await;
            let second = self.shared.time.get() / SECOND;
            if second % PERIOD_SECONDS < ALONE_SECONDS && (second / PERIOD_SECONDS) as usize % NAMES.len() != index {
                continue;
            }
            match completion(|done| self.core.lock(inode, lock, None, done)).await {
                Err(Errno::EAGAIN) => continue,
                locked => locked?,
            }
            let session = self.shared.ledger.new_session();
            for _ in 0..2 + below(6) {
                let block = below(BLOCKS as u64) as usize;
                self.run(handle, session, Kind::Read(block)).await?;
                self.run(handle, session, Kind::Write(block, true)).await?;
                pause(self.shared.think_ms / 4).await;
            }
            completion(|done| self.core.unlock(inode, Unlock::Range(lock), done)).await?;
        }
        Ok(())
    }

    async fn run(&self, handle: u64, session: usize, kind: Kind) -> Result<(), Errno> {
        let begun = self.shared.ledger.begin(session, kind);
        let reply = match begun.op.clone() {
            BlockOp::Read { offset, len } => {
                let pieces = completion(|done| self.core.read(handle, offset, len, done)).await?;
                let missing = len as usize - pieces.iter().map(|piece| piece.len()).sum::<usize>();
                let padded = BlockReply::Data(pieces.iter().cloned().chain([Buf::zeroed(missing)]).collect());
                // A write whose mount died before it answered may end the file without its trailing zeros.
                let may_be_short = missing == len as usize || begun.reads_unacknowledged(&padded);
                if may_be_short { padded } else { BlockReply::Data(pieces.into()) }
            }
            BlockOp::Write { offset, data, .. } => {
                let write = WriteArgs {
                    offset,
                    data,
                    flags: libc::O_DSYNC,
                    from_cache: false,
                    caller: CALLER,
                    kill_privileges: false,
                };
                completion(|done| self.core.write(handle, write, done)).await.map(|_| BlockReply::Done)?
            }
            other => unreachable!("no mount begins {other:?}"),
        };
        self.shared.ledger.succeeded(&begun, &reply);
        Ok(())
    }
}
