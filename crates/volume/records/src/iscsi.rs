//! iSCSI targets and their LUNs. Format: `docs/formats/iscsi.md`.

use cairn_service::{Error, Record};
use cairn_types::Network;
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// Longest iSCSI name (RFC 7143, section 4.2.7.1).
const NAME_SIZE_MAX: usize = 223;
pub const TARGETS: &str = "iscsi/targets/";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    pub name: String,
    pub iqn: String,
    pub started: bool,
    pub portals: Vec<IpAddr>,
    pub users: Option<Vec<String>>,
    pub allow: Option<Vec<Allowed>>,
    pub insecure_allow_any: bool,
    /// The LUNs in ascending order of their numbers.
    pub luns: Vec<Lun>,
    /// The LUN that was added last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_lun: Option<u8>,
    /// The CHAP account that was generated with it, and is deleted with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_account: Option<String>,
    /// CHAP with MD5 is refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_sha256: bool,
}

impl Record for Target {}

impl Target {
    pub fn lun(&self, number: u8) -> Result<Lun, Error> {
        let lun = self.luns.iter().find(|lun| lun.lun == number).copied();
        lun.ok_or_else(|| MdsError::NotFound(format!("LUN {number} of target {}", self.name)).into())
    }

    pub fn is_loopback_only(&self) -> bool {
        self.users.is_none() && self.allow.is_none() && !self.insecure_allow_any
    }

    pub fn is_offered_on(&self, address: &SocketAddr) -> bool {
        self.portals.is_empty() || address.ip().is_unspecified() || self.portals.contains(&address.ip())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lun {
    pub lun: u8,
    pub volume: u64,
    pub sector_size: SectorFormat,
    pub read_only: bool,
}

/// The sector sizes that a LUN reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = IscsiSectorFormat)]
pub enum SectorFormat {
    /// Logical and physical sectors of 512 bytes.
    #[default]
    #[serde(rename = "512")]
    Native512,
    /// Logical sectors of 512 bytes in physical sectors of 4096 bytes.
    #[serde(rename = "512e")]
    Emulated512,
    /// Logical and physical sectors of 4096 bytes.
    #[serde(rename = "4096")]
    Native4096,
}

impl std::fmt::Display for SectorFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Native512 => "512",
            Self::Emulated512 => "512e",
            Self::Native4096 => "4096",
        })
    }
}

impl std::str::FromStr for SectorFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_lowercase().as_str() {
            "512" | "512n" => Ok(Self::Native512),
            "512e" => Ok(Self::Emulated512),
            "4096" | "4k" | "4kn" => Ok(Self::Native4096),
            _ => Err("the sector size is 512, 512e or 4096"),
        }
    }
}

/// An entry of an allow-list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Allowed {
    /// An initiator's iSCSI name, in lower case.
    Name(String),
    /// An address or a network.
    Network(Network),
}

impl Allowed {
    pub fn matches(&self, initiator: &str, peer: IpAddr) -> bool {
        match self {
            Self::Name(name) => name == initiator,
            Self::Network(network) => network.contains(peer),
        }
    }
}

/// True for a name of one of the three standard types, in lower case.
pub fn is_iscsi_name(name: &str) -> bool {
    ["iqn.", "eui.", "naa."].iter().any(|kind| name.starts_with(kind))
        && (5..=NAME_SIZE_MAX).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b':' | b'_'))
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is neither an initiator name (iqn.…) nor an IP address or network")]
pub struct ParseAllowedError(String);

impl FromStr for Allowed {
    type Err = ParseAllowedError;

    fn from_str(text: &str) -> Result<Self, ParseAllowedError> {
        let name = text.to_ascii_lowercase();
        if is_iscsi_name(&name) {
            return Ok(Self::Name(name));
        }
        Network::parse(text).map(Self::Network).ok_or_else(|| ParseAllowedError(text.to_owned()))
    }
}

impl fmt::Display for Allowed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Network(network) if network.host_bits() == 0 => write!(f, "{}", network.ip()),
            Self::Network(network) => write!(f, "{network}"),
        }
    }
}

impl TryFrom<String> for Allowed {
    type Error = ParseAllowedError;

    fn try_from(text: String) -> Result<Self, ParseAllowedError> {
        text.parse()
    }
}

impl From<Allowed> for String {
    fn from(allowed: Allowed) -> Self {
        allowed.to_string()
    }
}
