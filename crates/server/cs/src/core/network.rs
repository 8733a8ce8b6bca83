//! Answers the probes and pings of other processes.

use super::CsCore;
use cairn_wire::cs::{CsError, CsReply, CsRequest};
use cairn_wire::{Effects, Frame, FrameKind, LinkId};

impl CsCore {
    /// The answer waits neither for the store nor for the metadata servers, since it speaks only for the path.
    pub(super) fn echo(&mut self, link: LinkId, frame: &Frame, out: &mut Effects) {
        let Ok(CsRequest::Echo { padding }) = cairn_wire::decode("echo", &frame.prefix) else {
            return self.close(link, "a frame with the id of an echo is something else", out);
        };
        let reply = Ok::<_, CsError>(CsReply::Echo { padding });
        out.send(link, FrameKind::CsReply, frame.id, cairn_wire::encode(&reply));
    }
}
