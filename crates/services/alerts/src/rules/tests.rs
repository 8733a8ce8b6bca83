use super::*;
use crate::fixtures::view;
use crate::{FailingChannel, Figures, Latency, Shortfall};
use cairn_types::{CsId, LayerId, Level, MdsId, Timestamp};
use cairn_wire::mds::damage::{Loss, LossCause};
use cairn_wire::mds::jobs::{JobInfo, JobKind, JobState};
use cairn_wire::mds::{ClusterEvent, ClusterHealth, CsFlags, CsState, MdsCondition, MdsLag};

fn event(view: &mut View, second: u64, code: &str, text: &str) {
    let wall_ns = second * 1_000_000_000;
    let severity = cairn_wire::mds::Severity::Warning;
    assert!(crate::timeline::CODES.contains(&code), "the observer drops {code}, so no rule sees it");
    view.timeline.events.push(ClusterEvent { number: second, wall_ns, severity, code: code.into(), text: text.into() });
}

fn job(view: &mut View, state: JobState) {
    let id = view.jobs.len() as u64 + 1;
    let kind = JobKind::Merge { layer: LayerId(5), may_freeze: id == 1 };
    let subject = "vm1".to_owned();
    view.jobs.push(JobInfo { id, kind, subject, state, owner: None, done: 0, total: 0, error: None, created_ns: 0 });
}

fn queue(view: &mut View, count: usize, waited_seconds: u64) {
    for _ in 0..count {
        job(view, JobState::Queued);
    }
    view.timeline.now_ns = Timestamp::from_secs(waited_seconds);
}

fn unfenced_hypervisor(view: &mut View, accepted: &str) {
    view.ha = cairn_ha::status::example("up", "running");
    view.ha.nodes[0].libvirt_uri = Some("qemu:///system".into());
    view.ha.nodes[0].watchdog = "none".into();
    view.audit.hardening.accepted.insert(accepted.into());
}

fn hypervisor_with_watchdog(view: &mut View, kind: &str, actions: &str) {
    unfenced_hypervisor(view, "nvme");
    view.ha.nodes[0].watchdog = kind.into();
    view.ha.config.insert("WATCHDOG_ACTION".into(), actions.into());
}

fn long_chain(view: &mut View, depth: u32) {
    let volume = cairn_types::VolumeId(5);
    view.long_chains.push(cairn_wire::mds::layers::LongChain { volume, name: "vm1".to_owned(), depth });
}

fn arrival(view: &mut View, state: cairn_admin::arrivals::State) {
    view.arrivals.push(cairn_admin::arrivals::Arrival { state, ..Default::default() });
}

fn replication(view: &mut View, state: &'static str, late_ns: Option<u64>) {
    view.protection.replications.push(cairn_bridge::replication::Replication { state, late_ns, ..Default::default() });
}

fn feed(view: &mut View, waited_seconds: u64, refused: u64, is_overrun: bool) {
    view.timeline.now_ns = view.timeline.now_ns.max(cairn_types::Timestamp::from_secs(waited_seconds));
    let oldest_ms = Some(view.timeline.now_ns.as_millis() - waited_seconds * 1000);
    view.protection.feeds.push(cairn_objects::feeds::Backlog { oldest_ms, refused, is_overrun, ..Default::default() });
}

fn drive(view: &mut View, health: &'static str) {
    let host = "node1".into();
    let name = "bus/0".into();
    view.drives.push(cairn_hardware::health::Drive { host, name, health, ..Default::default() });
}

fn duty(view: &mut View, state: &'static str, since: u64) {
    view.duties.push(cairn_admin::duties::Duty { state, since_ns: Some(since * 1_000_000_000), ..Default::default() });
}

fn worn(view: &mut View, percent: u64) {
    drive(view, "ok");
    view.drives[0].wear_percent = Some(percent);
}

fn service(view: &mut View, kind: &str, is_up: bool, days_left: Option<u64>) {
    let certificate =
        days_left.map(|days| crate::ServedCertificate { path: "/a".into(), expires: days * 86_400, root: None });
    let address = ([10, 0, 0, view.services.len() as u8], 1).into();
    view.services.push(crate::Service { kind: kind.into(), host: "node1".into(), address, certificate, is_up });
}

