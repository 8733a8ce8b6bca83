//! Negotiation of the operational parameters (RFC 7143, section 13).

use crate::limits::{FIRST_BURST_MAX, TRANSFER_MAX};
use crate::pdu::Digests;
use crate::text;

/// What both sides have agreed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parameters {
    /// The negotiated `HeaderDigest` and `DataDigest`.
    pub digests: Digests,
    /// `InitialR2T`: the initiator sends no Data-Out PDU before it is asked.
    pub initial_r2t: bool,
    /// `ImmediateData`: a command PDU may carry data.
    pub immediate_data: bool,
    /// The negotiated `FirstBurstLength`, in bytes.
    pub first_burst: u32,
    /// The negotiated `MaxBurstLength`, in bytes.
    pub max_burst: u32,
    /// The initiator's `MaxRecvDataSegmentLength`, in bytes.
    pub send_segment: u32,
}

impl Default for Parameters {
    /// The defaults of the standard.
    fn default() -> Self {
        Self {
            digests: Digests::default(),
            initial_r2t: true,
            immediate_data: true,
            first_burst: 64 << 10,
            max_burst: 256 << 10,
            send_segment: 8192,
        }
    }
}

impl Parameters {
    /// Takes one offer of the initiator and appends the answer, if it needs one.
    pub(crate) fn negotiate(&mut self, key: &str, value: &str, reply: &mut Vec<u8>) {
        let fixed = |answer: &str| Some(answer.to_owned());
        let answer = match key {
            _ if matches!(value, "NotUnderstood" | "Irrelevant" | "Reject") => return,
            "MaxRecvDataSegmentLength" => match length(value) {
                Some(size) => return self.send_segment = size,
                None => None,
            },
            "HeaderDigest" => digest(value, &mut self.digests.header),
            "DataDigest" => digest(value, &mut self.digests.data),
            "InitialR2T" => flag(value, &mut self.initial_r2t),
            "ImmediateData" => flag(value, &mut self.immediate_data),
            "FirstBurstLength" => at_most(value, FIRST_BURST_MAX, &mut self.first_burst),
            "MaxBurstLength" => at_most(value, TRANSFER_MAX, &mut self.max_burst),
            "DefaultTime2Wait" => text::number(value).filter(|seconds| *seconds <= 3600).map(|it| it.to_string()),
            "MaxConnections" | "MaxOutstandingR2T" => fixed("1"),
            "iSCSIProtocolLevel" => text::number(value).map(|level| level.min(1).to_string()),
            "DefaultTime2Retain" | "ErrorRecoveryLevel" => fixed("0"),
            "DataPDUInOrder" | "DataSequenceInOrder" => fixed("Yes"),
            "IFMarker" | "OFMarker" | "RDMAExtensions" => fixed("No"),
            "IFMarkInt" | "OFMarkInt" | "SendTargets" => None,
            "TaskReporting" => text::offers(value, "RFC3720").then(|| "RFC3720".to_owned()),
            _ => fixed("NotUnderstood"),
        };
        text::put(reply, key, answer.as_deref().unwrap_or("Reject"));
    }
}

fn length(value: &str) -> Option<u32> {
    text::number(value).filter(|size| (512..1 << 24).contains(size))
}

fn at_most(value: &str, limit: u32, agreed: &mut u32) -> Option<String> {
    *agreed = length(value)?.min(limit);
    Some(agreed.to_string())
}

fn flag(value: &str, agreed: &mut bool) -> Option<String> {
    *agreed = match value {
        "Yes" => true,
        "No" => false,
        _ => return None,
    };
    Some(value.to_owned())
}

/// The initiator's first choice that the target supports.
fn digest(list: &str, agreed: &mut bool) -> Option<String> {
    let choice = list.split(',').find(|choice| matches!(*choice, "None" | "CRC32C"))?;
    *agreed = choice == "CRC32C";
    Some(choice.to_owned())
}
