//! Decompresses one cluster.

use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::{DecompressorOxide, decompress, inflate_flags};

/// How the compressed clusters of an image are encoded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Compression {
    /// RFC 1951 without a wrapper, which QEMU calls zlib.
    Deflate,
    Zstd,
}

/// The state of a decoder. It writes straight into the cluster, so a stream cannot make it allocate a window.
pub(super) enum Decompressor {
    Deflate(Box<DecompressorOxide>),
    Zstd(zstd::bulk::Decompressor<'static>),
}

impl Decompressor {
    pub(super) fn new(compression: Compression) -> Self {
        match compression {
            Compression::Deflate => Self::Deflate(Box::default()),
            Compression::Zstd => Self::Zstd(zstd::bulk::Decompressor::default()),
        }
    }

    /// Fills `cluster` from the start of `input`, and returns the number of bytes that this took. Returns `None` if the
    /// input is invalid or too short.
    pub(super) fn fill(&mut self, input: &[u8], cluster: &mut [u8]) -> Option<usize> {
        match self {
            Self::Deflate(state) => {
                state.init();
                let flags = inflate_flags::TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
                let (status, taken, filled) = decompress(state, input, cluster, 0, flags);
                let is_valid = matches!(status, TINFLStatus::Done | TINFLStatus::HasMoreOutput);
                (is_valid && filled == cluster.len()).then_some(taken)
            }
            Self::Zstd(state) => {
                let mut taken = 0;
                let mut filled = 0;
                while filled < cluster.len() {
                    let rest = input.get(taken..).filter(|rest| !rest.is_empty())?;
                    let frame = rest.get(..zstd::zstd_safe::find_frame_compressed_size(rest).ok()?)?;
                    filled += state.decompress_to_buffer(frame, &mut cluster[filled..]).ok()?;
                    taken += frame.len();
                }
                Some(taken)
            }
        }
    }
}