fn mirror(view: &mut View, state: &'static str, obstacle: Option<&str>) {
    let failover_obstacle = obstacle.map(str::to_owned);
    view.protection.mirrors.push(cairn_bridge::mirror::Mirror { state, failover_obstacle, ..Default::default() });
}

fn stray(view: &mut View, runs: bool) {
    view.ha = cairn_ha::status::example("up", "running");
    let stray = cairn_ha::model::Stray { runs, error: None };
    view.ha.groups[0].strays.push(cairn_ha::status::StrayStatus::new("web", "node2", &stray));
}

fn dead_link(view: &mut View, is_in_use: bool) {
    view.ha = cairn_ha::status::example("up", "running");
    view.ha.nodes[0].dead_links.push("eth1".into());
    view.ha.groups[0].dead_link = is_in_use.then(|| "eth1".into());
}

fn figures(view: &mut View) -> &mut Figures {
    let disks = view.stat.cs.iter().map(|cs| (cs.cs, Latency::default())).collect();
    view.figures.insert(Figures { disks, ..Figures::default() })
}

fn ill(view: &mut View, ids: &[u64], no_room: bool, lag: MdsLag) {
    view.stat.mds_ill.extend(ids.iter().map(|id| (MdsId(*id), MdsCondition { no_room, lag })));
}

