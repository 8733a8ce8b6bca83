//! How an owner hands control back to the volume.
//!
//! An owner borrows only some of the volume's state, so it cannot start a sequence that spans all of it. It returns the
//! sequence as a [`Next`] instead, and the volume runs that at once. Nothing is queued.

use super::Volume;
use super::map::RETRY_LATER;
use super::state::chunk::Entry;
use crate::io::Ctx;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockResult};
use cairn_wire::data::DataStatus;
use std::rc::Rc;

/// [`Next::run`] names the arguments of each variant.
#[must_use]
pub(crate) enum Next {
    /// Nothing follows until an answer arrives or a timer fires.
    Wait,
    Drive(u64),
    StartOp(u64),
    FinishOp(u64, BlockResult),
    StartPart(u64),
    FinishPart(u64, Result<Option<Buf>, BlockError>),
    FinishAndRepair(u64, Option<Buf>, u16),
    SplitRead(u64),
    SourceLost(u64, Vec<(u16, DataStatus)>),
    CheckWrite(u64),
    EndRefused(u64),
    FailWrite(u64, BlockError),
    LoseWrite(u64),
    RollBack(u64),
    RefusedAtOpening(u64),
    ClusterFull(u64),
    ChunkLost(u64, Rc<Entry>),
    CheckFlush(u64),
    FlushInBackground,
    FailServer(u16),
    CheckProbe,
    CheckFenced,
    ReconcileStep(bool),
    TakenOver,
    ForgetChunk(u64),
    RaiseChunks(Vec<u64>),
    ReadDiskFailed {
        part: u64,
        slot: u16,
    },
    WriteDiskFailed {
        part: u64,
        slot: u16,
    },
    OpenReconciled,
}

impl Next {
    pub(super) fn run(self, volume: &mut Volume, ctx: &mut Ctx<'_>) {
        match self {
            Self::Wait => {}
            Self::Drive(index) => volume.drive(ctx, index),
            Self::StartOp(op) => volume.start_op(ctx, op),
            Self::FinishOp(op, result) => volume.finish_op(ctx, op, result),
            Self::StartPart(part) => volume.start_part(ctx, part),
            Self::FinishPart(part, result) => volume.finish_part(ctx, part, result),
            Self::FinishAndRepair(part, data, good) => volume.repair(ctx, part, data, good),
            Self::SplitRead(part) => volume.split_read(ctx, part),
            Self::SourceLost(part, bad) => volume.source_lost(ctx, part, &bad),
            Self::CheckWrite(part) => volume.check_write(ctx, part),
            Self::EndRefused(part) => volume.end_refused(ctx, part),
            Self::FailWrite(part, error) => volume.end_write(ctx, part, error),
            Self::LoseWrite(part) => volume.lose_write(ctx, part),
            Self::RollBack(part) => volume.roll_back(ctx, part),
            Self::RefusedAtOpening(part) => volume.on_refused_at_opening(ctx, part),
            Self::ClusterFull(index) => volume.on_cluster_full(ctx, index),
            Self::ChunkLost(index, entry) => volume.end_lost(ctx, index, &entry),
            Self::CheckFlush(op) => volume.check_flush(ctx, op),
            Self::FlushInBackground => volume.flush_in_background(ctx),
            Self::FailServer(slot) => volume.fail_server(ctx, slot),
            Self::CheckProbe => volume.report_failed_servers(ctx),
            Self::CheckFenced => volume.check_fenced(ctx),
            Self::ReconcileStep(ok) => volume.on_reconcile_step(ctx, ok),
            Self::TakenOver => volume.taken_over(ctx),
            Self::ForgetChunk(index) => volume.forget_chunks(ctx, index, index + 1, true),
            Self::RaiseChunks(indexes) => {
                for index in indexes {
                    let chunk = volume.chunks.chunk(index);
                    chunk.raise = true;
                    chunk.ready = false;
                    volume.drive(ctx, index);
                }
            }
            Self::ReadDiskFailed { part, slot } => {
                volume.fail_server(ctx, slot);
                volume.start_part(ctx, part);
            }
            Self::WriteDiskFailed { part, slot } => {
                volume.fail_server(ctx, slot);
                volume.parts.retry_soon(ctx, &volume.lease, part, RETRY_LATER);
            }
            Self::OpenReconciled => {
                volume.finish_open(ctx);
                let Volume { settlement, lease, handles, servers, tracker, .. } = volume;
                settlement.send_settled(ctx, lease, handles, servers, tracker);
            }
        }
    }
}
