//! The hook `failover-check`, through which a peer refuses a planned failover while the machine still runs.
//!
//! It is no step of the hook `failover`, because installed hooks may act on any step that they are given.

use super::survey::Survey;
use super::{Machines, copies, hook};
use crate::net::message::{Reply, Request};
use crate::peers::Peer;
use cairn_admin::{Error, Result};
use cairn_ha::host::Host;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const NAME: &str = "failover-check";
/// The key of the request, which lists the global ids of the volumes.
const ARRIVING: &str = "arriving";

impl Machines {
    fn checking_host(&self) -> Option<&Host> {
        self.host.as_ref().filter(|host| host.hook(NAME) != Ok(None))
    }

    /// Asks the peer with this fingerprint whether it would take the machines of these volumes.
    pub(super) async fn check_readiness(&self, survey: &Survey, volumes: &BTreeSet<u64>, peer: &str) -> Result<()> {
        let leaving = volumes.iter().filter_map(|id| survey.volumes.get(id));
        let of_machines = leaving.filter(|volume| volume.is_trusted && volume.machine.is_some());
        let global_ids = Vec::from_iter(of_machines.map(|volume| &volume.global_id));
        if global_ids.is_empty() || self.checking_host().is_none() {
            return Ok(());
        }
        let peer = self.site.peer(peer).await?;
        let mut link = self.site.connect(&peer).await?;
        let reason = match link.call_and_wait(&Request::Machines(json!({ ARRIVING: global_ids }))).await {
            Ok(_) => return Ok(()),
            Err(Error::Refused(reason)) => reason,
            Err(Error::Invalid(_)) => format!("its release does not know the hook `{NAME}`"),
            Err(error) => return Err(error),
        };
        Err(Error::Refused(format!("nothing was stopped, because cluster {} is not ready: {reason}", peer.name)))
    }

    /// Answers a peer's offers, or its question before a planned failover.
    pub(crate) async fn answer(&self, peer: &Peer, request: Value) -> Result<Reply> {
        let Some(arriving) = request[ARRIVING].as_array() else {
            return copies::receive(&self.site, peer, request).await;
        };
        let arriving = BTreeSet::from_iter(arriving.iter().filter_map(Value::as_str));
        let survey = Survey::read(&self.site).await?;
        let is_arriving = |id: u64| {
            survey.comes_from(id, &peer.fingerprint) && arriving.contains(survey.volumes[&id].global_id.as_str())
        };
        if survey.volumes.iter().any(|(id, volume)| !volume.is_trusted && is_arriving(*id)) {
            return Err(Error::Refused(format!("its administrator has not run `cairn ha accept {}`", peer.name)));
        }
        let host = self.checking_host().ok_or_else(|| Error::Refused(format!("its bridge lacks the hook `{NAME}`")))?;
        for (machine, volumes) in hook::by_machine(&survey, is_arriving) {
            hook::run(&self.site, host, &survey, NAME, &["check", machine], &volumes).await?;
        }
        Ok(Reply::Done)
    }
}
