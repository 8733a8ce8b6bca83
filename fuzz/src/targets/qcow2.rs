//! A disk image. The corpus has small images that `qemu-img` made, because Cairn writes only clusters of 64 KiB.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_image::qcow2::{Layout, Reader, Source};
use cairn_image::{HEAD_SIZE, ImageError, detect};
use futures::FutureExt;

pub const TARGET: Target = Target {
    name: "qcow2",
    covers: "the input of `volume import`: the detection of its format, and the header, tables and clusters of qcow2",
    entry: "cairn_image::detect, cairn_image::qcow2::Reader",
    shape: Shape::Bytes,
    bound: Bound { base: 2304 << 10, factor: 4, why: "one cluster of up to 2 MiB is allocated after the header" },
    run,
    seal: unsealed,
    seeds,
};

struct Memory<'a>(&'a [u8]);

impl Source for Memory<'_> {
    type Error = ImageError;

    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, ImageError> {
        Ok(self.0[offset as usize..][..len].to_vec())
    }
}

fn run(bytes: &[u8]) {
    drop(detect(&bytes[..bytes.len().min(HEAD_SIZE)], None));
    drop(cairn_image::check_whole(bytes, bytes.len() as u64));
    let read = async {
        drop(cairn_image::qcow2::check_nothing_follows(&Memory(bytes)).await);
        let mut reader = Reader::open(Memory(bytes)).await?;
        let size = reader.disk_size();
        let mut end = 0;
        while let Some((offset, cluster)) = reader.next().await? {
            assert!(offset >= end && offset + cluster.len() as u64 <= size, "clusters ascend within the disk");
            end = offset + cluster.len() as u64;
        }
        Ok::<(), ImageError>(())
    };
    drop(measured(bytes.len(), || read.now_or_never().expect("memory is always ready")));
}

fn seeds() -> Seeds {
    vec![seed("header", Layout::new(1 << 30, 2).header())]
}
