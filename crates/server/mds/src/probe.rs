//! Whether this server reaches an address: `cs create` asks, so that a firewall that lets nobody in is found before the
//! new server is of any use.
//!
//! Whoever asks answers there with the handshake of the cluster, as its server will: what is tried is all that a client
//! needs. A link that comes up has served its purpose and is closed.

use crate::calls::{Asked, send_answer};
use crate::group::Group;
use cairn_types::{Duration, Instant};
use cairn_wire::mds::{MdsError, MdsReply};
use cairn_wire::{Effects, LinkId, NetEffect, Now};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Attempts under way at most; for more the caller comes again.
const PROBES_MAX: usize = 16;
/// How long an attempt may take. A caller takes a server that owes it an answer for three seconds for dead.
const PATIENCE: Duration = Duration::from_secs(2);

struct Probe {
    asked: Asked,
    until: Instant,
}

/// Attempts under way, by their links.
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

    /// Gives up what takes too long.
    pub fn look(&mut self, now: Instant, effects: &mut Effects) {
        let late: Vec<LinkId> = self.0.iter().filter(|(_, probe)| probe.until <= now).map(|(link, _)| *link).collect();
        for link in late {
            effects.net.push(NetEffect::Close { link });
            self.end(link, Some(format!("no answer within {} s", PATIENCE.as_secs())), effects);
        }
    }

    fn end(&mut self, link: LinkId, failure: Option<String>, effects: &mut Effects) {
        if let Some(probe) = self.0.remove(&link) {
            send_answer(probe.asked, &Ok(MdsReply::Probed { failure }), effects);
        }
    }

    /// Tries to reach an address; the answer follows.
    pub fn probe(&mut self, group: &mut Group, now: Now, asked: Asked, addr: SocketAddr, effects: &mut Effects) {
        if self.0.len() >= PROBES_MAX {
            let error = MdsError::Unavailable("too many addresses are being tried".to_owned());
            return send_answer(asked, &Err(error), effects);
        }
        let link = group.new_link();
        self.0.insert(link, Probe { asked, until: now.mono + PATIENCE });
        assert!(self.0.len() <= PROBES_MAX, "{} addresses are being tried", self.0.len());
        effects.net.push(NetEffect::Connect { link, addr });
    }

    pub fn check(&self) {
        assert!(self.0.keys().all(|link| !link.is_accepted()), "a probe uses a link that another host opened");
    }
}
