//! Finds the records that recovered metadata do not know, and reports them.

use super::{PackReader, record};
use crate::{Cluster, Error};
use cairn_stdx::checksum::crc32c;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::ask::small_files;
use cairn_wire::mds::small_files::{BATCH_MAX, PACK_BIT, Pointer, RECORD_HEADER_SIZE, SmallFileRequest};

/// Bytes that are read at once, unless the first record has more.
const READ_SIZE: u64 = 256 << 10;

/// Indexes every pack that a recovery has left unindexed. Several clients may do that at once.
///
/// # Errors
/// The last one that a pack had. The other packs are indexed all the same.
pub async fn index_packs(cluster: &Cluster) -> Result<(), Error> {
    let reader = PackReader::new(cluster);
    let mut after = VolumeId(0);
    let mut outcome = Ok(());
    while let Some((pack, from)) = cluster.ask(small_files::Unindexed { after }).await? {
        let step = async {
            let (records, is_last) = next_records(&reader, pack, from).await?;
            cluster.call(MdsRequest::SmallFile(SmallFileRequest::Index { pack, from, records, is_last })).await
        };
        if let Err(error) = step.await {
            outcome = Err(Error::Failed(format!("pack {} at offset {from}: {error}", pack.0 % PACK_BIT)));
            after = pack;
        }
    }
    outcome
}

/// Some records from `from` on, and whether they are the last. A torn record ends the pack: nothing pointed to it.
async fn next_records(
    reader: &PackReader,
    pack: VolumeId,
    from: u64,
) -> Result<(Vec<(InodeId, Pointer)>, bool), Error> {
    let mut bytes = reader.read_bytes(pack, from..from + READ_SIZE).await?;
    if let Some((_, first)) = record::decode_header(&bytes, pack, from as u32)
        && first.record_size() > READ_SIZE
    {
        bytes = reader.read_bytes(pack, from..first.end()).await?;
    }
    let mut records = Vec::new();
    let mut at = 0;
    // Sizes are multiples of 8, so the id of a key behind such a header is there too.
    while records.len() < BATCH_MAX && at + (RECORD_HEADER_SIZE as usize) < bytes.len() {
        let Some((file, pointer)) = record::decode_header(&bytes[at..], pack, (from + at as u64) as u32) else {
            return Ok((records, true));
        };
        let start = at + RECORD_HEADER_SIZE as usize;
        let Some(body) = bytes.get(start..start + pointer.body_size()) else { break };
        if crc32c(body) != pointer.checksum {
            return Ok((records, true));
        }
        records.push((file, pointer));
        at = (pointer.end() - from) as usize;
    }
    Ok((records, false))
}
