//! Who may use a target.

use cairn_iscsi_proto::{Account, Chap, LoginError};
pub use cairn_records::iscsi::Allowed;
use std::net::{IpAddr, SocketAddr};

/// The two ends of a connection. IPv4 addresses are never in their IPv6 form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ends {
    pub local: SocketAddr,
    pub peer: SocketAddr,
    /// The peer is a user of this host who needs a secret.
    pub is_stranger: bool,
}

impl Ends {
    pub fn is_loopback(&self) -> bool {
        self.local.ip().is_loopback() && self.peer.ip().is_loopback()
    }
}

/// The access rules of a target. An empty list admits nobody, so that removing an entry never widens access.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// The local addresses on which it is offered; all of them if this is empty.
    pub portals: Vec<IpAddr>,
    /// With a list, an initiator must match one of its entries.
    pub allow: Option<Vec<Allowed>>,
    /// With a list, an initiator must pass CHAP with one of its accounts.
    pub accounts: Option<Vec<Account>>,
    /// CHAP with MD5 is refused.
    pub requires_sha256: bool,
    /// Without either list, the target is offered beyond loopback all the same.
    pub insecure_allow_any: bool,
}

impl Rules {
    pub(crate) fn is_offered_on(&self, address: IpAddr) -> bool {
        self.portals.is_empty() || self.portals.contains(&address)
    }

    /// Applies every access rule except CHAP.
    pub(crate) fn admit(&self, initiator: &str, ends: Ends) -> Result<(), LoginError> {
        let refusal = match &self.allow {
            _ if !self.is_offered_on(ends.local.ip()) => "the target is not offered on this portal",
            _ if ends.is_stranger && self.accounts.is_none() && !self.insecure_allow_any => {
                "without CHAP, a local user must be root, the gateway's user or in its --allow-group"
            }
            Some(list) if list.iter().any(|entry| entry.matches(initiator, ends.peer.ip())) => return Ok(()),
            Some(_) => "the initiator is not on the target's allow-list",
            None if self.accounts.is_some() || self.insecure_allow_any || ends.is_loopback() => return Ok(()),
            None => "a target without CHAP or an allow-list is offered only on loopback; see `cairn iscsi set --help`",
        };
        Err(LoginError::Forbidden(refusal))
    }

    pub(crate) fn chap(&self) -> Chap {
        match self.accounts {
            None => Chap::Optional,
            Some(_) if self.requires_sha256 => Chap::RequiredWithSha256,
            Some(_) => Chap::Required,
        }
    }

    pub(crate) fn account(&self, user: &str) -> Option<&Account> {
        self.accounts.iter().flatten().find(|account| account.initiator.user == user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(rules: &Rules, initiator: &str, local: &str, peer: &str) -> bool {
        let address = |ip: &str| SocketAddr::new(ip.parse().unwrap(), 3260);
        rules.admit(initiator, Ends { local: address(local), peer: address(peer), is_stranger: false }).is_ok()
    }

    #[test]
    fn beyond_loopback_a_target_needs_chap_or_an_allow_list() {
        let remote = |rules: Rules| admits(&rules, "iqn.a", "192.0.2.1", "192.0.2.9");
        assert!(admits(&Rules::default(), "iqn.a", "127.0.0.1", "127.0.0.1"));
        assert!(admits(&Rules::default(), "iqn.a", "::1", "::1"));
        assert!(!remote(Rules::default()));
        assert!(remote(Rules { accounts: Some(Vec::new()), ..Rules::default() }));
        assert!(remote(Rules { allow: Some(vec!["IQN.A".parse().unwrap()]), ..Rules::default() }));
        assert!(remote(Rules { insecure_allow_any: true, ..Rules::default() }));
        assert!(!remote(Rules { allow: Some(Vec::new()), insecure_allow_any: true, ..Rules::default() }));
        let portals = vec!["192.0.2.2".parse().unwrap()];
        assert!(!remote(Rules { portals, insecure_allow_any: true, ..Rules::default() }));
    }

    #[test]
    fn a_local_stranger_needs_chap_even_with_an_allowed_address() {
        let address = "127.0.0.1:3260".parse().unwrap();
        let admits =
            |rules: Rules| rules.admit("iqn.a", Ends { local: address, peer: address, is_stranger: true }).is_ok();
        assert!(!admits(Rules::default()));
        assert!(!admits(Rules { allow: Some(vec!["127.0.0.1".parse().unwrap()]), ..Rules::default() }));
        assert!(admits(Rules { accounts: Some(Vec::new()), ..Rules::default() }));
    }

    #[test]
    fn networks_match_by_prefix_and_family() {
        let cases = [
            ("192.0.2.0/25", "192.0.2.127", true),
            ("192.0.2.0/25", "192.0.2.128", false),
            ("192.0.2.9", "192.0.2.9", true),
            ("192.0.2.9", "192.0.2.8", false),
            ("0.0.0.0/0", "2001:db8::1", false),
            ("2001:db8::/32", "2001:db8::1", true),
        ];
        for (entry, peer, expected) in cases {
            let allowed: Allowed = entry.parse().unwrap();
            assert_eq!(allowed.to_string(), entry);
            assert_eq!(allowed.matches("iqn.a", peer.parse().unwrap()), expected, "{entry} {peer}");
        }
        for bad in ["", "host", "192.0.2.0/33", "192.0.2.0/", "iqn.a b"] {
            assert!(bad.parse::<Allowed>().is_err(), "{bad}");
        }
    }
}
