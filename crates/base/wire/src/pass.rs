//! Passes, with which a limited host shows a chunk server what the metadata servers allow it. Design:
//! `docs/design/projects.md`.

use crate::cs::CsRequest;
use crate::data::{DataRequest, FLAG_FROZEN};
use crate::layer_header::LayerHeader;
use crate::mds::Replica;
use crate::{Frame, FrameKind, LinkId, NetEvent};
use cairn_types::{ChunkId, ChunkVersion, CsId, Epoch, LayerId, VolumeId, hex};
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;

/// The frame id of [`CsRequest::Present`] and of each [`PassNotice`]. Neither is answered or counts in the window.
pub const PASS_ID: u64 = u64::MAX - 8;
/// Most passes that a chunk server keeps for one link. One more replaces them all.
pub const LINK_PASSES_MAX: usize = 4096;
/// Most claims in one request for passes.
pub const CLAIMS_MAX: usize = 64;

/// An HMAC-SHA-256 under the [`PassKey`].
pub type Signature = [u8; 32];

/// The SHA-256 fingerprint of a host's public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HostKey(pub [u8; 32]);

impl HostKey {
    /// Reads 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        hex::decode_array(text).map(Self)
    }

    /// The event that follows [`NetEvent::Up`] at once when the peer has this limited key. It is a frame of the
    /// handshake's kind, which a shell never passes on from a peer.
    pub fn announce(self, link: LinkId) -> NetEvent {
        let frame = Frame { kind: FrameKind::Auth, id: 0, prefix: self.0[..].into(), payload: Default::default() };
        NetEvent::Frame { link, frame }
    }

    /// The key in the frame of [`HostKey::announce`].
    pub fn announced_by(frame: &Frame) -> Option<Self> {
        if frame.kind == FrameKind::Auth { frame.prefix.as_slice().try_into().ok().map(Self) } else { None }
    }
}

impl fmt::Display for HostKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode(&self.0))
    }
}

/// What a request to a chunk server relies on. New variants go at the end.
#[expect(missing_docs, reason = "the fields are those of the requests")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Claim {
    /// The host has the lease of this epoch.
    Lease { volume: VolumeId, epoch: Epoch },
    /// It may read what a layer holds up to this epoch.
    Frozen { volume: VolumeId, epoch: Epoch },
    /// It has that lease, and the map has this chunk. Otherwise it could take the ids of others' future chunks.
    Create {
        volume: VolumeId,
        epoch: Epoch,
        chunk: ChunkId,
        layer: LayerId,
        index: u64,
        block_count: u32,
        version: ChunkVersion,
    },
    /// It shares that lease, and may change nothing. A host that may only read gets this in place of `Lease`.
    Read { volume: VolumeId, epoch: Epoch },
    /// It has that lease, and may write a header with these ids, which a recovery believes. Zero stands for none.
    Header {
        volume: VolumeId,
        epoch: Epoch,
        owner: VolumeId,
        layer: LayerId,
        parent: LayerId,
        merged_data: VolumeId,
        merged_layer: LayerId,
    },
    /// The map has this version and these servers, which a recovery believes. A reader's raise changes nothing.
    Raise { volume: VolumeId, epoch: Epoch, chunk: ChunkId, version: ChunkVersion, servers: ServerSet, is_reader: bool },
}

/// Identifies the servers of a replica set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ServerSet {
    /// The metadata servers find a chunk by one of its servers.
    pub lowest: CsId,
    digest: [u8; 16],
}

impl ServerSet {
    /// It depends neither on the order nor on the roles.
    pub fn of(replicas: &[Replica]) -> Self {
        let mut servers = Vec::from_iter(replicas.iter().map(|replica| replica.cs));
        servers.sort_unstable();
        let digest = Sha256::digest(crate::encode(&servers))[..16].try_into().expect("it has 16 bytes");
        Self { lowest: servers.first().copied().unwrap_or(CsId(0)), digest }
    }
}

impl Claim {
    /// The claim that a limited host needs a pass for.
    pub fn of_data(request: &DataRequest) -> Self {
        let DataRequest { volume, epoch, flags, .. } = *request;
        if flags & FLAG_FROZEN == 0 { Self::Lease { volume, epoch } } else { Self::Frozen { volume, epoch } }
    }

    /// The claim for a write of this block to the place of a layer's header, if it is one.
    pub fn of_header(volume: VolumeId, epoch: Epoch, block: &[u8]) -> Option<Self> {
        let LayerHeader { layer, volume: owner, parent, merged_from, .. } = LayerHeader::decode(block)?;
        let parent = parent.unwrap_or(LayerId(0));
        let (merged_data, _, merged_layer) = merged_from.unwrap_or((VolumeId(0), epoch, LayerId(0)));
        Some(Self::Header { volume, epoch, owner, layer, parent, merged_data, merged_layer })
    }

    /// The claim that a host has asked for, if it gets a pass for this one.
    pub fn as_asked(self) -> Self {
        match self {
            Self::Read { volume, epoch } => Self::Lease { volume, epoch },
            Self::Raise { volume, epoch, chunk, version, servers, .. } => {
                Self::Raise { volume, epoch, chunk, version, servers, is_reader: false }
            }
            _ => self,
        }
    }

