//! A snapshot stream, and the header block of a layer.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, samples, seed};
use cairn_env::Buf;
use cairn_layers::stream::format::{Begin, PAYLOAD_MAX, Reader, Record, Writer};
use cairn_stdx::checksum::crc64;
use cairn_types::{GlobalId, LayerId, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::SnapshotLabel;
use futures::FutureExt;

pub const TARGET: Target = Target {
    name: "snapshot_stream",
    covers: "the input of `snapshot receive` and the header block of a layer, with their checksums corrected",
    entry: "cairn_layers::stream::format::Reader, cairn_wire::layer_header::LayerHeader::decode",
    shape: Shape::Bytes,
    bound: Bound { base: 2 * PAYLOAD_MAX, factor: 4, why: "the buffer of one record is allocated before it is read" },
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

fn run(bytes: &[u8]) {
    drop(measured(bytes.len(), || LayerHeader::decode(bytes)));
    let read = async {
        let (mut reader, begin) = Reader::begin(bytes).await?;
        let mut end = 0;
        while let Some(record) = reader.next().await? {
            let (offset, len) = match record {
                Record::Data(offset, data) => (offset, data.len() as u64),
                Record::Zero(offset, len) => (offset, len),
            };
            assert!(offset >= end && offset + len <= begin.size, "records ascend within the snapshot");
            end = offset + len;
        }
        Ok::<(), cairn_layers::Error>(())
    };
    drop(measured(bytes.len(), || read.now_or_never().expect("memory is always ready")));
}

fn seal(bytes: &mut [u8]) {
    if bytes.starts_with(b"CAIRNLY") {
        let length = bytes.get(16..18).map_or(0, |word| usize::from(u16::from_le_bytes([word[0], word[1]])));
        if let Some(checksum) = bytes.get(18..18 + length).map(crc64) {
            bytes[8..16].copy_from_slice(&checksum.to_le_bytes());
        }
        return;
    }
    let mut at = 12;
    let mut checksum = 0u64;
    while let Some(header) = bytes.get(at..at + 24) {
        let size = u32::from_le_bytes(header[4..8].try_into().expect("four bytes")) as usize;
        let Some(payload) = bytes.get(at + 32..at + 32 + size) else { return };
        checksum = crc64(&[&checksum.to_le_bytes()[..], header, &crc64(payload).to_le_bytes()].concat());
        bytes[at + 24..at + 32].copy_from_slice(&checksum.to_le_bytes());
        at += 32 + size;
    }
}

fn seeds() -> Seeds {
    let label =
        |id| SnapshotLabel { name: format!("s{id}"), id: GlobalId { cluster: samples::CLUSTER, id }, created_ns: 77 };
    let mut stream = Vec::new();
    let write = async {
        let begin = Begin { snapshot: label(9), base: Some(label(8)), size: 1 << 20, data_size: 4096 };
        let mut writer = Writer::begin(&mut stream, &begin).await?;
        writer.record(&Record::Zero(4096, 8192)).await?;
        writer.record(&Record::Data(65_536, Buf::copy_from(&[7; 4096]))).await?;
        writer.end().await
    };
    write.now_or_never().expect("memory is always ready").expect("memory takes all");
    let header = LayerHeader {
        layer: LayerId(9),
        volume: VolumeId(5),
        parent: Some(LayerId(8)),
        marker: [3; 32],
        size: 1 << 20,
        span: 1 << 21,
        is_head: false,
        snapshot: Some(label(9)),
        merged_from: None,
    };
    vec![seed("stream", stream), seed("header", header.encode()[..256].to_vec())]
}
