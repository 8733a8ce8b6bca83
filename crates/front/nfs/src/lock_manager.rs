//! Refuses the locks of version 3 (NLM version 4: RFC 1813, appendix II). Without an answer, a client would hang.

use crate::rpc::{Call, Failure, Outcome, pack};
use nfs3_types::xdr_codec::Opaque;

pub(crate) const PROGRAM: u32 = 100_021;
pub(crate) const VERSION: u32 = 4;

const NLMPROC4_NULL: u32 = 0;
const NLMPROC4_TEST: u32 = 1;
const NLMPROC4_LOCK: u32 = 2;
const NLMPROC4_CANCEL: u32 = 3;
const NLMPROC4_UNLOCK: u32 = 4;

const NLM4_GRANTED: u32 = 0;
const NLM4_DENIED_NOLOCKS: u32 = 2;

pub(crate) fn run(mut call: Call<'_>) -> Outcome {
    let status = match call.procedure {
        NLMPROC4_NULL => return Ok(Vec::new()),
        NLMPROC4_TEST | NLMPROC4_LOCK => NLM4_DENIED_NOLOCKS,
        NLMPROC4_CANCEL | NLMPROC4_UNLOCK => NLM4_GRANTED,
        _ => return Err(Failure::Procedure),
    };
    let cookie = Opaque::borrowed(call.arguments.opaque()?);
    Ok([pack(&cookie), pack(&status)].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_refused_and_its_release_succeeds() {
        let bytes = |words: &[u32]| words.iter().copied().flat_map(u32::to_be_bytes).collect::<Vec<u8>>();
        for (procedure, status) in [(NLMPROC4_LOCK, NLM4_DENIED_NOLOCKS), (NLMPROC4_UNLOCK, NLM4_GRANTED)] {
            let record = bytes(&[9, 0, 2, PROGRAM, VERSION, procedure, 0, 0, 0, 0, 4, 77]);
            assert_eq!(run(Call::read(&record).unwrap()), Ok(bytes(&[4, 77, status])));
        }
    }
}
