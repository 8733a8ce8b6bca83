//! Moves a packed file into its own volume, so that a program can open it as any other. Mounts read packs themselves.

use crate::config::{OpenError, SizeRule};
use crate::frozen::{FrozenRead, FrozenReply};
use crate::shell::LocalClient;
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockOp};
use cairn_env_real::runtime;
use cairn_stdx::checksum::crc32c;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration, InodeId};
use cairn_wire::mds::layers::{ChainOf, LayerReply, LayerRequest};
use cairn_wire::mds::small_files::{Pointer, RECORD_HEADER_SIZE, SmallFileReply, SmallFileRequest};
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest};
use std::rc::Rc;
use tokio::sync::oneshot;

/// Attempts and the pause between them. Together they outlast the lease of a client that has died.
const ATTEMPTS_MAX: usize = 600;
const PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn unpack(client: &LocalClient, file: InodeId) -> Result<(), OpenError> {
    let mut failure = MdsError::Packed(file);
    for _ in 0..ATTEMPTS_MAX {
        match attempt(client, file).await {
            Err(error @ (MdsError::Held { .. } | MdsError::Unavailable(_))) => failure = error,
            outcome => return outcome.map_err(OpenError::Mds),
        }
        runtime::sleep(PAUSE).await;
    }
    Err(match failure {
        MdsError::Held { volume, holder, .. } => OpenError::Held { volume, holder },
        other => OpenError::Mds(other),
    })
}

async fn attempt(client: &LocalClient, file: InodeId) -> Result<(), MdsError> {
    let acquire = MdsRequest::SmallFile(SmallFileRequest::Acquire { file, mode: LeaseMode::Exclusive });
    let MdsReply::SmallFile(SmallFileReply::Acquired(Some((grant, pointer, key)))) = client.call(acquire).await? else {
        return Ok(());
    };
    let volume = client.adopt(grant, SizeRule::File);
    let moved = async {
        if key.is_some() {
            return Err(MdsError::Refused(format!("{file} is encrypted: open it through a mount")));
        }
        let Some(pointer) = pointer else { return Ok(()) };
        let write = BlockOp::Write { offset: 0, data: read(client, file, pointer).await?, fua: true };
        let (done, written) = oneshot::channel();
        volume.submit(write, Box::new(|result| drop(done.send(result))));
        if let Err(error) = written.await.map_err(|_| MdsError::Unknown)? {
            return Err(MdsError::Refused(format!("{file} cannot be moved out of its pack: {error}")));
        }
        client.call(MdsRequest::SmallFile(SmallFileRequest::Unpack { file })).await.map(drop)
    };
    let outcome = moved.await;
    let (done, released) = oneshot::channel::<()>();
    volume.release_with(|| drop(done));
    let _ = released.await;
    outcome
}

async fn read(client: &LocalClient, file: InodeId, pointer: Pointer) -> Result<Buf, MdsError> {
    let changed = || MdsError::Unavailable(format!("the pack of {file} cannot be read"));
    let ask = async |request| match client.call(MdsRequest::Layer(request)).await {
        Ok(MdsReply::Layer(reply)) => Ok(reply),
        _ => Err(changed()),
    };
    let LayerReply::Chain(chain) = ask(LayerRequest::Chain(ChainOf::Volume(pointer.pack))).await? else {
        return Err(changed());
    };
    let (None, [layer]) = (chain.marker, &chain.layers[..]) else {
        return Err(MdsError::Refused(format!("{file} is erasure-coded: open it through a mount")));
    };
    let volume = pointer.pack;
    let epoch = layer.epoch;
    let LayerReply::Map(Some(mut entries)) = ask(LayerRequest::Map { data: volume, epoch, index: 0, limit: 1 }).await?
    else {
        return Err(changed());
    };
    let start = u64::from(pointer.offset) + RECORD_HEADER_SIZE;
    let blocks = (start / BLOCK_SIZE_U64) as u32..pointer.end().div_ceil(BLOCK_SIZE_U64) as u32;
    let entry = Rc::new(entries.pop().ok_or_else(changed)?);
    let (done, reply) = oneshot::channel();
    client.read_frozen(
        FrozenRead { volume, epoch, entry, blocks, extents: false },
        Box::new(|reply| drop(done.send(reply))),
    );
    match reply.await {
        Ok(FrozenReply::Data(data)) => Some(data.slice(start as usize % BLOCK_SIZE, pointer.len as usize))
            .filter(|content| crc32c(content) == pointer.checksum)
            .ok_or_else(changed),
        Ok(FrozenReply::Damaged(detail)) => Err(MdsError::Refused(format!("{file} is damaged: {detail}"))),
        _ => Err(changed()),
    }
}
