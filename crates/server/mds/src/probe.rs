//! Tests whether this server can connect to an address. `cs create` uses it to detect a firewall before it creates a
//! server.
//!
//! The caller listens there with the cluster's handshake, so the test covers all that a client needs. The link is
//! closed as soon as it is up.

use crate::calls::{ReplyTo, send_answer};
use crate::group::Group;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::{MdsError, MdsReply};
use cairn_wire::{Effects, LinkId, NetEffect, Now};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Most probes in progress. Further callers are told to retry.
const PROBES_MAX: usize = 16;
/// It must be below the three seconds for which a caller waits for a reply.
const TIMEOUT: Duration = Duration::from_secs(2);

struct Probe {
    reply_to: ReplyTo,
    until: Instant,
}

/// Attempts in progress, by their links.
#[derive(Default)]
pub(crate) struct Probes(BTreeMap<LinkId, Probe>);

impl Probes {
    /// True when a link is one of them.
    pub fn has(&self, link: LinkId) -> bool {
        self.0.contains_key(&link)
    }

    /// A link is up.
    pub fn reached(&mut self, link: LinkId, effects: &mut Effects) {
        effects.net.push(NetEffect::Close { link });
        self.end(link, None, effects);
    }

    /// A link could not be opened.
    pub fn failed(&mut self, link: LinkId, why: String, effects: &mut Effects) {
        self.end(link, Some(why), effects);
    }

    /// Fails the probes that have timed out.
    pub fn expire(&mut self, now: Instant, effects: &mut Effects) {
        let late: Vec<LinkId> = self.0.iter().filter(|(_, probe)| probe.until <= now).map(|(link, _)| *link).collect();
        for link in late {
            effects.net.push(NetEffect::Close { link });
            self.end(link, Some(format!("no answer within {} s", TIMEOUT.as_secs())), effects);
        }
    }

    fn end(&mut self, link: LinkId, failure: Option<String>, effects: &mut Effects) {
        if let Some(probe) = self.0.remove(&link) {
            send_answer(probe.reply_to, &Ok(MdsReply::Probed { failure }), effects);
        }
    }

    /// Tries to reach an address; the answer follows.
    pub fn probe(&mut self, group: &mut Group, now: Now, reply_to: ReplyTo, addr: SocketAddr, effects: &mut Effects) {
        if self.0.len() >= PROBES_MAX {
            let error = MdsError::Unavailable("too many addresses are being tried".to_owned());
            return send_answer(reply_to, &Err(error), effects);
        }
        let link = group.new_link();
        self.0.insert(link, Probe { reply_to, until: now.mono + TIMEOUT });
        assert!(self.0.len() <= PROBES_MAX, "{} addresses are being tried", self.0.len());
        effects.net.push(NetEffect::Connect { link, addr });
    }

    pub fn check(&self) {
        assert!(self.0.keys().all(|link| !link.is_accepted()), "a probe uses a link that another host opened");
    }
}
