//! The definition of a resource, and the checks that make it safe to pass to other programs.

use cairn_types::{NameRule, Network};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use utoipa::ToSchema;

const NAME_SIZE_MAX: usize = 63;
const UNIT_SIZE_MAX: usize = 255;
const ARGUMENTS_MAX: usize = 32;
const TIMEOUT_SECONDS_MAX: u64 = 3600;
/// The options that a portal passes on. Others could select another cluster, or listen on another address.
const S3_OPTIONS: [&str; 5] = ["--domain", "--tls-cert", "--tls-key", "--shards", "--template"];
const OTHER_OPTIONS: [&str; 1] = ["--allow-group"];

/// Why the definition of a resource, or a name or address in it, is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DefinitionError(String);

impl From<DefinitionError> for cairn_service::operation::Error {
    fn from(error: DefinitionError) -> Self {
        Self::Invalid(error.0)
    }
}

/// An address with its prefix length, written as `10.0.0.9/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    pub ip: IpAddr,
    /// The length of its network's prefix.
    pub prefix: u8,
}

impl std::str::FromStr for Address {
    type Err = DefinitionError;

    fn from_str(text: &str) -> Result<Self, DefinitionError> {
        let network = Network::parse(text).filter(|network| text.contains('/') && network.prefix() > 0);
        let network = network
            .ok_or_else(|| DefinitionError(format!("{text:?} is not an address with a prefix, such as 10.0.0.9/24")))?;
        let address = Self { ip: network.ip(), prefix: network.prefix() };
        let is_special = match address.ip {
            IpAddr::V4(ip) => ip.is_broadcast(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if is_special || address.ip.is_unspecified() || address.ip.is_multicast() || address.ip.is_loopback() {
            return Err(DefinitionError(format!(
                "{} cannot be a floating address; choose a unicast address of your network",
                address.ip
            )));
        }
        Ok(address)
    }
}

impl TryFrom<String> for Address {
    type Error = DefinitionError;

    fn try_from(text: String) -> Result<Self, DefinitionError> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

/// The protocol of a portal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = HaProtocol)]
pub enum Protocol {
    /// iSCSI.
    Iscsi,
    /// NVMe/TCP.
    Nvme,
    /// S3.
    S3,
    /// NFS.
    Nfs,
}

impl Protocol {
    /// Its name, which is also the command that serves it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Iscsi => "iscsi",
            Self::Nvme => "nvme",
            Self::S3 => "s3",
            Self::Nfs => "nfs",
        }
    }

    /// The port of a portal that names none.
    pub fn default_port(self) -> u16 {
        match self {
            Self::Iscsi => 3260,
            Self::Nvme => 4420,
            Self::S3 => 9000,
            Self::Nfs => 2049,
        }
    }
}

/// What a resource is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
#[schema(as = HaKind)]
pub enum Kind {
    /// A script that the administrator has installed on each host.
    Script {
        /// Its file name in the directory of scripts.
        script: String,
        /// Arguments that follow the action.
        #[serde(default)]
        args: Vec<String>,
    },
    /// A floating address.
    Address {
        /// The address with its prefix length.
        #[schema(value_type = String)]
        address: Address,
        /// The default is the first interface with which the host joined.
        interface: Option<String>,
    },
    /// A gateway on a floating address.
    Portal {
        /// What it serves.
        protocol: Protocol,
        /// The address with its prefix length.
        #[schema(value_type = String)]
        address: Address,
        /// The default is the first interface with which the host joined.
        interface: Option<String>,
        /// The default depends on the protocol.
        port: Option<u16>,
        /// Further options of the gateway.
        #[serde(default)]
        args: Vec<String>,
    },
    /// A libvirt domain that is defined on each host.
    Domain {
        /// Its name in libvirt.
        domain: String,
    },
    /// A systemd service that each host has installed, and has allowed with `ha join --unit`.
    Unit {
        /// Its full name, such as `nginx.service`.
        unit: String,
    },
}

impl Kind {
    /// Its floating address, and the interface if it names one.
    pub fn address(&self) -> Option<(Address, Option<&str>)> {
        match self {
            Self::Address { address, interface } | Self::Portal { address, interface, .. } => {
                Some((*address, interface.as_deref()))
            }
            Self::Script { .. } | Self::Domain { .. } | Self::Unit { .. } => None,
        }
    }

