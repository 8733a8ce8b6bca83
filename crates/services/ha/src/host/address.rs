//! Floating addresses, through `ip`. Each has a lifetime that ends with the lease, so the kernel removes it even if
//! both the agent and the supervisor are killed.

use super::HostError;
use super::announce::{Arp, Mac, advertise};
use super::drivers::Job;
use super::process::{self, Runner};
use crate::model::Address;
use cairn_macros::boxed;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// How often to look whether the kernel's duplicate address detection has ended.
const DAD_POLL_PERIOD: Duration = Duration::from_millis(200);
const PROBES: u32 = 3;
const PROBE_PERIOD: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct Link {
    ifindex: u32,
    ifname: String,
    #[serde(default)]
    flags: Vec<String>,
    /// The bridge or bond of which it is a port.
    master: Option<String>,
    /// Set for a link that leads into a container.
    link_netnsid: Option<i64>,
    #[serde(default)]
    address: String,
    #[serde(default)]
    addr_info: Vec<Assigned>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default)]
struct Assigned {
    local: Option<IpAddr>,
    dynamic: bool,
    tentative: bool,
    dadfailed: bool,
}

impl Link {
    fn mac(&self) -> Option<Mac> {
        let bytes: Option<Vec<u8>> = self.address.split(':').map(|it| u8::from_str_radix(it, 16).ok()).collect();
        bytes?.try_into().ok()
    }

    fn has_carrier(&self) -> bool {
        self.flags.iter().any(|flag| flag == "UP") && !self.flags.iter().any(|flag| flag == "NO-CARRIER")
    }
}

/// `object` is `link`, or `address` for the links with their addresses.
async fn links(runner: &Runner, object: &str) -> Result<Vec<Link>, HostError> {
    let json = runner.output(process::command("ip").args(["-json", object, "show"])).await?;
    serde_json::from_str(&json).map_err(|error| HostError::Failed(format!("read the output of ip: {error}")))
}

/// The ports of its guests give a bridge a carrier. So if it has other ports, one of those must have one too.
fn is_connected(links: &[Link], name: &str, is_tap: impl Fn(&str) -> bool) -> bool {
    let is_uplink = |it: &&Link| it.master.as_deref() == Some(name) && it.link_netnsid.is_none() && !is_tap(&it.ifname);
    let mut uplinks = links.iter().filter(is_uplink).peekable();
    links.iter().any(|link| link.ifname == name && link.has_carrier())
        && (uplinks.peek().is_none() || uplinks.any(Link::has_carrier))
}

/// For each of these interfaces, whether it exists, is up and has a carrier.
pub async fn carriers(runner: &Runner, interfaces: &[String]) -> Result<BTreeMap<String, bool>, HostError> {
    let links = if interfaces.is_empty() { Vec::new() } else { links(runner, "link").await? };
    let is_tap = |name: &str| std::path::Path::new("/sys/class/net").join(name).join("tun_flags").exists();
    Ok(interfaces.iter().map(|name| (name.clone(), is_connected(&links, name, is_tap))).collect())
}

pub struct Floating<'a> {
    pub job: &'a Job,
    pub address: Address,
    pub interface: Option<&'a str>,
}

