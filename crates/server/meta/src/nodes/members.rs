//! The registry of metadata servers. Each joining nonce gets one id, and ids are never reused.

use crate::command::{Answer, MetaEffect};
use crate::handlers::MembershipHandler;
use crate::nodes::fleet;
use crate::nodes::mds_health::UnhealthyMds;
use crate::state::{Meta, truncated};
use crate::storage::record::Member;
use crate::tx::Tx;
use cairn_types::MdsId;
use cairn_wire::mds::{MdsError, MdsInfo, MdsLag, MdsReply, Severity};
use std::net::SocketAddr;

/// Most metadata servers of a cluster: as many as may vote (`cairn_consensus::members::VOTERS_MAX`).
pub const MEMBERS_MAX: usize = 7;

impl Meta {
    /// True when a metadata server has another address or directory here.
    pub fn has_moved(&self, mds: MdsId, addr: SocketAddr, repository: &str) -> bool {
        has_moved(&self.tx, mds, addr, repository)
    }

    /// The metadata servers, those that leave included.
    pub fn members(&self) -> impl Iterator<Item = MdsInfo> + '_ {
        members(&self.tx)
    }

    /// The registered metadata servers, with their nonces. The leader makes the Raft configuration match them.
    pub fn registry(&self) -> impl Iterator<Item = &Member> + '_ {
        self.tx.globals.members.values()
    }

    /// The metadata servers that are being removed. A new leader continues their removal.
    pub fn members_leaving(&self) -> impl Iterator<Item = MdsId> + '_ {
        self.tx.globals.members.values().filter(|member| member.leaving).map(|member| member.info.mds)
    }
}

