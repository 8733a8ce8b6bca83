//! The source's side of a move that has switched before its last difference was copied.

use super::Bridge;
use super::inbound::not_shared;
use crate::moves::{self, Loan, loan_key};
use crate::net::link::Link;
use crate::net::message::{Failure, Fetch, Reply, Request};
use crate::peers::Peer;
use crate::tracked::Tracked;
use cairn_admin::locks::Mark;
use cairn_admin::{Error, Result};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockError, BlockOp, BlockReply};
use cairn_env_real::runtime::sleep;
use cairn_export::Volume;
use cairn_layers::admin::Diff;
use cairn_service::Batch;
use cairn_types::{BLOCK_SIZE_U64, LayerId, VolumeId};
use cairn_wire::mds::layers::{ChainOf, SnapshotInfo};
use cairn_wire::mds::safeguards::protection_key;
use futures::TryStreamExt;
use std::time::Duration;

const FETCHES_IN_FLIGHT_MAX: usize = 64;
const FETCH_LIMITS: (usize, usize) = (256, 0);
const READ_SIZE_MAX: u64 = 1 << 20;
const EXTENTS_SPAN_MAX: u64 = 2 << 30;
/// With more, an answer would not fit a frame. The rest of its range then counts as data.
const EXTENTS_MAX: usize = 1 << 18;
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Adds the loan of a snapshot to the commit of a switch.
pub(super) fn lend(batch: Batch, snapshot: &SnapshotInfo) -> Batch {
    let batch = batch.put(protection_key(snapshot.volume, snapshot.layer), &Mark {});
    batch.put(loan_key(snapshot.volume), &Loan { layer: snapshot.layer.0 })
}

impl Bridge {
    pub(super) async fn lent_layer(&self, volume: VolumeId) -> Result<Option<LayerId>> {
        Ok(self.site.store.get::<Loan>(&loan_key(volume)).await?.map(|loan| LayerId(loan.value.layer)))
    }

    pub(super) async fn end_loan(&self, volume: VolumeId) -> Result<()> {
        if let Some(layer) = self.lent_layer(volume).await? {
            self.site.store.commit(Batch::new().delete(protection_key(volume, layer)).delete(loan_key(volume))).await?;
        }
        Ok(())
    }

    /// Waits until the peer has all that it has borrowed.
    pub(super) async fn await_return(&self, peer: &Peer, tracked: &Tracked) -> Result<()> {
        if self.lent_layer(tracked.id()).await?.is_none() || cairn_stdx::planted!("move_frees_what_has_not_arrived") {
            return Ok(());
        }
        let mut link = self.site.connect(peer).await?;
        let question = Request::HasArrived { global_id: tracked.global_id.clone() };
        while !matches!(link.call(&question).await?, Reply::Done) {
            sleep(ASK_EVERY).await;
        }
        Ok(())
    }

    /// Answers [`Request::Borrow`], until the link ends.
    pub(super) async fn serve_loan(&self, peer: &Peer, link: &mut Link, global_id: &str, base: &str) -> Result<()> {
        let site = &self.site;
        let volume = site.find(global_id).await?.ok_or_else(not_shared)?.id();
        moves::get(&site.store, volume)
            .await?
            .filter(|it| it.fingerprint == peer.fingerprint)
            .ok_or_else(not_shared)?;
        let layer = self.lent_layer(volume).await?.ok_or_else(not_shared)?;
        let base = site.snapshots(volume).await?.into_iter().find(|it| it.label.id.to_string() == base);
        let snapshot = site.cluster.open_stored(ChainOf::Layer(layer), true).await?;
        link.writer.send(&Reply::Offset(snapshot.size())).await?;
        let Link { reader, writer, .. } = link;
        let fetches = futures::stream::try_unfold(reader, async |reader| {
            Ok::<_, Error>(Some((reader.read::<Fetch>(FETCH_LIMITS).await?.0, reader)))
        });
        let base = base.map(|base| base.layer);
        let answer = async |fetch| Ok(self.answer_fetch(&snapshot, base, layer, fetch).await.unwrap_or_else(failure));
        let mut answers = Box::pin(fetches.map_ok(answer).try_buffered(FETCHES_IN_FLIGHT_MAX));
        let serve = async {
            while let Some((reply, payload)) = answers.try_next().await? {
                writer.write(&reply, &payload).await?;
                writer.flush().await?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = self.revoked(&peer.fingerprint) => Err(not_shared()),
            outcome = serve => outcome,
        }
    }

    async fn answer_fetch(
        &self,
        snapshot: &Volume,
        base: Option<LayerId>,
        layer: LayerId,
        fetch: Fetch,
    ) -> Result<(Reply, Vec<Buf>), cairn_export::Error> {
        let (Fetch::Read(start, end) | Fetch::Extents(start, end)) = fetch;
        let size_max = if matches!(fetch, Fetch::Read(..)) { READ_SIZE_MAX } else { EXTENTS_SPAN_MAX };
        let len = end.saturating_sub(start);
        if !(1..=size_max).contains(&len) || !(start | end).is_multiple_of(BLOCK_SIZE_U64) {
            return Err(BlockError::OutOfRange { offset: start, len, size: snapshot.size() }.into());
        }
        if matches!(fetch, Fetch::Read(..)) {
            let BlockReply::Data(data) = snapshot.run(BlockOp::Read { offset: start, len: len as u32 }).await? else {
                unreachable!("a read is answered with data")
            };
            return Ok((Reply::Done, data.into_vec()));
        }
        // Without the base, which a user has deleted, all may differ.
        let Some(base) = base else { return Ok((Reply::Extents(vec![(start, len, true)]), Vec::new())) };
        let diff = Diff::new(&self.site.cluster, Some(ChainOf::Layer(base)), ChainOf::Layer(layer)).await?;
        let mut diff = diff.within(start..end);
        let mut extents = Vec::new();
        while let Some(found) = diff.next().await? {
            extents.extend(found.iter().map(|extent| (extent.offset, extent.len, extent.data)));
        }
        if let Some(&(rest, ..)) = extents.get(EXTENTS_MAX) {
            extents.truncate(EXTENTS_MAX);
            extents.push((rest, end - rest, true));
        }
        Ok((Reply::Extents(extents), Vec::new()))
    }
}

fn failure(error: cairn_export::Error) -> (Reply, Vec<Buf>) {
    let reply = match error {
        cairn_export::Error::Block(BlockError::Damaged { detail, .. }) => Reply::Damaged(detail),
        other => Reply::Failed(Failure::of(&other.into())),
    };
    (reply, Vec::new())
}