    /// True when a host can reliably detect that the resource runs, so that finding it on one node blocks its start on
    /// another. A script may report the state of another host, and an address has its own check.
    pub fn is_exclusive(&self) -> bool {
        matches!(self, Self::Domain { .. } | Self::Unit { .. })
    }

    /// The default time limit of one action.
    pub fn default_timeout_seconds(&self) -> u64 {
        if matches!(self, Self::Domain { .. }) { 120 } else { 30 }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Script { script, .. } => write!(f, "script {script}"),
            Self::Address { address, .. } => write!(f, "address {address}"),
            Self::Portal { protocol, address, port, .. } => {
                let socket = std::net::SocketAddr::new(address.ip, port.unwrap_or(protocol.default_port()));
                write!(f, "{} portal {socket}", protocol.name())
            }
            Self::Domain { domain } => write!(f, "domain {domain}"),
            Self::Unit { unit } => write!(f, "unit {unit}"),
        }
    }
}

/// Something that an agent starts, monitors and stops.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resource {
    /// Its name, unique in the cluster.
    pub name: String,
    pub kind: Kind,
    /// The memory that it needs on its node.
    pub memory_bytes: u64,
    /// The time limit of one action.
    pub timeout_seconds: u64,
}

/// Accepts only names that can be neither an option nor a path.
///
/// # Errors
/// A message that calls the name `what`.
pub fn check_name(what: &str, name: &str) -> Result<(), DefinitionError> {
    if NameRule::new(NAME_SIZE_MAX, "-_.").allows(name) {
        return Ok(());
    }
    let shown: String = name.chars().take(2 * NAME_SIZE_MAX).collect();
    Err(DefinitionError(format!(
        "{shown:?} is not a valid {what} name: use 1 to {NAME_SIZE_MAX} of a-z A-Z 0-9 - _ . and begin with a letter \
         or digit"
    )))
}

/// As [`check_name`], for a network interface.
pub fn check_interface(name: &str) -> Result<(), DefinitionError> {
    check_name("interface", name)?;
    if name.len() < libc::IFNAMSIZ {
        Ok(())
    } else {
        Err(DefinitionError(format!("the interface name {name} is too long")))
    }
}

/// Accepts only the full name of one systemd service, which can be neither an option nor a pattern.
pub fn check_unit(name: &str) -> Result<(), DefinitionError> {
    let is_plain = |stem: &str| {
        stem.starts_with(|c: char| c.is_ascii_alphanumeric())
            && !stem.ends_with('@')
            && stem.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@\\".contains(c))
    };
    if name.len() <= UNIT_SIZE_MAX && name.strip_suffix(".service").is_some_and(is_plain) {
        return Ok(());
    }
    let shown: String = name.chars().take(2 * NAME_SIZE_MAX).collect();
    Err(DefinitionError(format!("{shown:?} is not the full name of a systemd service, such as nginx.service")))
}

fn check_portal_args(protocol: Protocol, args: &[String]) -> Result<(), DefinitionError> {
    let options = if protocol == Protocol::S3 { &S3_OPTIONS[..] } else { &OTHER_OPTIONS };
    for arg in args {
        let option = arg.split_once('=').map_or(arg.as_str(), |(option, _)| option);
        if option.starts_with('-') && !options.contains(&option) {
            return Err(DefinitionError(format!(
                "an {} portal does not take {option:?}; its options are {}",
                protocol.name(),
                options.join(", ")
            )));
        }
    }
    if args.first().is_some_and(|first| !first.starts_with('-')) {
        return Err(DefinitionError(format!("an {} portal takes only options", protocol.name())));
    }
    Ok(())
}

fn is_uuid(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_hexdigit() || c == '-') && text.replace('-', "").len() == 32
}

