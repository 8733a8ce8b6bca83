//! The passes of a limited host. Design: `docs/design/projects.md`.
//!
//! A request stays in the queue of its server until its pass is at hand, and so do the later ones of its volume. No
//! timeout runs meanwhile. If the metadata servers give no pass, the request goes out without one, and the chunk server
//! refuses it as it does that of a fenced holder.

use super::{Sent, Server, Servers};
use crate::io::Io;
use cairn_types::VolumeId;
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::frame::FRAME_HEADER_SIZE;
use cairn_wire::mds::ask::{Request as _, projects};
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::{HeardLog, MdsError, MdsReply, MdsRequest};
use cairn_wire::pass::{CLAIMS_MAX, Claim, LINK_PASSES_MAX, PASS_ID, Pass, PassNotice, Signature};
use cairn_wire::{Frame, FrameKind, LinkId};
use std::collections::{BTreeMap, BTreeSet};

const PASSES_MAX: usize = 4 * LINK_PASSES_MAX;

#[derive(Default)]
pub(super) struct Passes {
    /// A chunk server has said that this host is limited.
    is_required: bool,
    held: BTreeMap<Claim, Pass>,
    wanted: BTreeSet<Claim>,
    /// The claims of the call that is under way.
    asked: Vec<Claim>,
    /// Set only while an answer is processed, because a grant may come back.
    refused: Vec<Claim>,
}

#[derive(Default)]
pub(super) struct ServerPasses {
    /// What the present link has carried passes for.
    presented: BTreeSet<Claim>,
    /// The receipt for the longest log that was heard, and that for the next reply.
    receipt: Signature,
    next_receipt: Signature,
}

impl Server {
    #[inline]
    pub(super) fn hear_log(&mut self, durable: u64) {
        if durable > self.heard_lsn {
            self.heard_lsn = durable;
            self.passes.receipt = self.passes.next_receipt;
        }
    }
}

impl Passes {
    pub(super) fn is_required(&self) -> bool {
        self.is_required
    }

    /// Takes the first request of a server that may be sent, and sends its pass if the link has not carried that.
    #[inline]
    pub(super) fn next(&mut self, io: &mut Io<'_>, server: &mut Server, link: LinkId) -> Option<Sent> {
        if !self.is_required {
            return server.waiting.pop_front();
        }
        let mut blocked: BTreeSet<VolumeId> = BTreeSet::new();
        for position in 0..server.waiting.len() {
            let Some(claim) = server.waiting[position].packet.claim else { return server.waiting.remove(position) };
            let is_presented = server.passes.presented.contains(&claim);
            if !is_presented && !self.held.contains_key(&claim) && !self.refused.contains(&claim) {
                self.wanted.insert(claim);
                blocked.insert(claim.volume());
            } else if !blocked.contains(&claim.volume()) {
                if !is_presented && let Some(pass) = self.held.get(&claim) {
                    present(io, server, link, *pass);
                }
                return server.waiting.remove(position);
            }
        }
        None
    }

    fn keep(&mut self, passes: Vec<Pass>) {
        if self.held.len() >= PASSES_MAX {
            self.held.retain(|claim, _| !matches!(claim, Claim::Create { .. } | Claim::Raise { .. }));
            if self.held.len() >= PASSES_MAX / 2 {
                self.held.clear();
            }
        }
        self.held.extend(passes.into_iter().map(|pass| (pass.claim.as_asked(), pass)));
    }
}

fn present(io: &mut Io<'_>, server: &mut Server, link: LinkId, pass: Pass) {
    // The server forgets at the same count.
    if server.passes.presented.len() == LINK_PASSES_MAX {
        server.passes.presented.clear();
    }
    server.passes.presented.insert(pass.claim.as_asked());
    let prefix = cairn_wire::encode(&CsRequest::Present(pass));
    server.sent_bytes += (FRAME_HEADER_SIZE + prefix.len()) as u64;
    io.out.send(link, FrameKind::CsCall, PASS_ID, prefix);
}

impl Servers {
    /// The call for the passes that requests wait for. [`Servers::on_passes`] has to follow.
    #[inline]
    pub(crate) fn ask_for_passes(&mut self) -> Option<MdsRequest> {
        let Passes { wanted, asked, .. } = &mut self.passes;
        if wanted.is_empty() || !asked.is_empty() {
            return None;
        }
        asked.extend(wanted.iter().take(CLAIMS_MAX));
        Some(MdsRequest::Project(ProjectRequest::Passes { claims: asked.clone() }))
    }

    pub(crate) fn on_passes(&mut self, io: &mut Io<'_>, answer: Result<MdsReply, MdsError>) {
        match answer.and_then(projects::Passes::read) {
            Ok(passes) => self.passes.keep(passes),
            Err(error) => io.out.log.push(format!("the metadata servers gave no passes: {error}")),
        }
        self.passes.wanted.clear();
        self.passes.refused = std::mem::take(&mut self.passes.asked);
        for number in 0..self.servers.len() as u32 {
            self.fill(io, number);
        }
        self.passes.refused.clear();
    }

    pub(super) fn on_pass_notice(&mut self, io: &mut Io<'_>, number: u32, frame: &Frame) {
        let notice = cairn_wire::decode::<Result<CsReply, CsError>>("chunk server reply", &frame.prefix);
        let Ok(Ok(CsReply::Pass(notice))) = notice else { return self.cut(io, number, "it sent a malformed notice") };
        match notice {
            PassNotice::Required => {
                self.passes.is_required = true;
                self.at(number).passes.presented.clear();
            }
            PassNotice::Receipt(signature) => self.at(number).passes.next_receipt = signature,
            PassNotice::Outdated => {
                if !cairn_stdx::planted!("client_keeps_ended_passes") {
                    self.passes.held.clear();
                }
                self.cut(io, number, "the passes of this host have ended");
            }
        }
    }

    /// The call that reports these lengths of logs, which must be the latest that were heard.
    pub(crate) fn report_of(&self, logs: Vec<HeardLog>) -> MdsRequest {
        if !self.passes.is_required {
            return MdsRequest::CsHeard { logs };
        }
        let with_receipt = |log: HeardLog| (log, self.servers[self.numbers[&log.cs] as usize].passes.receipt);
        MdsRequest::Project(ProjectRequest::Heard { logs: logs.into_iter().map(with_receipt).collect() })
    }
}
