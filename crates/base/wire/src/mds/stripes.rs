//! Erasure coding: schemes, sealed layers and their stripe groups. Design: `docs/design/erasure-coding.md`.

use super::ChunkEntry;
use super::compression::{CompressedBytes, Compression};
use cairn_types::{Epoch, FailureDomain, LayerId, Redundancy, VolumeId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Most shards in a stripe group.
pub const SHARDS_MAX: u8 = 32;
/// Most parity shards: what is not encoded has one replica more than that.
pub const PARITY_MAX: u8 = cairn_types::redundancy::REPLICAS_MAX - 1;

/// An erasure coding scheme, `M+N`. It survives the loss of any N failure domains.
///
/// For a volume's frozen layers it also says whether they are compressed: see [`Encoding::of_layers`]. Users give and
/// see only schemes without that.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredEncoding", into = "StoredEncoding")]
pub struct Encoding {
    /// M, the number of data shards.
    pub data: u8,
    /// N, the number of parity shards.
    pub parity: u8,
    /// How the blocks are compressed before they are cut into stripes.
    pub compression: Compression,
    /// The volume has replicas, and is sealed as 1+N only to be compressed.
    pub stands_for_replicas: bool,
}

/// The structs that hold an encoding are frozen, so two high bits of `parity` carry the other fields.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Encoding")]
struct StoredEncoding {
    data: u8,
    parity: u8,
}

const COMPRESSED_BIT: u8 = 0x80;
const REPLICAS_BIT: u8 = 0x40;

impl From<StoredEncoding> for Encoding {
    fn from(StoredEncoding { data, parity }: StoredEncoding) -> Self {
        Self {
            data,
            parity: parity & !(COMPRESSED_BIT | REPLICAS_BIT),
            compression: Compression::when(parity & COMPRESSED_BIT != 0),
            stands_for_replicas: parity & REPLICAS_BIT != 0,
        }
    }
}

impl From<Encoding> for StoredEncoding {
    fn from(encoding: Encoding) -> Self {
        let [data, parity] = encoding.to_bytes();
        Self { data, parity }
    }
}

/// A scheme that does not exist.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// Not of the form `M+N`.
    #[error("`{0}` is not M+N, as in encoding=3+2; replicas=N turns erasure coding off")]
    Syntax(String),
    /// Too few or too many shards.
    #[error("an encoding M+N has M >= 1, N <= {PARITY_MAX} and M+N <= {SHARDS_MAX}")]
    Range,
}

impl Encoding {
    /// The scheme `data+parity`, unchecked.
    pub const fn new(data: u8, parity: u8) -> Self {
        Self { data, parity, compression: Compression::None, stands_for_replicas: false }
    }

    /// How the frozen layers of a volume with these attributes are sealed; none if they stay replicated.
    pub fn of_layers(scheme: Option<Self>, replicas: u8, compression: Compression) -> Option<Self> {
        let as_replicas = Self { stands_for_replicas: true, ..Self::new(1, replicas.saturating_sub(1)) };
        Some(Self { compression, ..scheme.or(compression.is_on().then_some(as_replicas))? })
    }

    /// The scheme and the compression from which [`Encoding::of_layers`] has made this.
    pub fn attributes(of_layers: Option<Self>) -> (Option<Self>, Compression) {
        let scheme = of_layers.filter(|it| !it.stands_for_replicas).map(|it| Self::new(it.data, it.parity));
        (scheme, of_layers.map_or(Compression::None, |it| it.compression))
    }

    /// Checks a scheme, which may have come over the wire.
    ///
    /// # Errors
    /// [`EncodingError::Range`].
    pub fn check(self) -> Result<Self, EncodingError> {
        let is_in_range = self.data >= 1 && self.parity <= PARITY_MAX && self.shards() <= SHARDS_MAX.into();
        if is_in_range && self == Self::new(self.data, self.parity) { Ok(self) } else { Err(EncodingError::Range) }
    }

    /// True when [`Encoding::of_layers`] can have made it from valid attributes.
    pub fn is_of_layers(self) -> bool {
        let (scheme, compression) = Self::attributes(Some(self));
        Self::new(self.data, self.parity).check().is_ok()
            && Self::of_layers(scheme, self.parity + 1, compression) == Some(self)
    }

    /// As it is stored.
    pub fn to_bytes(self) -> [u8; 2] {
        let compressed = if self.compression.is_on() { COMPRESSED_BIT } else { 0 };
        let replicas = if self.stands_for_replicas { REPLICAS_BIT } else { 0 };
        [self.data, self.parity | compressed | replicas]
    }