impl MembershipHandler<'_> {
    pub(crate) fn mds_bootstrap(&mut self, first: MdsInfo) {
        let member = Member { info: MdsInfo { voter: true, ..first }, nonce: 0, leaving: false };
        self.tx.globals.members.insert(member.info.mds, member);
        self.tx.changed();
        fleet::topology_changed(self.tx, self.fleet);
    }

    pub(crate) fn mds_add(&mut self, addr: SocketAddr, repository: String, nonce: u64) -> Answer {
        let repository = truncated(&repository);
        let known = self.tx.globals.members.values().find(|member| member.nonce == nonce && member.nonce != 0);
        let info = match known {
            Some(member) if member.leaving => {
                return Err(MdsError::Refused(format!("{} is being removed", member.info.mds)));
            }
            Some(member) => member.info.clone(),
            None => {
                if nonce == 0 {
                    return Err(MdsError::Invalid("the nonce must be random and not zero".into()));
                }
                if let Some(member) = self.tx.globals.members.values().find(|member| member.info.addr == addr) {
                    let (mds, hint) = if member.leaving {
                        (member.info.mds, "it is leaving the cluster; try again in a moment")
                    } else {
                        (member.info.mds, "choose another address, or remove that server first")
                    };
                    return Err(MdsError::Refused(format!("{mds} of this cluster has the address {addr}; {hint}")));
                }
                refuse_while_unreachable(self.tx, self.unhealthy)?;
                if self.tx.globals.members.len() >= MEMBERS_MAX {
                    return Err(MdsError::Refused(format!(
                        "a cluster has at most {MEMBERS_MAX} metadata servers; to move one, remove it first with \
                         `cairn mds delete`: the others keep the quorum meanwhile"
                    )));
                }
                let mds = MdsId(self.tx.globals.next_mds);
                self.tx.globals.next_mds += 1;
                let info = MdsInfo { mds, addr, voter: false, repository };
                self.tx.globals.members.insert(mds, Member { info: info.clone(), nonce, leaving: false });
                self.tx.changed();
                self.tx.digest(&cairn_wire::encode(&info));
                fleet::topology_changed(self.tx, self.fleet);
                self.tx.event(Severity::Info, "MDS-1020", format!("{mds} at {addr} was admitted"));
                info
            }
        };
        self.tx.effect(MetaEffect::MdsAdmitted(info.clone()));
        let identity = self.tx.globals.identity.as_ref().expect("checked before dispatch");
        Ok(MdsReply::MdsAdmitted {
            mds: info.mds,
            cluster: identity.cluster,
            name: identity.name.clone(),
            servers: members(self.tx).collect(),
        })
    }

    pub(crate) fn mds_remove(&mut self, mds: MdsId) -> Answer {
        let staying = self
            .tx
            .globals
            .members
            .values()
            .filter(|member| member.info.voter && !member.leaving && member.info.mds != mds);
        let staying = staying.count();
        let member = self.tx.globals.members.get_mut(&mds).ok_or_else(|| MdsError::NotFound(mds.to_string()))?;
        if staying == 0 {
            return Err(MdsError::Refused(format!(
                "{mds} is the last voting metadata server: first add another with `cairn mds create`"
            )));
        }
        member.leaving = true;
        self.tx.changed();
        self.tx.digest(&mds.0.to_le_bytes());
        Ok(MdsReply::Done)
    }

    pub(crate) fn mds_voter(&mut self, mds: MdsId, voter: bool) {
        let Some(member) = self.tx.globals.members.get_mut(&mds).filter(|member| member.info.voter != voter) else {
            return;
        };
        member.info.voter = voter;
        let addr = member.info.addr;
        self.tx.digest(&mds.0.to_le_bytes());
        fleet::topology_changed(self.tx, self.fleet);
        let text = format!("{mds} at {addr} {}", if voter { "votes" } else { "no longer votes" });
        self.tx.event(Severity::Info, "MDS-1021", text);
    }

    pub(crate) fn mds_moved(&mut self, mds: MdsId, addr: SocketAddr, repository: &str) {
        if !has_moved(self.tx, mds, addr, repository) {
            return;
        }
        let member = self.tx.globals.members.get_mut(&mds).expect("who has moved is known");
        let new = MdsInfo { addr, repository: truncated(repository), ..member.info };
        let old = std::mem::replace(&mut member.info, new.clone());
        self.tx.digest(&cairn_wire::encode(&new));
        fleet::topology_changed(self.tx, self.fleet);
        let was_at = old.addr;
        let was_in = old.repository;
        let text = format!("{mds} is at {addr} in {} now; it was at {was_at} in {was_in}", new.repository);
        self.tx.event(Severity::Info, "MDS-1023", text);
    }

    pub(crate) fn mds_left(&mut self, mds: MdsId) {
        let Some(member) = self.tx.globals.members.remove(&mds) else { return };
        self.tx.digest(&mds.0.to_le_bytes());
        fleet::topology_changed(self.tx, self.fleet);
        self.forget_condition(mds);
        self.tx.event(Severity::Info, "MDS-1022", format!("{mds} at {} was removed", member.info.addr));
    }
}

/// Adding a server while another is unreachable tolerates no more failures, and needs a larger majority (R0058).
fn refuse_while_unreachable(tx: &Tx, unhealthy: &UnhealthyMds) -> Result<(), MdsError> {
    let votes = |mds: &MdsId| tx.globals.members.get(mds).is_some_and(|member| member.info.voter);
    let away = |lag| matches!(lag, MdsLag::Silent | MdsLag::Stopped);
    let silent = unhealthy.iter().find(|(mds, condition)| away(condition.lag) && votes(mds));
    silent.map_or(Ok(()), |(mds, _)| {
        Err(MdsError::Refused(format!(
            "{mds} is not running, and one more server would make a quorum harder to reach: start it again, or \
             replace it: run `cairn mds delete {}`, then repeat this command",
            mds.0
        )))
    })
}

pub(crate) fn has_moved(tx: &Tx, mds: MdsId, addr: SocketAddr, repository: &str) -> bool {
    let known = tx.globals.members.get(&mds).map(|member| &member.info);
    known.is_some_and(|info| info.addr != addr || info.repository != truncated(repository))
}

pub(crate) fn members(tx: &Tx) -> impl Iterator<Item = MdsInfo> {
    tx.globals.members.values().map(|member| member.info.clone())
}