impl Resource {
    /// Checks the definition. Hosts check it again before they act on it.
    pub fn check(&self) -> Result<(), DefinitionError> {
        check_name("resource", &self.name)?;
        if !(1..=TIMEOUT_SECONDS_MAX).contains(&self.timeout_seconds) {
            return Err(DefinitionError(format!("the timeout is from 1 to {TIMEOUT_SECONDS_MAX} seconds")));
        }
        if let Some((_, Some(interface))) = self.kind.address() {
            check_interface(interface)?;
        }
        if let Kind::Script { args, .. } | Kind::Portal { args, .. } = &self.kind
            && (args.len() > ARGUMENTS_MAX || args.iter().any(|arg| arg.contains('\0')))
        {
            return Err(DefinitionError(format!(
                "a resource has at most {ARGUMENTS_MAX} arguments, without zero bytes"
            )));
        }
        match &self.kind {
            Kind::Script { script, .. } => check_name("script", script),
            // virsh would take a number for the id of whichever domain has it on that host.
            Kind::Domain { domain } if domain.parse::<u64>().is_ok() => {
                Err(DefinitionError(format!("{domain} is a number; give the name of the domain")))
            }
            // One domain could otherwise be two resources.
            Kind::Domain { domain } if is_uuid(domain) => {
                Err(DefinitionError(format!("{domain} is a UUID; give the name of the domain")))
            }
            Kind::Domain { domain } => check_name("domain", domain),
            Kind::Portal { port: Some(0), .. } => Err(DefinitionError("the port of a portal cannot be 0".to_owned())),
            Kind::Portal { protocol, args, .. } => check_portal_args(*protocol, args),
            Kind::Address { .. } => Ok(()),
            Kind::Unit { unit } => check_unit(unit),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_paths_and_special_addresses_are_refused() {
        for name in ["", "-x", "../x", "a/b", ".", "a b", "a;b", "ä", &"a".repeat(64)] {
            assert!(check_name("script", name).is_err(), "{name}");
        }
        for text in ["10.0.0.9", "10.0.0.9/33", "0.0.0.0/8", "127.0.0.2/8", "224.0.0.1/24", "fe80::1/64", "x/1"] {
            assert!(text.parse::<Address>().is_err(), "{text}");
        }
        for text in ["10.0.0.9/24", "fd00::9/64"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
    }

    fn is_accepted(kind: Kind) -> bool {
        Resource { name: "x".to_owned(), kind, memory_bytes: 0, timeout_seconds: 30 }.check().is_ok()
    }

    #[test]
    fn a_domain_is_given_by_its_name() {
        for (domain, expected) in [
            ("vm1", true),
            ("db-1", true),
            ("7", false),
            ("5f0c1a9e-0000-4000-8000-0000000000aa", false),
            ("5f0c1a9e0000400080000000000000aa", false),
        ] {
            assert_eq!(is_accepted(Kind::Domain { domain: domain.to_owned() }), expected, "{domain}");
        }
    }

    #[test]
    fn a_unit_is_one_service_with_its_full_name() {
        for unit in ["nginx.service", "postgresql@15-main.service", r"app@a\x2db.service"] {
            assert!(is_accepted(Kind::Unit { unit: unit.to_owned() }), "{unit}");
        }
        for unit in ["nginx", ".service", "-H.service", "a*.service", "getty@.service", "a/b.service", "a.target"] {
            assert!(!is_accepted(Kind::Unit { unit: unit.to_owned() }), "{unit}");
        }
    }

    #[test]
    fn a_portal_cannot_choose_another_cluster_or_address() {
        let address: Address = "10.0.0.9/24".parse().unwrap();
        for (protocol, line, expected) in [
            (Protocol::Iscsi, "", true),
            (Protocol::Iscsi, "-c other", false),
            (Protocol::Iscsi, "--allow-group kvm", true),
            (Protocol::Nvme, "--listen 0.0.0.0:4420", false),
            (Protocol::S3, "--domain s3.example --shards=4", true),
            (Protocol::S3, "--domain s3.example -cother", false),
            (Protocol::S3, "--listen=0.0.0.0:9000", false),
            (Protocol::S3, "--link 10.0.0.1", false),
        ] {
            let args = line.split_whitespace().map(str::to_owned).collect();
            let kind = Kind::Portal { protocol, address, interface: None, port: None, args };
            assert_eq!(is_accepted(kind), expected, "{line}");
        }
    }
}
