//! A mount that raises the counters.

use super::counters::{Counter, Counters, Place};
use crate::sites::machine::Machine;
use crate::sites::{below, connect, pause};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_types::InodeId;
use cairn_vfs::client::ClientBackend;
use cairn_vfs::core::{Core, Settings};
use cairn_vfs::file::concat::join;
use cairn_vfs::kernel::interrupts::Caller;
use cairn_vfs::locks::{Lock, Span, Unlock};
use cairn_vfs::log::Log;
use cairn_vfs::ops::file::WriteArgs;
use cairn_vfs::small::{Options, SmallFiles};
use cairn_vfs::{Errno, completion};
use std::rc::Rc;

const CALLER: Caller = Caller::Thread(0);

pub(super) async fn start(machine: &Machine, config: ClientConfig, shared: bool) -> Rc<Core> {
    let backend = ClientBackend::new(connect(&config).await.client).sharing(machine.addrs[0].ip());
    let backend = SmallFiles::over(backend, Options { log: Log::silent(), ..Options::default() });
    let settings = Settings { shared, lease_wait_seconds: 600, ..Settings::default() };
    let core = Core::new(backend, Log::silent(), settings, std::sync::mpsc::channel().0);
    core.start_clock();
    core
}

/// Opens a file of the root for writing, and returns its inode and the handle.
pub(super) async fn open(core: &Rc<Core>, name: &str) -> Result<(InodeId, u64), Errno> {
    let found = completion(|done| core.lookup(InodeId::ROOT, name.into(), CALLER, done)).await?;
    let inode = found.ok_or(Errno::ENOENT)?.attr.inode;
    Ok((inode, completion(|done| core.open(inode, libc::O_RDWR, done)).await?.handle))
}

pub(super) async fn run(counters: &Counters, process: usize, core: Rc<Core>) {
    let mut kept = None;
    loop {
        pause(2 * counters.shared.think_ms).await;
        let counter = counters.any();
        let rounds = async {
            let (inode, handle) = open(&core, counter.place.file_name()).await?;
            kept = Some(handle);
            for _ in 0..=below(6) {
                round(counters, process, &core, counter, inode, handle).await?;
                pause(counters.shared.think_ms).await;
            }
            Ok::<_, Errno>(())
        };
        match rounds.await {
            Err(errno) if !counters.has_faults => {
                counters.shared.ledger.fail(format!("process {process} fails without a fault: {errno}"));
            }
            ended => tracing::info!("the file is closed after {ended:?}"),
        }
        if let Some(handle) = kept.take() {
            core.release(handle);
        }
    }
}

async fn round(
    counters: &Counters,
    process: usize,
    core: &Rc<Core>,
    counter: &Counter,
    inode: InodeId,
    handle: u64,
) -> Result<(), Errno> {
    let place = counter.place;
    let request = counters.request(process);
    let (start, len) = place.range();
    let end = if place == Place::Size { u64::MAX } else { start + u64::from(len) - 1 };
    // Mounts keep the two kinds apart, so all of them use the same for a file.
    let lock =
        Lock { span: Span { flock: place == Place::Size, exclusive: true, start, end }, owner: 1, handle, pid: 1 };
    match completion(|done| core.lock(inode, lock, None, done)).await {
        Err(Errno::EAGAIN) => return Ok(()),
        locked => locked?,
    }
    let tenure = counters.grant(counter, request);
    let size = completion(|done| core.getattr(inode, done)).await?.attr.size;
    let value = place.decode(size, &join(completion(|done| core.read(handle, start, len, done)).await?));
    tenure.note_read(value);
    pause(counters.shared.think_ms / 4).await;
    let (offset, data) = place.encode(value + 1);
    let data = Buf::copy_from(&data);
    let flags = libc::O_DSYNC;
    let write = WriteArgs { offset, data, flags, from_cache: false, caller: CALLER, kill_privileges: false };
    tenure.guard("a write", completion(|done| core.write(handle, write, done))).await?;
    tenure.note_update(value + 1);
    drop(tenure);
    completion(|done| core.unlock(inode, Unlock::Range(lock), done)).await
}
