//! Turns the runs of a disk, in ascending order, into the pieces of a qcow2 file.

use super::{PIECE_SIZE, Result};
use crate::Error;
use cairn_image::qcow2::{CLUSTER_SIZE, DISK_SIZE_MAX, Layout, Writer};

pub(super) struct Qcow2Encoder {
    disk_size: u64,
    writer: Writer,
    body: Vec<u8>,
    /// The offset of `body` in the file.
    position: u64,
}

impl Qcow2Encoder {
    pub fn check_size(disk_size: u64) -> Result<()> {
        let too_large = || Error::Refused("a qcow2 image holds at most 1 PiB".to_owned());
        if disk_size > DISK_SIZE_MAX { Err(too_large().into()) } else { Ok(()) }
    }

    pub fn new(disk_size: u64) -> Self {
        Self { disk_size, writer: Writer::default(), body: Vec::new(), position: CLUSTER_SIZE }
    }

    /// Returns a piece with its offset in the file, once there is enough for one.
    pub fn push(&mut self, offset: u64, bytes: &[u8]) -> Option<(u64, Vec<u8>)> {
        self.writer.write(offset, bytes, &mut self.body);
        (self.body.len() >= PIECE_SIZE).then(|| {
            let start = self.position;
            self.position += self.body.len() as u64;
            (start, std::mem::take(&mut self.body))
        })
    }

    /// Passes the rest of the file, except the header, to `put`. Without a layout, the trailer follows the body
    /// directly.
    pub async fn finish(
        self,
        layout: Option<&Layout>,
        put: &mut impl AsyncFnMut(u64, Vec<u8>) -> Result<()>,
    ) -> Result<Layout> {
        let Self { disk_size, mut writer, mut body, position } = self;
        let body_count = writer.end_body(&mut body);
        put(position, body).await?;
        let layout = layout.cloned().unwrap_or_else(|| Layout::new(disk_size, body_count));
        for (offset, piece) in (layout.trailer_offset()..).step_by(CLUSTER_SIZE as usize).zip(writer.trailer(&layout)) {
            put(offset, piece).await?;
        }
        Ok(layout)
    }
}
