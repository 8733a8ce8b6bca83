//! Compression of sealed layers. Design: `docs/design/compression.md`.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The name of the attribute, and its key among the [`Qos`](super::qos::Qos) settings.
pub const COMPRESSION: &str = "compression";
/// A smaller file is compressed only as part of a pack. No size lies between the two ways.
pub const COMPRESSED_FILE_SIZE_MIN: u64 = super::small_files::PACKED_SIZE_MAX + 1;

/// How data is compressed when it is sealed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Compression {
    /// It is stored as it was written.
    #[default]
    None,
    /// Zstandard, in units of 32 KiB.
    Zstd,
}

impl Compression {
    /// [`Self::Zstd`] or [`Self::None`].
    pub fn when(is_on: bool) -> Self {
        if is_on { Self::Zstd } else { Self::None }
    }

    /// False for [`Self::None`].
    pub fn is_on(self) -> bool {
        self != Self::None
    }

    /// As users type it.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Zstd => "zstd",
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Compression {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = [Self::None, Self::Zstd].into_iter().find(|it| text.trim().eq_ignore_ascii_case(it.name()));
        found.ok_or_else(|| format!("`{text:.64}` is no compression; choose zstd or none"))
    }
}

/// The data in compressed layers, without replicas and parity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompressedBytes {
    /// As it was written.
    pub before: u64,
    /// As it is stored.
    pub after: u64,
}

impl CompressedBytes {
    /// What `bytes` of such data take on average.
    pub fn shrink(self, bytes: u64) -> u64 {
        let shrunk = (u128::from(bytes) * u128::from(self.after)).checked_div(self.before.into());
        shrunk.map_or(bytes, |shrunk| shrunk as u64)
    }
}