    /// What a host that may only read gets in place of this claim.
    pub fn for_reader(self) -> Option<Self> {
        match self {
            Self::Lease { volume, epoch } => Some(Self::Read { volume, epoch }),
            Self::Raise { volume, epoch, chunk, version, servers, .. } => {
                Some(Self::Raise { volume, epoch, chunk, version, servers, is_reader: true })
            }
            _ => None,
        }
    }

    /// As [`Claim::of_data`]; none for a call that no pass allows. A new call does not compile without its rule.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn of_call(request: &CsRequest) -> Option<Self> {
        match *request {
            CsRequest::Fence { volume, epoch }
            | CsRequest::Tail { volume, epoch, .. }
            | CsRequest::Extents { volume, epoch, .. }
            | CsRequest::Settle { volume, epoch, .. } => Some(Self::Lease { volume, epoch }),
            CsRequest::FrozenExtents { volume, epoch, .. } => Some(Self::Frozen { volume, epoch }),
            CsRequest::Create { chunk, volume, layer, index, block_count, epoch, version } => {
                Some(Self::Create { volume, epoch, chunk, layer, index, block_count, version })
            }
            CsRequest::Raise { chunk, volume, epoch, version, ref replicas, .. } => {
                Some(Self::Raise { volume, epoch, chunk, version, servers: ServerSet::of(replicas), is_reader: false })
            }
            CsRequest::Hello { .. }
            | CsRequest::Changed { .. }
            | CsRequest::Unsettled { .. }
            | CsRequest::Echo { .. }
            | CsRequest::Present(_)
            | CsRequest::PassRules(_) => None,
        }
    }

    /// The data volume that it is about.
    pub fn volume(self) -> VolumeId {
        let (Self::Lease { volume, .. }
        | Self::Frozen { volume, .. }
        | Self::Create { volume, .. }
        | Self::Read { volume, .. }
        | Self::Header { volume, .. }
        | Self::Raise { volume, .. }) = self;
        volume
    }

    /// The epoch that its requests carry.
    pub fn epoch(self) -> Epoch {
        let (Self::Lease { epoch, .. }
        | Self::Frozen { epoch, .. }
        | Self::Create { epoch, .. }
        | Self::Read { epoch, .. }
        | Self::Header { epoch, .. }
        | Self::Raise { epoch, .. }) = self;
        epoch
    }
}

/// A claim that the metadata servers have confirmed to one host. It does not expire, so I/O outlasts a lost quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Pass {
    pub claim: Claim,
    /// That of the [`PassRules`] when it was issued.
    pub generation: u64,
    /// It also covers the key of the host.
    pub signature: Signature,
}

/// What a chunk server tells a limited host unasked. New variants go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PassNotice {
    /// The first frame of a link: its requests need passes.
    Required,
    /// The last frame of a link: the host's passes have ended, and it has to fetch new ones.
    Outdated,
    /// The receipt for the length of the log in the next reply.
    Receipt(Signature),
}

/// The secret that metadata servers and chunk servers share. It is never printed.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassKey(pub [u8; 32]);

impl fmt::Debug for PassKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PassKey(hidden)")
    }
}

impl PassKey {
    /// Confirms that the log of the process with this boot number had this length.
    pub fn receipt(&self, boot: u64, durable: u64) -> Signature {
        self.receipt_mac(boot, durable).finalize().into_bytes().into()
    }

    /// True for the result of [`PassKey::receipt`].
    pub fn is_receipt(&self, boot: u64, durable: u64, signature: &Signature) -> bool {
        self.receipt_mac(boot, durable).verify_slice(signature).is_ok()
    }

    fn receipt_mac(&self, boot: u64, durable: u64) -> Hmac<Sha256> {
        self.mac(&[b"receipt", &boot.to_le_bytes(), &durable.to_le_bytes()])
    }

    fn pass_mac(&self, host: HostKey, claim: Claim, generation: u64) -> Hmac<Sha256> {
        self.mac(&[b"pass", &host.0, &generation.to_le_bytes(), &crate::encode(&claim)])
    }

    fn mac(&self, parts: &[&[u8]]) -> Hmac<Sha256> {
        let mut mac = <Hmac<Sha256> as KeyInit>::new_from_slice(&self.0).expect("any key length is accepted");
        for part in parts {
            mac.update(part);
        }
        mac
    }
}

/// Which passes are valid. The leader pushes this to the chunk servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassRules {
    /// It signs passes and receipts.
    pub key: PassKey,
    /// Rises with each change of these rules.
    pub generation: u64,
    /// The passes of earlier generations have ended.
    pub floor: u64,
    /// Higher floors for single hosts.
    pub host_floors: Vec<(HostKey, u64)>,
}

impl PassRules {
    /// Signs a claim that the caller has checked.
    pub fn issue(&self, host: HostKey, claim: Claim) -> Pass {
        let signature = self.key.pass_mac(host, claim, self.generation).finalize().into_bytes().into();
        Pass { claim, generation: self.generation, signature }
    }

    /// True when the pass was issued to this host. It may have ended since.
    pub fn is_genuine(&self, host: HostKey, pass: &Pass) -> bool {
        self.key.pass_mac(host, pass.claim, pass.generation).verify_slice(&pass.signature).is_ok()
    }

    /// The oldest generation in which the passes of a host are valid.
    pub fn floor_of(&self, host: HostKey) -> u64 {
        self.host_floors.iter().filter(|(key, _)| *key == host).map(|(_, floor)| *floor).fold(self.floor, u64::max)
    }
}
