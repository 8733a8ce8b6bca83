//! `cairn list-services`, and the words for the states of servers.

use crate::report::Report;
pub use cairn_admin::cluster::state_word;
pub(super) use cairn_admin::cluster::{mds_condition, mds_label, mds_word};

use crate::context::Context;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::cluster::{MetadataServer, Server};
use cairn_types::{HostId, Timestamp};
use cairn_wire::mds::{ClusterStat, CsInfo, MdsInfo};
use clap::Args;
use serde_json::json;
use std::net::{SocketAddr, TcpListener};

/// Options of `list-services`.
#[derive(Args, Debug)]
pub struct ListServicesArgs {
    /// Lists only the metadata servers on this host, with their directories.
    #[arg(short = 'M')]
    mds: bool,
    /// Lists only the chunk servers on this host, with their directories.
    #[arg(short = 'C')]
    cs: bool,
}

fn stat_of(context: &Context) -> Result<ClusterStat> {
    context.block_on(async |client| crate::context::stat(&client).await)
}

pub(super) fn cs_json(cs: &CsInfo) -> serde_json::Value {
    json!(Server::from(cs))
}

/// True when an address is one of this machine.
pub fn is_local(addr: SocketAddr) -> bool {
    TcpListener::bind((addr.ip(), 0)).is_ok()
}

/// The servers that `list-services` shows: all, or those of the kinds asked for that run on this machine.
fn services<'a>(stat: &'a ClusterStat, args: &ListServicesArgs, host: HostId) -> (Vec<&'a MdsInfo>, Vec<&'a CsInfo>) {
    let local = args.mds || args.cs;
    let mds = stat.mds.iter().filter(|m| !local || (args.mds && is_local(m.addr))).collect();
    let is_here = |cs: &CsInfo| cs.location.host == host || is_local(cs.addr);
    let cs = stat.cs.iter().filter(|c| !local || (args.cs && is_here(c))).collect();
    (mds, cs)
}

pub fn list_services(context: &Context, args: &ListServicesArgs) -> Result<Report> {
    let stat = stat_of(context)?;
    let (mds, cs) = services(&stat, args, context.host()?);
    let described: Vec<_> = mds.iter().map(|server| MetadataServer::new(&stat, server)).collect();
    let value = json!({"mds": described, "cs": Vec::from_iter(cs.iter().map(|it| cs_json(it)))});
    let mds = mds.iter().map(|it| ("MDS", it.mds.0, it.addr, mds_label(&stat, it), String::new(), &it.repository));
    let cs = cs.iter().map(|it| {
        ("CS", u64::from(it.cs.0), it.addr, state_word(it.state), it.stats.flags.to_string(), &it.repository)
    });
    let rows = mds.chain(cs).map(|(kind, id, addr, state, flags, repository)| {
        [kind.to_owned(), id.to_string(), addr.to_string(), state.to_owned(), flags, repository.clone()]
    });
    let rows = Vec::from_iter(rows);
    Ok(Report::new(value, |_| print_table(["TYPE", "ID", "ADDRESS", "STATE", "FLAGS", "REPOSITORY"], rows)))
}

/// `YYYY-MM-DD hh:mm:ss` in UTC.
pub(super) fn utc(time: Timestamp) -> String {
    let text = time.to_rfc3339();
    format!("{} {}", &text[..10], &text[11..19])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verbs::fixtures::{cluster, cs};
    use cairn_types::MdsId;
    use cairn_wire::mds::{MdsCondition, MdsLag};

    const HERE: &str = "127.0.0.1";
    /// An address for documentation (RFC 5737), which no machine has.
    const ELSEWHERE: &str = "192.0.2.1";

    fn mds(id: u64, ip: &str) -> MdsInfo {
        let addr = format!("{ip}:2510").parse().unwrap();
        MdsInfo { mds: MdsId(id), addr, voter: true, repository: "/mds".to_owned() }
    }

    #[test]
    fn each_state_of_a_metadata_server_has_its_word() {
        let mut stat = cluster((1..=8).map(|id| mds(id, HERE)).collect(), Vec::new());
        let ill = |id: u64, lag: MdsLag| (MdsId(id), MdsCondition { no_room: false, lag });
        stat.leader = Some(MdsId(1));
        // One that said that it stops does not answer either.
        stat.mds_silent = vec![MdsId(3), MdsId(4)];
        stat.mds_ill = vec![ill(4, MdsLag::Stopped), ill(5, MdsLag::Behind), ill(6, MdsLag::Silent)];
        stat.mds_ill.push(ill(7, MdsLag::Resync));
        stat.mds[7].voter = false;
        let words: Vec<&str> = stat.mds.iter().map(|server| mds_word(&stat, server)).collect();
        assert_eq!(words, ["leader", "follower", "silent", "stopped", "stale", "stale", "resyncing", "learner"]);
    }

    #[test]
    fn services_of_other_machines_are_left_out_when_those_of_this_one_are_asked_for() {
        let host = HostId([1; 16]);
        let other = HostId([2; 16]);
        let servers = vec![cs(1025, HERE, other), cs(1026, ELSEWHERE, host), cs(1027, ELSEWHERE, other)];
        let stat = cluster(vec![mds(1, HERE), mds(2, ELSEWHERE)], servers);
        let shown = |mds: bool, cs: bool| -> (Vec<u64>, Vec<u32>) {
            let (mds, cs) = services(&stat, &ListServicesArgs { mds, cs }, host);
            (mds.iter().map(|server| server.mds.0).collect(), cs.iter().map(|server| server.cs.0).collect())
        };
        assert_eq!(shown(false, false), (vec![1, 2], vec![1025, 1026, 1027]));
        assert_eq!(shown(true, false), (vec![1], vec![]));
        assert_eq!(shown(false, true), (vec![], vec![1025, 1026]));
        assert_eq!(shown(true, true), (vec![1], vec![1025, 1026]));
    }

    #[test]
    fn times_are_printed_in_utc() {
        assert_eq!(utc(Timestamp::from_nanos(0)), "1970-01-01 00:00:00");
        assert_eq!(utc(Timestamp::from_nanos(1_709_210_096_000_000_000)), "2024-02-29 12:34:56");
    }
}
