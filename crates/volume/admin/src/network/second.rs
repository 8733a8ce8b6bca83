//! Gives a cluster its second network, and takes it away.

use super::paths::{self, SecondNetwork};
use crate::nodes::event;
use crate::{Error, Result, cluster};
use cairn_client::{LocalClient, roster};
use cairn_env_real::networks::{AddressPair, Networks, Side};
use cairn_env_real::trust::Roster;
use cairn_macros::boxed;
use cairn_types::Network;
use cairn_wire::mds::Severity;
use serde::Deserialize;
use std::net::IpAddr;
use utoipa::ToSchema;

/// They share a record with the keys of the hosts.
const PAIRS_MAX: usize = 1000;

/// The addresses of the hosts on a second network.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecondNetworkSetting {
    /// Each is `FIRST=SECOND`: the two addresses of a host, or two subnets in which each host has the same number.
    pub pairs: Vec<String>,
    /// Keeps the second network for rebuilds, for as long as the first one works. Default: as it is.
    #[schema(nullable = false)]
    pub repair: Option<bool>,
    /// Adds to the present setting instead of replacing it.
    #[serde(default)]
    pub add: bool,
}

/// Every process follows within seconds, and keeps its links.
#[boxed]
pub async fn set(client: &LocalClient, setting: &SecondNetworkSetting) -> Result<SecondNetwork> {
    if !(1..=PAIRS_MAX).contains(&setting.pairs.len()) {
        return Err(Error::Invalid(format!("give 1 to {PAIRS_MAX} pairs, such as 10.0.0.0/24=10.0.1.0/24")));
    }
    let given = setting.pairs.iter().map(|text| parse_pair(text)).collect::<Result<Vec<_>>>()?;
    let stat = cluster::stat(client).await?;
    let servers: Vec<IpAddr> = paths::server_addresses(&stat).collect();
    let edit = |networks: &mut Networks| {
        networks.pairs.retain(|pair| setting.add && !given.contains(pair));
        networks.pairs.extend(&given);
        networks.is_for_repair = setting.repair.unwrap_or(networks.is_for_repair);
        validate(networks, &servers)
    };
    update(client, &edit).await?;
    paths::report(client).await?.ok_or_else(|| Error::Refused("the second network was removed meanwhile".to_owned()))
}

/// The links return to the first network.
#[boxed]
pub async fn unset(client: &LocalClient) -> Result<()> {
    let edit = |networks: &mut Networks| {
        networks.pairs.clear();
        networks.is_for_repair = false;
        Ok(())
    };
    update(client, &edit).await
}

async fn update(client: &LocalClient, edit: &dyn Fn(&mut Networks) -> Result<()>) -> Result<()> {
    let lost = paths::report(client).await?.map_or(Vec::new(), |report| report.lost);
    let change = |roster: &mut Roster| {
        let before = roster.networks.clone();
        let networks = &mut roster.networks;
        edit(networks)?;
        if *networks == before {
            return Ok(None);
        }
        if before.pairs.iter().any(|pair| !networks.pairs.contains(pair))
            && let Some(path) = lost.iter().find(|path| path.network == Side::First.name())
        {
            return Err(Error::Refused(format!("the second network is needed until this is repaired: {}", path.cause)));
        }
        networks.revision += 1;
        let pairs = super::abbreviated_list(&Vec::from_iter(networks.pairs.iter().map(format_pair)));
        let purpose = if networks.is_for_repair { ", for rebuilds" } else { "" };
        let what = if pairs.is_empty() { "removed".to_owned() } else { format!("set to {pairs}{purpose}") };
        Ok(event(Severity::Info, "NET-1001", format!("the second network was {what}")))
    };
    roster::update(client, change).await.map(drop)
}

pub(crate) fn format_pair(pair: &AddressPair) -> String {
    match pair.first.single().zip(pair.second.single()) {
        Some((first, second)) => format!("{first}={second}"),
        None => format!("{}={}", pair.first, pair.second),
    }
}