impl Floating<'_> {
    async fn links(&self) -> Result<Vec<Link>, HostError> {
        links(&self.job.runner, "address").await
    }

    /// Where this host has the address.
    async fn find(&self) -> Result<Option<(Link, Assigned)>, HostError> {
        Ok(self.links().await?.into_iter().find_map(|link| {
            let assigned = link.addr_info.iter().find(|it| it.local == Some(self.address.ip))?.clone();
            Some((link, assigned))
        }))
    }

    #[boxed]
    pub async fn is_here(&self) -> Result<bool, HostError> {
        Ok(self.find().await?.is_some())
    }

    async fn owning_link(&self) -> Result<Link, HostError> {
        self.find()
            .await?
            .map(|(link, _)| link)
            .ok_or_else(|| HostError::Failed(format!("{} has disappeared", self.address.ip)))
    }

    /// The interface that is to get the address.
    async fn link(&self) -> Result<Link, HostError> {
        let allowed = self.job.settings.interfaces.iter().find(|it| self.interface.is_none_or(|name| name == *it));
        let name =
            allowed.ok_or_else(|| HostError::NotAllowed("this host did not join with that --interface".to_owned()))?;
        let link = self.links().await?.into_iter().find(|link| link.ifname == *name);
        link.ok_or_else(|| HostError::Failed(format!("the interface {name} does not exist")))
    }

    async fn assign(&self, verb: &str, link: &Link) -> Result<(), HostError> {
        let seconds = (self.job.trip_at.get().saturating_sub(process::now()) / 1000).max(1).to_string();
        // A deprecated IPv6 address is not chosen as the source of this host's own connections.
        let preferred = if self.address.ip.is_ipv6() { "0" } else { &seconds };
        let mut ip = process::command("ip");
        ip.args(["address", verb, &self.address.to_string(), "dev", &link.ifname]);
        self.job.runner.output(ip.args(["valid_lft", &seconds, "preferred_lft", preferred])).await.map(drop)
    }

    fn announce(&self, link: &Link) -> Result<(), HostError> {
        let Some(mac) = link.mac() else { return Ok(()) };
        let sent = match self.address.ip {
            IpAddr::V4(ip) => Arp::open(link.ifindex, mac).and_then(|arp| arp.announce(ip)),
            IpAddr::V6(ip) => advertise(link.ifindex, mac, ip),
        };
        sent.map_err(|error| HostError::Failed(format!("announce {} on {}: {error}", self.address.ip, link.ifname)))
    }

    async fn hook(&self, event: &str) -> Result<(), HostError> {
        let Some(hook) = self.job.host.hook("address")? else { return Ok(()) };
        let mut command = self.job.command(hook);
        command.args([event, &self.address.to_string()]);
        let outcome = self.job.runner.run(&mut command, &self.job.log("hook")).await;
        outcome.map_err(|error| HostError::Failed(format!("the hook `address {event}`: {error}")))
    }

    #[boxed]
    pub async fn check(&self) -> Result<(), HostError> {
        let link = self.link().await?;
        self.job.host.hook("address")?;
        if let Some((other, _)) = self.find().await? {
            return Err(HostError::Failed(format!(
                "{} is already in use on {} of this host",
                self.address.ip, other.ifname
            )));
        }
        // For IPv6 the kernel detects a duplicate when the address is added.
        let (IpAddr::V4(ip), Some(mac)) = (self.address.ip, link.mac()) else { return Ok(()) };
        let failed = |error| HostError::Failed(format!("probe for {ip} on {}: {error}", link.ifname));
        let arp = Arp::open(link.ifindex, mac).map_err(failed)?;
        for _ in 0..PROBES {
            arp.probe(ip).map_err(failed)?;
            self.job.runner.sleep(PROBE_PERIOD).await?;
            if let Some(other) = arp.conflict(ip) {
                return Err(HostError::Failed(format!(
                    "{ip} is already in use by {}",
                    other.map(|byte| format!("{byte:02x}")).join(":")
                )));
            }
        }
        Ok(())
    }

    #[boxed]
    pub async fn add(&self) -> Result<(), HostError> {
        let link = self.link().await?;
        if self.address.ip.is_ipv4() {
            // Otherwise, deleting the first address of a subnet deletes all others in it.
            let path = format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", link.ifname);
            if let Err(error) = std::fs::write(&path, "1") {
                tracing::warn!("could not write {path}: {error}");
            }
        }
        self.assign("add", &link).await?;
        loop {
            match self.find().await? {
                Some((_, Assigned { dadfailed: false, tentative: true, .. })) => {
                    self.job.runner.sleep(DAD_POLL_PERIOD).await?
                }
                Some((_, Assigned { dadfailed: false, .. })) => return Ok(()),
                // The kernel deletes a duplicate that has a lifetime.
                _ => return Err(HostError::Failed(format!("{} is already in use by another host", self.address.ip))),
            }
        }
    }

    /// Tells the network about an address that was added.
    #[boxed]
    pub async fn publish(&self) -> Result<(), HostError> {
        self.announce(&self.owning_link().await?)?;
        self.hook("up").await
    }

    /// Extends the lifetime to the present watchdog deadline.
    #[boxed]
    pub async fn extend(&self) -> Result<(), HostError> {
        self.assign("change", &self.owning_link().await?).await
    }

    /// Also repeats the announcement, for neighbors that missed it.
    #[boxed]
    pub async fn refresh(&self) -> Result<(), HostError> {
        let link = self.owning_link().await?;
        self.assign("change", &link).await?;
        self.announce(&link)
    }

    #[boxed]
    pub async fn remove(&self) -> Result<(), HostError> {
        // An address without a lifetime was added by someone else.
        if let Some((link, _)) = self.find().await?.filter(|(_, assigned)| assigned.dynamic) {
            let mut ip = process::command("ip");
            self.job.runner.output(ip.args(["address", "del", &self.address.to_string(), "dev", &link.ifname])).await?;
        }
        Ok(())
    }

    #[boxed]
    pub async fn withdraw(&self) -> Result<(), HostError> {
        self.hook("down").await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bridge_whose_cable_is_cut_has_no_link_although_its_guests_do() {
        let links: Vec<Link> = serde_json::from_str(
            r#"[{"ifindex": 1, "ifname": "cut", "flags": ["UP", "LOWER_UP"]},
                {"ifindex": 2, "ifname": "eth0", "flags": ["NO-CARRIER", "UP"], "master": "cut"},
                {"ifindex": 3, "ifname": "vnet0", "flags": ["UP", "LOWER_UP"], "master": "cut"},
                {"ifindex": 4, "ifname": "veth0", "flags": ["UP", "LOWER_UP"], "master": "cut", "link_netnsid": 0},
                {"ifindex": 5, "ifname": "bond0", "flags": ["UP", "LOWER_UP"]},
                {"ifindex": 6, "ifname": "eth1", "flags": [], "master": "bond0"},
                {"ifindex": 7, "ifname": "eth2", "flags": ["UP", "LOWER_UP"], "master": "bond0"}]"#,
        )
        .unwrap();
        let connected = ["cut", "eth0", "eth1", "missing", "bond0", "eth2"]
            .map(|name| is_connected(&links, name, |port| port.starts_with("vnet")));
        assert_eq!(connected, [false, false, false, false, true, true]);
    }
}