    /// The attributes that ask for it, for a message.
    pub fn describe(self) -> String {
        if self.stands_for_replicas {
            format!("compression with replicas={}", self.shards())
        } else {
            format!("encoding={self}")
        }
    }

    /// The number of data and parity shards together.
    pub fn shards(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// The replicas of the head and of the indexes: N+1.
    pub fn redundancy(self) -> Redundancy {
        let replicas = self.parity.min(PARITY_MAX) + 1;
        Redundancy::new(replicas, Redundancy::derived_minimum(replicas)).expect("within the range of replicas")
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Encoding {
    type Err = EncodingError;

    fn from_str(text: &str) -> Result<Self, EncodingError> {
        let syntax = || EncodingError::Syntax(text.to_owned());
        let number = |part: &str| match part.trim() {
            digits if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) => Err(syntax()),
            digits => digits.parse().map_err(|_| EncodingError::Range),
        };
        let (data, parity) = text.split_once('+').ok_or_else(syntax)?;
        Self::new(number(data)?, number(parity)?).check()
    }
}

/// How the shards of a sealed layer are coded and placed. A layer is sealed again when its volume wants another form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct SealedForm {
    pub encoding: Encoding,
    /// No two shards of a group share a domain of this level.
    pub domain: FailureDomain,
    pub tier: u8,
}

/// What makes a layer a sealed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct SealedInfo {
    pub form: SealedForm,
    /// The number of blocks that it stores, after compression.
    pub blocks: u64,
    /// The number of its stripe groups.
    pub groups: u64,
}

impl SealedInfo {
    /// The bytes of data, without parity.
    pub fn data_size(&self) -> u64 {
        self.blocks.saturating_mul(cairn_types::BLOCK_SIZE_U64)
    }

    /// Bytes of data and parity, without the padding of the last stripe.
    pub fn raw_size(&self) -> u64 {
        let encoding = self.form.encoding;
        self.data_size().saturating_mul(encoding.shards() as u64) / u64::from(encoding.data)
    }
}

/// Where one shard is. It is the only chunk of a hidden volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct ShardEntry {
    pub volume: VolumeId,
    /// The epoch of its only writer.
    pub epoch: Epoch,
    pub chunk: ChunkEntry,
    /// False when the metadata servers cannot reach its server.
    pub is_reachable: bool,
}

/// Adjacent frozen layers that can be stored as one, because only the top one is read by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct LayerRun {
    pub top: LayerId,
    /// The number of layers.
    pub count: u32,
    /// Its only child is the head of the volume, and it has no name.
    pub is_below_head: bool,
    /// All its layers have the form that the volume wants.
    pub is_in_form: bool,
}

/// What a sealing job needs to know about its volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealPlan {
    /// The form that the volume wants; absent for replicas.
    pub form: Option<SealedForm>,
    /// Why nothing can be sealed at present.
    pub obstacle: Option<String>,
    /// The frozen layers of the volume, newest first.
    pub runs: Vec<LayerRun>,
}

/// Sums over all sealed layers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct StripeCounts {
    pub groups: u64,
    /// Groups that can be read, but have a shard that is unreachable, damaged or in the domain of another.
    pub degraded: u64,
    /// Groups with fewer than M reachable shards.
    pub unreadable: u64,
    /// The bytes of data, without parity.
    pub data_size: u64,
    /// Bytes of data and parity.
    pub raw_size: u64,
}