pub(crate) fn parse_pair(text: &str) -> Result<AddressPair> {
    let invalid = |why: &str| Error::Invalid(format!("{text:?}: {why}"));
    let parse = |part: &str| {
        let network = Network::parse(part.trim());
        let network = network.ok_or_else(|| invalid("each side is an IP address without a port, or a subnet"))?;
        let ip = network.ip();
        if ip.is_unspecified() || ip.is_multicast() || matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()) {
            return Err(invalid("other hosts cannot connect to such an address"));
        }
        Ok(network)
    };
    let sides = text.split_once('=');
    let (first, second) = sides.ok_or_else(|| invalid("write FIRST=SECOND, as in 10.0.0.0/24=10.0.1.0/24"))?;
    let first = parse(first)?;
    let second = parse(second)?;
    if first.ip().is_ipv4() != second.ip().is_ipv4() || first.ip().is_loopback() != second.ip().is_loopback() {
        return Err(invalid("both sides must be of one kind: IPv4, IPv6 or loopback"));
    }
    if first.host_bits() != second.host_bits() {
        return Err(invalid("the two subnets differ in size"));
    }
    if first.with_host_of(second.ip()) != first.ip() {
        return Err(invalid("a host has the same number in both subnets; for one host, leave the prefix lengths out"));
    }
    Ok(AddressPair { first, second })
}

fn validate(networks: &Networks, servers: &[IpAddr]) -> Result<()> {
    if networks.pairs.len() > PAIRS_MAX {
        return Err(Error::Invalid(format!("a cluster has at most {PAIRS_MAX} pairs; pair whole subnets")));
    }
    let all: Vec<Network> = networks.pairs.iter().flat_map(|pair| [pair.first, pair.second]).collect();
    for (index, one) in all.iter().enumerate() {
        if let Some(other) = all[..index].iter().find(|other| other.contains(one.ip()) || one.contains(other.ip())) {
            return Err(Error::Invalid(format!("{other} and {one} overlap; name each address once")));
        }
    }
    let server_on = |side| servers.iter().find(|ip| networks.locate(**ip).is_some_and(|(found, _)| found == side));
    if let Some(ip) = server_on(Side::Second) {
        return Err(Error::Invalid(format!("a server has the address {ip}, so that belongs before the `=`")));
    }
    if server_on(Side::First).is_none() {
        return Err(Error::Invalid("no server has any of the first addresses; see `cairn mds list`".to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(line: &str) -> Result<()> {
        let pairs = line.split(' ').map(parse_pair).collect::<Result<_>>()?;
        validate(&Networks { pairs, ..Networks::default() }, &[[10, 0, 0, 1].into()])
    }

    #[test]
    fn pairs_that_cannot_work_are_refused_with_the_cause() {
        check("10.0.0.0/24=10.0.1.0/24 10.0.2.7=10.0.3.9 fd00::/64=fd01::/64").unwrap();
        for (line, cause) in [
            ("10.0.1.0/24", "FIRST=SECOND"),
            ("10.0.0.1=10.0.1.1:2510", "without a port"),
            ("10.0.0.1=0.0.0.0", "cannot connect"),
            ("10.0.0.1=fd00::1", "one kind"),
            ("10.0.0.1=127.0.0.1", "one kind"),
            ("10.0.0.0/24=10.1.0.0/16", "differ in size"),
            ("10.0.0.1/24=10.0.1.7/24", "same number"),
            ("10.0.0.1=10.0.0.1", "overlap"),
            ("10.0.0.0/24=10.0.1.0/24 10.0.2.1=10.0.1.1", "overlap"),
            ("10.0.1.0/24=10.0.0.0/24", "belongs before"),
            ("10.0.2.0/24=10.0.3.0/24", "no server"),
        ] {
            assert!(check(line).unwrap_err().to_string().contains(cause), "{line}");
        }
    }
}