/// A change to a healthy cluster, and the alerts that follow.
type Case = (fn(&mut View), &'static str);

fn lose(view: &mut View) {
    view.losses.push(Loss {
        place: Default::default(),
        owner: cairn_types::VolumeId(7),
        name: "vm1".into(),
        layer: None,
        is_sealed: false,
        is_frozen: false,
        clones: Vec::new(),
        ranges: vec![(0, 4096)],
        cause: LossCause::Removed,
        older: None,
    });
}

fn split_machine(view: &mut View) {
    view.protection.split_machines.push(cairn_bridge::replication::SplitMachine {
        name: "db".into(),
        here: ["system".into()].into(),
        elsewhere: [("data".into(), "b".into())].into(),
        failed_over: ["data".into()].into(),
        switched_over: [].into(),
    });
}

/// Large packets between the first host and these others are lost.
fn lose_large_packets(view: &mut View, peers: &[u32]) {
    use cairn_wire::mds::network::{Fault, Host, NetworkStatus, ProbeOutcome};
    let host = |cs: &CsInfo| Host { name: cs.location.host_name.clone(), is_relayed: false };
    let first = &view.stat.cs[0];
    let servers =
        vec![(cairn_types::NodeId::Cs(first.cs), first.addr), (cairn_types::NodeId::Mds(MdsId(2)), first.addr)];
    let fault = Fault { host: 0, peers: peers.to_vec(), symptom: ProbeOutcome::LargeLost, is_partial: false, servers };
    let hosts = view.stat.cs.iter().map(host).collect();
    view.network = cairn_admin::network::describe(&NetworkStatus { hosts, faults: vec![fault], ..Default::default() });
}

fn lose_paths(view: &mut View) {
    let lost = ["first", "second"].map(|network| cairn_admin::network::paths::LostPath {
        host: "node0".into(),
        network,
        address: "10.0.1.1".into(),
        cause: format!("The {network} network fails."),
    });
    view.network.second.get_or_insert_default().lost = lost.into();
}

fn wait(view: &mut View) {
    let client = cairn_admin::network::WaitingClient {
        host: "node0".into(),
        purpose: "nbd".into(),
        subject: "volume vm1".into(),
        seconds: 31,
    };
    view.network.waiting.push(client);
}

fn wrong_clock(view: &mut View, agreed_ns: Option<u64>) {
    view.clocks.agreed_ns = agreed_ns;
    view.clocks.wrong.push(cairn_admin::clocks::WrongClock { host: "node1".into(), offset_seconds: 94_608_000 });
}

#[test]
fn a_fault_of_the_network_names_the_host_and_the_cause_and_blames_no_server() {
    let found = conditions(|view| {
        lose_large_packets(view, &[1, 2]);
        wait(view);
        view.stat.cs[0].stats.flags = CsFlags::FLAPPING;
        view.stat.mds_silent.push(MdsId(2));
    });
    let ids: Vec<String> = found.iter().map(Condition::id).collect();
    assert_eq!(ids, ["io-waiting:node0", "network-fault:node0"]);
    assert!(found.iter().all(|it| it.finding.cause.contains("MTU at node0")), "{found:?}");
    let clock = conditions(|view| wrong_clock(view, Some(1))).remove(0);
    assert_eq!(clock.summary, "The clock of node1 is 3 years ahead");
}

#[rustfmt::skip]
const CASES: &[Case] = &[
    (|_| {}, ""),
    (
        |v| {
            figures(v);
        },
        "",
    ),
    (lose, "data-lost CRITICAL"),
    (|v| v.stat.chunks.offline = 1, "chunks-offline SUPER-CRITICAL"),
    (|v| v.stat.chunks.blocked = 1, "writes-blocked SUPER-CRITICAL"),
    (|v| v.stat.chunks.urgent = 1, "chunks-degraded WARNING"),
    (|v| feed(v, 900, 0, false), ""),
    (|v| feed(v, 901, 0, false), "s3-feed-late WARNING"),
    (|v| feed(v, 0, 1, false), "s3-feed-late WARNING"),
    (|v| feed(v, 0, 0, true), "s3-feed-late WARNING"),
    (|v| replication(v, "ok", Some(u64::MAX)), ""),
    (|v| replication(v, "ok", Some(1)), "replication-late WARNING"),
    (|v| mirror(v, "in-sync", None), ""),
    (|v| mirror(v, "in-sync", Some("no witness")), "failover-unavailable WARNING"),
    (|v| mirror(v, "stalled", None), "mirror-degraded WARNING"),
    (|v| mirror(v, "blocked", Some("no witness")), "mirror-degraded WARNING"),
    (|v| replication(v, "diverged", Some(1)), "replication-diverged WARNING"),
    (|v| lose_large_packets(v, &[1]), "network-fault:node0_node1 WARNING"),
    (|v| lose_large_packets(v, &[1, 2]), "network-fault:node0 CRITICAL"),
    (lose_paths, "network-path-lost:node0 WARNING"),
    (wait, "io-waiting:node0 CRITICAL"),
    (|v| wrong_clock(v, Some(1)), "clock-wrong:node1 WARNING"),
    (|v| wrong_clock(v, None), "clock-wrong:node1 CRITICAL"),
    (|v| v.clocks.step_seconds = Some(-90_000), "clock-stepped WARNING"),
    (|v| v.risks.colocated_example = Some("volume vm".into()), "replicas-colocated WARNING"),
    (|v| v.risks.slow_example = Some("volume vm".into()), "fast-replicas-missing WARNING"),
    (|v| v.log_archive.lag_seconds = 10.0, "log-archive-behind WARNING"),
    (|v| v.risks.lost_writes = vec![(MdsId(3), 0)], "metadata-writes-lost:3 WARNING"),
    (|v| v.risks.lost_writes = vec![(MdsId(2), 0), (MdsId(3), 0)],
        "metadata-writes-lost:2 CRITICAL, metadata-writes-lost:3 CRITICAL"),
    (|v| { v.risks.lost_writes = vec![(MdsId(3), 0)]; v.timeline.now_ns = Timestamp::from_secs(8 * 86_400) }, ""),
    (split_machine, "machine-split WARNING"),
    (|v| v.protection.unreachable_peers.push(("b".into(), "why".into())), "peer-unreachable WARNING"),
    (|v| v.protection.failing_policies.push(("gold".into(), "why".into())), "policy-failing WARNING"),
    (|v| v.protection.backups.deadlines.extend([(Timestamp::EPOCH, "vm1".into()), (Timestamp::MAX, "vm2".into())]),
        "backup-overdue WARNING"),
    (|v| v.protection.backups.failures.push((Timestamp::MAX, "vm1".into())), "backup-failed WARNING"),
    (|v| v.protection.unprotected.push("volume vm1".into()), "protection-missing WARNING"),
    (|v| duty(v, "failing", 700), "duty-failing WARNING"),
    (|v| duty(v, "stalled", 700), "duty-failing WARNING"),
    (|v| duty(v, "failing", 701), ""),
    (|v| duty(v, "waiting", 0), ""),
    (|v| v.unserved.s3 = true, "s3-gateway-missing CRITICAL"),
    (|v| v.unserved.iscsi_targets.push("db".into()), "iscsi-gateway-missing CRITICAL"),
    (|v| v.unserved.nvme_subsystems.push("db".into()), "nvme-gateway-missing CRITICAL"),
    (|v| v.stat.damaged = 1, "replicas-damaged WARNING"),
    (|v| event(v, 990, "MDS-3001", "no space"), "allocation-failing CRITICAL"),
    (|v| event(v, 900, "MDS-3001", "no space"), ""),
    (|v| v.stat.stuck = Some("why".into()), "repair-stuck WARNING"),
    (|v| (v.stat.brake, v.stat.stuck) = (Some("why".into()), Some("why".into())), "repair-suspended CRITICAL"),
    (|v| (v.stat.cs[0].state, v.stat.chunks.standby) = (CsState::Inactive, 7), "chunk-server-down:1025 WARNING"),
    (|v| v.stat.cs[0].state = CsState::Offline, "chunk-server-down:1025 CRITICAL"),
    (|v| v.stat.cs[0].state = CsState::Failed, "chunk-server-down:1025 CRITICAL"),
    (|v| (v.stat.cs[0].state, v.stat.cs[0].stats.flags) = (CsState::Dropped, CsFlags::BROKEN), ""),
    (|v| v.stat.cs[0].stats.flags = CsFlags::DAMAGED, "disk-errors:1025 WARNING"),
    (|v| v.stat.cs[0].stats.flags = CsFlags::TIMEOUT, "disk-errors:1025 CRITICAL"),
    (|v| v.stat.cs[0].stats.flags = CsFlags::SLOW, "chunk-server-slow:1025 WARNING"),
    (|v| v.stat.cs[0].stats.flags = CsFlags::FLAPPING, "chunk-server-flapping:1025 WARNING"),
    (|v| event(v, 900, "MDS-4010", "CS#1026 on b is active; it is flapping"), "chunk-server-flapping:1026 WARNING"),
    (|v| event(v, 300, "MDS-4010", "CS#1026 on b is active; it is flapping"), ""),
    (
        |v| {
            event(v, 350, "MON-4013", "CS#1026 on b was stopped");
            event(v, 890, "MDS-4010", "CS#1026 on b is unreachable and inactive");
            event(v, 900, "MDS-4010", "CS#1026 on b is active; it is flapping");
        },
        "",
    ),
    (|v| drive(v, "warning"), "drive-failing:node1.bus-0 WARNING"),
    (|v| drive(v, "unknown"), ""),
    (|v| worn(v, 79), ""),
    (|v| worn(v, 80), "drive-worn:node1.bus-0 WARNING"),
    (|v| worn(v, 120), "drive-worn:node1.bus-0 CRITICAL"),
    (|v| service(v, "s3", false, None), ""),
    (|v| service(v, "nfs", false, None), "gateway-down:nfs.10.0.0.0-1 WARNING"),
    (
        |v| {
            service(v, "iscsi", true, None);
            service(v, "iscsi", false, None)
        },
        "gateway-down:iscsi.10.0.0.1-1 WARNING",
    ),
    (|v| service(v, "mgmt", true, Some(29)), ""),
    (|v| service(v, "mgmt", true, Some(28)), "certificate-expiring:mgmt.10.0.0.0-1 WARNING"),
    (|v| service(v, "nbd", true, Some(0)), "certificate-expiring:nbd.10.0.0.0-1 CRITICAL"),
    (|v| service(v, "nbd", false, Some(0)), ""),
    (|v| v.stat.cs.clear(), "no-chunk-servers WARNING"),
    (|v| v.stat.mds_silent = vec![MdsId(2)], "metadata-server-down:2 CRITICAL"),
    (
        |v| {
            v.stat.mds[1].voter = false;
            ill(v, &[2], false, MdsLag::Stopped)
        },
        "metadata-server-down:2 WARNING",
    ),
    (|v| ill(v, &[2], false, MdsLag::Resync), "metadata-server-lagging:2 WARNING"),
    (|v| ill(v, &[2], true, MdsLag::None), "metadata-disk-full:2 WARNING"),
    (|v| ill(v, &[2, 3], true, MdsLag::None), "metadata-disk-full:2 CRITICAL, metadata-disk-full:3 CRITICAL"),
    (|v| v.quota = Some(500), ""),
    (|v| v.quota = Some(440), "quota-reached WARNING"),
    (|v| v.quota = Some(400), "quota-reached CRITICAL"),
    (|v| v.projects = vec![project(899, 899)], ""),
    (|v| v.projects = vec![project(900, 0)], "project-quota:acme WARNING"),
    (|v| v.projects = vec![project(10, 900)], "project-quota:acme WARNING"),
    (|v| v.repair_warning = Some("One host holds 9 B".to_owned()), "repair-space-low WARNING"),
    (
        |v| {
            job(v, JobState::Queued);
            v.jobs[0].error = Some("no space".to_owned())
        },
        "agent-missing WARNING, job-waiting:1 WARNING",
    ),
    (|v| v.stat.used = 3199, ""),
    (|v| v.stat.used = 3200, "cluster-full WARNING"),
    (|v| v.stat.used = 3800, "cluster-full CRITICAL"),
    (|v| v.stat.cs[0].stats.used = 800, "chunk-server-full:1025 WARNING"),
    (|v| v.stat.cs[0].stats.used = 950, "chunk-server-full:1025 CRITICAL"),
    (|v| v.stat.cs[0].stats.capacity = 0, ""),
    (
        |v| v.shortfalls.push(Shortfall { why: "why".into(), root: true, volume_count: 0, volumes: Vec::new() }),
        "placement-unmet WARNING",
    ),
    (|v| v.stat.cs[0].state = CsState::Draining, "drain-stalled:1025 WARNING"),
    (|v| (v.stat.cs[0].state, v.stat.chunks.replicating) = (CsState::Draining, 1), ""),
    (|v| job(v, JobState::Queued), "agent-missing WARNING"),
    (|v| queue(v, 20, 599), "agent-missing WARNING"),
    (|v| queue(v, 19, 600), "agent-missing WARNING"),
    (|v| queue(v, 20, 600), "agent-missing WARNING, job-backlog WARNING"),
    (|v| long_chain(v, 949), "chain-long WARNING"),
    (|v| long_chain(v, 950), "chain-long CRITICAL"),
    (|v| arrival(v, cairn_admin::arrivals::State::Copying), ""),
    (|v| arrival(v, cairn_admin::arrivals::State::Waiting), "arrival-waiting CRITICAL"),
    (|v| job(v, JobState::Failed), "job-failed:1 WARNING"),
    (
        |v| {
            job(v, JobState::Failed);
            job(v, JobState::Done)
        },
        "",
    ),
    (
        |v| {
            job(v, JobState::Failed);
            v.timeline.now_ns = Timestamp::from_secs(v.timeline.now_ns.as_secs() * 1000)
        },
        "",
    ),
    (|v| v.recovery_hold = true, "recovery-hold WARNING"),
    (|v| v.level = Level::OLDEST_PEER, "upgrade-unfinished WARNING"),
    (|v| unfenced_hypervisor(v, "nvme"), "unsafe-setting WARNING"),
    (|v| unfenced_hypervisor(v, "no-watchdog"), ""),
    (|v| hypervisor_with_watchdog(v, "software", "netfilter"), "unsafe-setting WARNING"),
    (|v| hypervisor_with_watchdog(v, "software", "none,reboot"), "unsafe-setting WARNING"),
    (|v| hypervisor_with_watchdog(v, "software", "netfilter,reboot"), ""),
    (|v| hypervisor_with_watchdog(v, "device", "netfilter"), ""),
    (|v| v.failing_channels.push(FailingChannel { name: "a".into(), error: "b".into() }), "channel-failing:a WARNING"),
    (|v| v.ha = cairn_ha::status::example("up", "failed"), "ha-resource-down:web CRITICAL"),
    (|v| v.ha = cairn_ha::status::example("fenced", "running"), "ha-node-down:node1 WARNING"),
    (|v| v.ha = cairn_ha::status::example("drained", "stopped"), ""),
    (|v| stray(v, true), "ha-resource-stray:web CRITICAL"),
    (|v| stray(v, false), "ha-resource-stray:web WARNING"),
    (|v| dead_link(v, true), "ha-link-down:node1 CRITICAL"),
    (|v| dead_link(v, false), "ha-link-down:node1 WARNING"),
    (|v| v.stat.health = ClusterHealth::Unknown, "health-unknown UNKNOWN"),
    (|v| figures(v).cluster.write_us = 1.5e6, "io-latency SUPER-CRITICAL"),
    (|v| figures(v).disks.get_mut(&CsId(1026)).unwrap().read_us = 3e5, "disk-slow:1026 WARNING"),
    (
        |v| {
            figures(v).disks.remove(&CsId(1026));
        },
        "metrics-missing:1026 UNKNOWN",
    ),
    (|v| figures(v).rebuild_seconds = [(CsId(1026), 49 * 3600)].into(), "rebuild-slow:1026 WARNING"),
    (|v| figures(v).rebuild_seconds = [(CsId(1026), 48 * 3600)].into(), ""),
    (|v| figures(v).full_at = Some(10 * 86_400), "space-forecast WARNING"),
    (|v| figures(v).full_at = Some(20 * 86_400), ""),
];

fn conditions(change: impl FnOnce(&mut View)) -> Vec<Condition> {
    let mut view = view();
    change(&mut view);
    evaluate(&view)
}

#[test]
fn each_state_raises_exactly_its_alerts() {
    for (index, (change, expected)) in CASES.iter().enumerate() {
        let name = |it: &Condition| format!("{} {}", it.id(), it.finding.severity.label());
        assert_eq!(conditions(change).iter().map(name).collect::<Vec<_>>().join(", "), *expected, "case {index}");
    }
}

#[test]
fn unknown_health_is_put_down_to_a_mass_silence_until_the_next_election() {
    let mut view = crate::fixtures::view();
    view.stat.health = ClusterHealth::Unknown;
    let cause = |view: &View| crate::evaluate(view).remove(0).into_alert(1000, 1000).explanation.cause;
    event(&mut view, 990, "MDS-4017", "3 of 4 chunk servers do not reach the metadata leader");
    assert_eq!(cause(&view), "3 of 4 chunk servers do not reach the metadata leader.");
    event(&mut view, 995, "JRN-1036", "MDS#2 at 127.0.0.1:2510 is the leader");
    assert!(cause(&view).starts_with("The metadata leader is new"), "{}", cause(&view));
}

#[test]
fn an_offline_server_is_not_called_unneeded_while_other_replicas_are_damaged() {
    let mut view = view();
    view.stat.cs[0].state = CsState::Offline;
    assert!(evaluate(&view)[0].finding.effect.ends_with("No chunk needs this server any more."));
    view.stat.damaged = 2;
    assert!(evaluate(&view)[0].finding.effect.ends_with("may have the last intact copy of damaged blocks."));
}

/// Trouble, and what then hides it from its rule.
type Worsening = (fn(&mut View), fn(&mut View));

#[rustfmt::skip]
const WORSENINGS: &[Worsening] = &[
    (|v| v.stat.chunks.degraded = 1, |v| v.stat.chunks.blocked = 1),
    (|v| v.stat.chunks.blocked = 1, |v| v.stat.chunks.offline = 1),
    (|v| v.stat.chunks.offline = 1, |v| v.stat.counting = true),
    (|v| v.stat.cs[0].state = CsState::Offline, |v| v.stat.health = ClusterHealth::Unknown),
    (|v| v.stat.stuck = Some("why".into()), |v| v.stat.brake = Some("why".into())),
    (|v| v.stat.cs[0].stats.flags = CsFlags::BROKEN, |v| v.stat.cs[0].state = CsState::Offline),
    (|v| v.stat.cs[0].stats.used = 990, |v| v.stat.cs[0].state = CsState::Inactive),
    (|v| v.stat.cs[0].state = CsState::Draining, |v| v.stat.cs[0].state = CsState::Failed),
    (|v| figures(v).disks.get_mut(&CsId(1026)).unwrap().read_us = 3e5, |v| { figures(v).disks.remove(&CsId(1026)); }),
    (|v| figures(v).cluster.write_us = 1.5e6, |v| v.stat.chunks.offline = 1),
    (|v| figures(v).cluster.write_us = 1.5e6, |v| v.figures = None),
    (|v| figures(v).full_at = Some(1), |v| v.stat.used = 4000),
    (|v| ill(v, &[2], true, MdsLag::None), |v| v.stat.mds_silent = vec![MdsId(2)]),
    (|v| ill(v, &[2], false, MdsLag::Behind), |v| v.stat.mds_silent = vec![MdsId(2)]),
    (|v| replication(v, "ok", Some(1)), |v| replication(v, "diverged", Some(1))),
    (|v| mirror(v, "in-sync", Some("no witness")), |v| mirror(v, "blocked", None)),
    (|v| mirror(v, "disconnected", None), |v| mirror(v, "copying", None)),
    (|v| job(v, JobState::Failed), |v| { job(v, JobState::Failed); job(v, JobState::Running) }),
    (|v| v.ha = cairn_ha::status::example("up", "failed"), |v| v.ha = cairn_ha::status::example("up", "starting")),
    (|v| dead_link(v, false), |v| v.ha = cairn_ha::status::example("fenced", "running")),
    (|v| service(v, "s3", true, Some(1)), |v| service(v, "s3", false, Some(1))),
];

#[test]
fn an_alert_outlasts_what_hides_its_trouble_and_ends_in_a_healthy_cluster() {
    let mut healthy = view();
    figures(&mut healthy);
    for (index, (trouble, hide)) in WORSENINGS.iter().enumerate() {
        let alert = conditions(trouble).remove(0).into_alert(0, 0);
        let mut hidden = healthy.clone();
        hide(&mut hidden);
        assert!(evaluate(&hidden).iter().all(|it| it.id() != alert.id) && is_masked(&hidden, &alert), "case {index}");
    }
    for alert in CASES.iter().flat_map(|(change, _)| conditions(change)).map(|it| it.into_alert(0, 0)) {
        assert!(!is_masked(&healthy, &alert), "{}", alert.id);
    }
}

#[test]
fn the_prometheus_rules_cover_every_built_in_rule() {
    let file = std::fs::read_to_string("../../../packaging/prometheus/cairn.rules.yml").unwrap();
    for Rule { name, .. } in RULES {
        assert!(file.contains(&format!("# {name}\n      - alert: ")), "cairn.rules.yml has no rule for {name}");
    }
}

#[test]
fn the_catalogue_lists_the_severities_that_each_rule_raises() {
    let when_stopped = |change: &fn(&mut View)| {
        conditions(|view| {
            change(view);
            view.ha.stage = Some(Stage::StopServers);
        })
    };
    let all: Vec<Condition> =
        CASES.iter().flat_map(|(change, _)| [conditions(change), when_stopped(change)].concat()).collect();
    assert!(all.iter().all(|condition| !condition.finding.commands.is_empty()));
    for rule in RULES.iter().filter(|rule| rule.name != OUTAGE) {
        let seen: std::collections::BTreeSet<_> =
            all.iter().filter(|it| it.rule == rule.name).map(|it| it.finding.severity).collect();
        assert_eq!(Vec::from_iter(seen), rule.severities, "{}", rule.name);
    }
}

#[test]
fn a_server_that_is_down_is_explained_with_its_times_and_its_neighbors() {
    let finding = |neighbor: CsState| {
        let mut found = conditions(|view| {
            view.stat.cs[1].location = view.stat.cs[0].location.clone();
            view.stat.cs[0].state = CsState::Inactive;
            view.stat.cs[1].state = neighbor;
            event(view, 900, "MON-4013", "CS#1025 on node0 was stopped");
        });
        found.remove(0).finding
    };
    let alone = finding(CsState::Active);
    assert!(alone.cause.contains("was stopped and has been down since 1970-01-01 00:15:00 UTC"), "{alone:?}");
    assert!(alone.cause.contains("suspect the process") && alone.effect.contains("1970-01-01 00:20:00"), "{alone:?}");
    assert!(finding(CsState::Inactive).cause.contains("suspect the host"));
}

#[test]
fn what_a_planned_stop_causes_is_no_emergency_and_lost_data_still_is() {
    let severities = |stage: Option<Stage>| {
        let found = conditions(|view| {
            lose(view);
            view.ha.stage = stage;
            view.unserved.s3 = true;
            view.stat.chunks.offline = 1;
        });
        let of = |rule: &str| found.iter().find(|it| it.rule == rule).expect(rule).finding.severity;
        let outage = outage_alert_in(stage, "stor1", "node1", "why", 0);
        [of("s3-gateway-missing"), of("chunks-offline"), outage.severity, of("data-lost")]
    };
    assert_eq!(severities(None), [Critical, SuperCritical, SuperCritical, Critical]);
    assert_eq!(severities(Some(Stage::StopClients)), [Warning, SuperCritical, SuperCritical, Critical]);
    assert_eq!(severities(Some(Stage::StopServers)), [Warning, Warning, Warning, Critical]);
}

#[test]
fn no_remedy_starts_the_sandboxed_agent_on_an_ha_node() {
    let found = conditions(|view| {
        view.ha = cairn_ha::status::example("stopped", "stopped");
        job(view, JobState::Queued);
    });
    let commands = found.iter().flat_map(|it| &it.finding.commands).map(|it| it.command.as_str());
    let starts: Vec<&str> = commands.filter(|it| it.starts_with("systemctl start")).collect();
    assert_eq!(starts, ["systemctl start cairn-ha-agent@stor1"; 2]);
}

#[test]
fn a_stray_domain_is_shut_down_in_the_libvirt_of_its_node() {
    let found = conditions(|view| {
        stray(view, true);
        view.ha.groups[0].resources[0].kind = cairn_ha::model::Kind::Domain { domain: "vm1".into() };
        view.ha.nodes[0].name = "node2".into();
        view.ha.nodes[0].libvirt_uri = Some("qemu:///system?socket=/run/a".into());
        view.ha.nodes[0].watchdog = "device".into();
    });
    let commands: Vec<&str> = found[0].finding.commands.iter().map(|it| it.command.as_str()).collect();
    assert_eq!(commands, ["cairn -c stor1 ha status", "virsh -c 'qemu:///system?socket=/run/a' shutdown vm1"]);
}

#[test]
fn each_disk_flag_has_its_own_remedy() {
    for ((flag, letter, _), remedy) in
        CsFlags::KNOWN.into_iter().zip(["disk replace 1025", "doctor cs", "journalctl -k", "lsblk", "/journal"])
    {
        let finding = conditions(|view| view.stat.cs[0].stats.flags = flag).remove(0).finding;
        assert!(finding.cause.contains(&format!("(flag {letter})")), "{finding:?}");
        assert!(finding.commands.iter().any(|it| it.command.contains(remedy)), "{finding:?}");
    }
}

fn project(size: u64, stored: u64) -> cairn_admin::projects::Project {
    let name = "acme".to_owned();
    cairn_admin::projects::Project { name, quota: Some(1000), size, stored: Some(stored), ..Default::default() }
}