/// Requests about erasure coding. `data` is the data volume of a sealed layer. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StripeRequest {
    /// The reply is [`StripeReply::Counts`].
    Counts,
    /// The reply is [`StripeReply::Group`].
    Group { data: VolumeId, group: u64 },
    /// Volumes with an encoding and ids above `after`; answered by [`StripeReply::Volumes`].
    Volumes { after: VolumeId },
    /// The reply is [`StripeReply::Plan`].
    Plan { volume: VolumeId },
    /// Queues the sealing job of a volume, unless it has one; answered by [`StripeReply::Job`].
    Seal { volume: VolumeId, effort: SealEffort },
    /// The owner of `job` starts to write one layer that replaces `sources`: adjacent frozen layers, newest first, each
    /// with its data volume and epoch. Answered by [`StripeReply::Draft`].
    DraftBegin { job: u64, sources: Vec<(LayerId, VolumeId, Epoch)> },
    /// Allocates the next stripe group of a draft; answered by [`StripeReply::Shards`].
    DraftGroup { data: VolumeId },
    /// All volumes of the draft were flushed and released; it replaces its sources.
    DraftCommit { data: VolumeId, blocks: u64 },
    /// The owner of a repair job asks for replacements of the bad shards of the first group from `group` on that can
    /// be repaired. Answered by [`StripeReply::Shards`], which is empty if none up to its group can.
    RepairBegin { job: u64, group: u64 },
    /// These replacements were flushed and released; they take the places of the bad shards.
    RepairCommit { job: u64, group: u64, shards: Vec<(u8, VolumeId)> },
    /// The owner of a sealing job has pruned stripes of this layer, which now stores so many `blocks`.
    Pruned { data: VolumeId, blocks: u64 },
    /// As `DraftCommit`, for a compressed draft whose blocks expand to `plain_blocks`.
    DraftCommitCompressed { data: VolumeId, blocks: u64, plain_blocks: u64 },
    /// Sums over the compressed layers of a volume, or of the cluster; answered by [`StripeReply::Compressed`].
    Compressed { volume: Option<VolumeId> },
}

/// How much a sealing job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SealEffort {
    /// It seals the frozen layers, and merges them where the bounds on space and depth require it.
    Frozen,
    /// It freezes the head first.
    Head,
    /// It also frees nearly all overwritten data, and fails if the shards cannot be placed.
    Full,
}

/// Replies to [`StripeRequest`]. New variants go at the end.
#[expect(missing_docs, reason = "each variant describes its fields")]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StripeReply {
    Counts(StripeCounts),
    /// The shards by position, each absent if it is lost. Nothing when the layer was replaced or dropped.
    Group(Option<Vec<Option<ShardEntry>>>),
    /// Some volumes, and where to continue.
    Volumes(Vec<VolumeId>, Option<VolumeId>),
    Plan(SealPlan),
    /// The id of a job.
    Job(u64),
    /// The data volume of a draft, and its form; absent for replicas.
    Draft(VolumeId, Option<SealedForm>),
    /// Empty shards of a group to be written, with their positions.
    Shards {
        group: u64,
        shards: Vec<(u8, VolumeId)>,
        sealed: SealedInfo,
        chunk_size: u64,
    },
    Compressed(CompressedBytes),
}

impl StripeRequest {
    /// True when the request changes nothing.
    pub fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Counts | Self::Group { .. } | Self::Volumes { .. } | Self::Plan { .. } | Self::Compressed { .. }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_is_stored_in_bits_that_no_scheme_has() {
        let wide = Encoding::new(3, 2);
        for (scheme, compression, bytes) in [
            (Some(wide), Compression::None, [3, 2]),
            (Some(wide), Compression::Zstd, [3, 0x82]),
            (None, Compression::Zstd, [1, 0xc2]),
        ] {
            let of_layers = Encoding::of_layers(scheme, 3, compression).unwrap();
            assert_eq!(crate::encode(&of_layers), bytes);
            assert_eq!(Encoding::attributes(crate::decode("encoding", &bytes).ok()), (scheme, compression));
            assert!(of_layers.is_of_layers());
            assert_eq!(of_layers.check().is_err(), compression.is_on(), "a request carries only a scheme");
        }
        assert_eq!(Encoding::of_layers(None, 3, Compression::None), None);
        for bytes in [[1, 0x42], [2, 0xc2], [0, 0x82], [1, 0xcf]] {
            assert!(!crate::decode::<Encoding>("encoding", &bytes).unwrap().is_of_layers(), "{bytes:?}");
        }
    }

    #[test]
    fn schemes_are_parsed_and_checked() {
        for (text, replicas) in [("1+0", "1:1"), ("3+2", "3:2"), ("17+3", "4:3"), ("18+14", "15:8"), ("32+0", "1:1")] {
            let encoding: Encoding = text.parse().unwrap();
            assert_eq!((encoding.to_string(), encoding.redundancy().to_string()), (text.into(), replicas.into()));
        }
        for text in ["0+2", "30+3", "2+15", "300+1", "255+255"] {
            assert_eq!(text.parse::<Encoding>(), Err(EncodingError::Range), "{text}");
        }
        for text in ["", "3", "3+", "+2", "3++2", "3+2+1", "-3+2", "3:2", "none"] {
            assert_eq!(text.parse::<Encoding>(), Err(EncodingError::Syntax(text.into())), "{text}");
        }
    }
}
