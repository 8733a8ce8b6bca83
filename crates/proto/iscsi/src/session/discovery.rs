//! Text requests, and above all `SendTargets` (RFC 7143, sections 11.10 and 11.11, appendix C).

use super::ProtocolError;
use super::sender::Sender;
use crate::limits::TEXT_SIZE_MAX;
use crate::pdu::{CONTINUE, FINAL, Header, NO_TAG, field, opcode};
use crate::text::{self, Pairs};
use std::net::SocketAddr;

/// Marks a request that continues an exchange. There is one exchange at a time.
const EXCHANGE_TAG: u32 = 1;

/// A target as discovery reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertised {
    pub name: String,
    /// Its addresses, each with its portal group tag.
    pub portals: Vec<(SocketAddr, u16)>,
}

/// Supplies the answer to `SendTargets`.
pub trait Directory {
    /// The targets that this session's initiator may see.
    fn targets(&self) -> Vec<Advertised>;
}

/// Text that is too long for one PDU.
#[derive(Default)]
pub(super) struct Exchange {
    request: Vec<u8>,
    unsent: Vec<u8>,
}

impl Exchange {
    /// `target` is that of the session.
    pub fn answer(
        &mut self,
        header: &Header,
        data: &[u8],
        target: Option<&str>,
        directory: &dyn Directory,
        sender: &mut Sender,
    ) -> Result<(), ProtocolError> {
        if header.get(field::TRANSFER_TAG) == NO_TAG {
            *self = Self::default();
        }
        self.request.extend_from_slice(data);
        if self.request.len() > TEXT_SIZE_MAX {
            return Err(ProtocolError::Violation("a text request is too long"));
        }
        if !header.has(CONTINUE) && self.unsent.is_empty() {
            let request = std::mem::take(&mut self.request);
            let pairs = Pairs::parse(&request).ok_or(ProtocolError::Violation("a text request is malformed"))?;
            for (key, value) in pairs.0 {
                match key {
                    "SendTargets" => self.send_targets(value, target, directory),
                    "MaxRecvDataSegmentLength" => sender.parameters.negotiate(key, value, &mut self.unsent),
                    "InitiatorAlias" => {}
                    _ => text::put(&mut self.unsent, key, "NotUnderstood"),
                }
            }
        }
        let size = self.unsent.len().min(sender.parameters.send_segment as usize);
        let rest = self.unsent.split_off(size);
        let (flags, transfer_tag) = match (rest.is_empty(), header.has(FINAL) && !header.has(CONTINUE)) {
            (true, true) => (FINAL, NO_TAG),
            (true, false) => (0, EXCHANGE_TAG),
            (false, _) => (CONTINUE, EXCHANGE_TAG),
        };
        let response = Header::new(opcode::TEXT_RESPONSE, flags, header.tag()).with(field::TRANSFER_TAG, transfer_tag);
        sender.respond(response.with_bytes(8, &header.lun()), &std::mem::replace(&mut self.unsent, rest));
        Ok(())
    }

    fn send_targets(&mut self, query: &str, own: Option<&str>, directory: &dyn Directory) {
        let is_wanted = |name: &str| match own {
            Some(own) => name == own && (matches!(query, "" | "All") || query.eq_ignore_ascii_case(own)),
            None => query == "All" || query.eq_ignore_ascii_case(name),
        };
        for target in directory.targets().iter().filter(|target| is_wanted(&target.name)) {
            text::put(&mut self.unsent, "TargetName", &target.name);
            for (address, group) in &target.portals {
                text::put(&mut self.unsent, "TargetAddress", format_args!("{address},{group}"));
            }
        }
    }
}
