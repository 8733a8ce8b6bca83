//! The members of a multi-cluster: finding volumes in them, and running commands there.

use crate::net::link::IfBusy;
use crate::net::message::{CommandOutput, Location, Reply, Request, RouteRequest, RouteResponse, expect_reply};
use crate::peers;
use crate::site::{Site, optional};
use cairn_admin::{Error, Result};
use cairn_env_real::runtime::timeout;
use cairn_macros::boxed;
use std::time::Duration;

/// How long the members are asked about a name that this cluster has too. Unreachable ones are not asked at all.
const LOCAL_WAIT_MAX: Duration = Duration::from_secs(1);
const REMOTE_WAIT_MAX: Duration = Duration::from_secs(5);

impl Site {
    /// What a name, or the volume in `VOLUME@SNAPSHOT`, stands for in this cluster.
    pub(crate) async fn locate_here(&self, name: &str) -> Result<Option<Location>> {
        let mut found = optional(self.tracked_by_name(name).await)?;
        if let (None, Some((volume, _))) = (&found, name.rsplit_once('@')) {
            found = optional(self.tracked_by_name(volume).await)?;
        }
        let Some(tracked) = found else { return Ok(None) };
        let is_primary = tracked.source().is_none();
        Ok(Some(Location { cluster: self.name().await?, global_id: tracked.global_id, is_primary }))
    }
}

/// The names of the other members that the bridge has not found unreachable, and of those that it has.
#[boxed]
pub async fn names(site: &Site) -> Result<(Vec<String>, Vec<String>)> {
    let members = peers::last_seen(&site.store).await?.into_iter().filter(|peer| peer.member);
    let (up, down): (Vec<_>, Vec<_>) = members.partition(|peer| peer.error.is_none());
    Ok((up.into_iter().map(|peer| peer.name).collect(), down.into_iter().map(|peer| peer.name).collect()))
}

/// The member in which a volume is writable; this cluster is preferred. A number is an id of this cluster only.
#[boxed]
pub async fn locate(site: &Site, name: &str) -> Result<Location> {
    let here = site.locate_here(name).await?;
    let (up, down) = names(site).await?;
    let is_here = here.as_ref().is_some_and(|here| here.is_primary);
    let is_id = name.split('@').next().is_some_and(|volume| volume.parse::<u64>().is_ok());
    let asked = match (is_id, is_here) {
        (true, _) => Vec::new(),
        (_, true) => up,
        _ => [up, down].concat(),
    };
    let ask = async |member: &String| {
        let answer = async {
            let mut link = site.connect(&site.peer_named(member).await?).await?;
            expect_reply!(link.call(&Request::Locate { name: name.to_owned() }).await?, Reply::Located(it) => it)
        };
        let answer = timeout(if is_here { LOCAL_WAIT_MAX } else { REMOTE_WAIT_MAX }, answer).await;
        answer.ok().and_then(Result::ok).map(|found| found.map(|it| Location { cluster: member.clone(), ..it }))
    };
    let answers = futures::future::join_all(asked.iter().map(ask)).await;
    let missing: Vec<&str> = asked.iter().zip(&answers).filter(|it| it.1.is_none()).map(|it| it.0.as_str()).collect();
    let found: Vec<Location> = here.into_iter().chain(answers.into_iter().flatten().flatten()).collect();
    let Some(first) = found.first() else {
        let note = if missing.is_empty() { String::new() } else { format!("; {} did not answer", missing.join(", ")) };
        return Err(Error::NotFound(format!("no member has a volume `{name}`{note}")));
    };
    if let Some(other) = found.iter().find(|other| other.global_id != first.global_id) {
        return Err(Error::Refused(format!(
            "`{name}` names different volumes: {} in {} and {} in {}; give the global id instead",
            first.global_id, first.cluster, other.global_id, other.cluster
        )));
    }
    let primary = found.iter().find(|it| it.is_primary);
    // Otherwise a command that is meant for the primary would reach a replica.
    if primary.is_none() && !missing.is_empty() {
        let missing = missing.join(", ");
        return Err(Error::Refused(format!("the primary of `{name}` was not found; {missing} did not answer")));
    }
    Ok(primary.unwrap_or(first).clone())
}

/// Runs a `cairn` command in a member, or through the bridge of this cluster if that is named.
#[boxed]
pub async fn command(site: &Site, cluster: &str, words: Vec<String>) -> Result<CommandOutput> {
    let mut link = if cluster == site.name().await? {
        site.connect_home().await?
    } else {
        site.connect_with(&site.peer_named(cluster).await?, IfBusy::Wait).await?
    };
    expect_reply!(link.call_and_wait(&Request::Command { words }).await?, Reply::Output(it) => it)
}

/// Starts to move a volume here, or has a snapshot exported. Either can be attached when this returns. Returns the
/// member that it comes from; none if it is here already.
#[boxed]
pub async fn bring_here(site: &Site, name: &str) -> Result<Option<String>> {
    let here = site.name().await?;
    let from = locate(site, name).await?.cluster;
    if from == here {
        return Ok(None);
    }
    let verb = if name.contains('@') { ["export", "create"] } else { ["volume", "move"] };
    let words = [verb[0], verb[1], &format!("--to={here}"), "--", name].map(str::to_owned).to_vec();
    let output = command(site, &from, words).await?;
    if output.code != 0 {
        return Err(Error::Refused(format!("bring {name} here from cluster {from}: {}", output.stderr.trim())));
    }
    Ok(Some(from))
}

/// Has a member answer a request to the API.
#[boxed]
pub async fn route(site: &Site, cluster: &str, request: RouteRequest) -> Result<RouteResponse> {
    let mut link = site.connect_with(&site.peer_named(cluster).await?, IfBusy::Wait).await?;
    expect_reply!(link.call_and_wait(&Request::Route(request)).await?, Reply::Routed(it) => it)
}
