use crate::verbs::fixtures::{cluster, cs};
use cairn_admin::clocks::{ClockReport, WrongClock};
use cairn_admin::hardening::{Audit, UnsafeSetting};
use cairn_admin::network::paths::LostPath;
use cairn_admin::network::{NetworkFault, NetworkReport, ProbeResult, WaitingClient};
use cairn_alerts::{FailingChannel, Figures, Finding, Latency, RULES, Shortfall, Subject, Timeline, View};
use cairn_types::{CsId, HostId, LayerId, Level, MdsId, Timestamp, VolumeId};
use cairn_wire::mds::damage::{Loss, LossCause};
use cairn_wire::mds::jobs::{JobInfo, JobKind, JobState};
use cairn_wire::mds::layers::LongChain;
use cairn_wire::mds::risks::Risks;
use cairn_wire::mds::{ClusterEvent, ClusterHealth, CsFlags, CsState, MdsCondition, MdsInfo, MdsLag, Severity};
use clap::Parser;
use std::collections::BTreeSet;

const DIRECTORY: &str = "/srv/it's a \"disk\"; $(echo x) `echo y`\n*";

/// A host that loses large packets, a pair behind a firewall, and a client that waits.
fn troubled_network() -> NetworkReport {
    let fault = |hosts: &[&str], symptom| NetworkFault {
        hosts: hosts.iter().map(ToString::to_string).collect(),
        symptom,
        cause: "why".into(),
        addresses: Vec::new(),
        servers: Vec::new(),
    };
    let faults = vec![fault(&["a b"], ProbeResult::LargePacketsLost), fault(&["c", "d"], ProbeResult::Refused)];
    let client = WaitingClient { host: "a b".into(), purpose: "nbd".into(), subject: "vm 1".into(), seconds: 31 };
    let path = LostPath { host: "a b".into(), network: "second", address: "10.0.1.1".into(), cause: "why".into() };
    let mut report = NetworkReport { faults, waiting: vec![client], ..NetworkReport::default() };
    report.second.get_or_insert_default().lost.push(path);
    report
}

/// A fenced node with a dead link, and a failed group with a stray of each kind.
fn troubled_ha() -> cairn_ha::status::Status {
    use cairn_ha::model::{Kind, Stray};
    let mut ha = cairn_ha::status::example("fenced", "failed");
    ha.nodes[0].dead_links.push("eth1".into());
    let group = &mut ha.groups[0];
    for (name, kind) in [
        ("script", Kind::Script { script: "web".into(), args: vec![DIRECTORY.into()] }),
        ("unit", Kind::Unit { unit: r"app@a\x2db.service".into() }),
        ("domain", Kind::Domain { domain: "vm1".into() }),
        ("address", Kind::Address { address: "192.0.2.9/24".parse().unwrap(), interface: None }),
    ] {
        group.resources.push(cairn_ha::status::ResourceStatus {
            name: name.into(),
            kind,
            ..group.resources[0].clone()
        });
        group.strays.push(cairn_ha::status::StrayStatus::new(name, "node2", &Stray { runs: true, error: None }));
    }
    ha
}

/// A cluster in which nearly every rule applies.
fn troubled() -> View {
    let mds = |id| MdsInfo {
        mds: MdsId(id),
        addr: "127.0.0.1:2510".parse().unwrap(),
        voter: true,
        repository: DIRECTORY.into(),
    };
    let servers = (1025..1030).map(|id| cs(id, "127.0.0.1", HostId([1; 16])));
    let mut stat = cluster((1..=3).map(mds).collect(), servers.collect());
    for server in &mut stat.cs {
        server.repository = DIRECTORY.into();
        server.stats.used = 9;
        server.stats.capacity = 10;
        server.stats.chunks = 1;
    }
    stat.cs[0].state = CsState::Failed;
    stat.cs[0].stats.flags = CsFlags(0x1f);
    stat.cs[1].state = CsState::Inactive;
    stat.cs[1].draining = true;
    stat.cs[2].state = CsState::Draining;
    stat.cs[3].stats.flags = CsFlags::SLOW;
    stat.chunks.offline = 1;
    stat.chunks.blocked = 1;
    stat.chunks.degraded = 1;
    stat.damaged = 1;
    stat.used = 9;
    stat.capacity = 10;
    stat.health = ClusterHealth::Unknown;
    stat.stuck = Some("why".into());
    stat.mds_silent = vec![MdsId(2)];
    stat.mds_ill = vec![(MdsId(3), MdsCondition { no_room: true, lag: MdsLag::Behind })];
    let event = |(code, text): (&str, &str)| ClusterEvent {
        number: 1,
        wall_ns: 0,
        severity: Severity::Warning,
        code: code.into(),
        text: text.into(),
    };
    let events = [("MDS-3001", "no space"), ("MDS-4010", "CS#1028 on a is active; it is flapping")].map(event).to_vec();
    let job = |id, state| {
        let kind = JobKind::Merge { layer: LayerId(id), may_freeze: true };
        let subject = "vm1".to_owned();
        JobInfo { id, kind, subject, state, owner: None, done: 0, total: 0, error: None, created_ns: 0 }
    };
    let slow = Latency { read_us: 2e6, write_us: 0.0 };
    View {
        projects: vec![cairn_admin::projects::Project {
            name: "acme".into(),
            quota: Some(1),
            size: 1,
            ..Default::default()
        }],
        audit: Audit { found: vec![(UnsafeSetting::NVME, vec!["a b".into()])], ..Audit::default() },
        repair_warning: Some("why".into()),
        stat,
        timeline: Timeline { events, ..Timeline::default() },
        jobs: vec![job(1, JobState::Failed), JobInfo { error: Some("why".into()), ..job(2, JobState::Queued) }],
        level: Level::OLDEST_PEER,
        leader_level: Level::CURRENT,
        recovery_hold: true,
        losses: vec![Loss {
            place: Default::default(),
            owner: VolumeId(7),
            name: "vm1".into(),
            layer: None,
            is_sealed: false,
            is_frozen: false,
            clones: Vec::new(),
            ranges: vec![(0, 4096)],
            cause: LossCause::Damaged,
            older: None,
        }],
        quota: Some(1),
        shortfalls: vec![Shortfall { why: "why".into(), root: true, volume_count: 0, volumes: Vec::new() }],
        failing_channels: vec![FailingChannel { name: "ops".into(), error: "why".into() }],
        ha: troubled_ha(),
        drives: vec![cairn_hardware::health::Drive { health: "warning", wear_percent: Some(99), ..Default::default() }],
        protection: cairn_alerts::Protection {
            unprotected: vec!["volume vm1".into()],
            feeds: vec![cairn_objects::feeds::Backlog { refused: 1, ..Default::default() }],
            replications: ["late", "diverged"]
                .map(|state| cairn_bridge::replication::Replication {
                    volume: "vm 1".into(),
                    state,
                    late_ns: Some(0),
                    ..Default::default()
                })
                .to_vec(),
            mirrors: ["blocked", "in-sync"]
                .map(|state| cairn_bridge::mirror::Mirror {
                    volume: "vm 1".into(),
                    state,
                    failover_obstacle: Some("why".into()),
                    ..Default::default()
                })
                .to_vec(),
            split_machines: vec![cairn_bridge::replication::SplitMachine {
                failed_over: ["vm 1".into(), DIRECTORY.into()].into(),
                switched_over: ["vm 2".into()].into(),
                ..Default::default()
            }],
            unreachable_peers: vec![("b".into(), "why".into())],
            failing_policies: vec![("gold".into(), "why".into())],
            backups: cairn_backup::health::Health {
                deadlines: vec![(Timestamp::EPOCH, "vm 1".into())],
                failures: vec![(Timestamp::MAX, "vm 1".into())],
            },
        },
        unserved: cairn_alerts::Unserved {
            s3: true,
            iscsi_targets: vec!["db".into()],
            nvme_subsystems: vec!["db".into()],
        },
        services: [false, true]
            .map(|is_up| cairn_alerts::Service {
                kind: "s3".into(),
                host: "a b".into(),
                address: ([0, 0, 0, 0], 9000).into(),
                certificate: Some(cairn_alerts::ServedCertificate { path: DIRECTORY.into(), expires: 0, root: None }),
                is_up,
            })
            .to_vec(),
        duties: vec![cairn_admin::duties::Duty { state: "failing", since_ns: Some(0), ..Default::default() }],
        network: troubled_network(),
        arrivals: vec![cairn_admin::arrivals::Arrival {
            state: cairn_admin::arrivals::State::GivenUp,
            ..Default::default()
        }],
        long_chains: vec![LongChain { volume: VolumeId(7), name: "vm 1".into(), depth: 990 }],
        log_archive: cairn_admin::log_archive::LogArchive { lag_seconds: 60.0, ..Default::default() },
        risks: Risks {
            colocated_chunks: 1,
            colocated_example: Some("vm 1".into()),
            lost_writes: vec![(MdsId(3), 0)],
            slow_chunks: 1,
            slow_example: Some("vm 1".into()),
        },
        clocks: ClockReport {
            step_seconds: Some(90_000),
            wrong: vec![WrongClock { host: "a b".into(), offset_seconds: 600 }],
            ..ClockReport::default()
        },
        figures: Some(Figures {
            cluster: slow,
            disks: [(CsId(1028), slow)].into(),
            rebuild_seconds: [(CsId(1028), 3 * 86_400)].into(),
            full_at: Some(0),
        }),
    }
}

/// The findings of every rule and every event code.
fn all_findings() -> Vec<Finding> {
    let mut suspended = troubled();
    let mut empty = troubled();
    suspended.stat.brake = Some("mds.wd.max_offline_cs: why".into());
    empty.stat.cs.clear();
    let mut behind = troubled();
    behind.jobs = vec![JobInfo { error: None, ..behind.jobs[1].clone() }; 20];
    behind.timeline.now_ns = Timestamp::from_secs(3600);
    let conditions: Vec<_> = [troubled(), suspended, empty, behind].iter().flat_map(cairn_alerts::evaluate).collect();
    let outage = cairn_alerts::outage_alert("-test", "a", "why", 0);
    let seen: BTreeSet<&str> = conditions.iter().map(|it| it.rule).chain([outage.rule.as_str()]).collect();
    assert_eq!(seen, RULES.iter().map(|rule| rule.name).collect(), "the test must trigger every rule");
    let events = cairn_alerts::event_codes().flat_map(|code| cairn_alerts::explain_offline(code).unwrap().findings);
    conditions.into_iter().map(|it| it.finding).chain(events).chain([outage.explanation]).collect()
}

/// The findings about servers and jobs in each state, some of which no rule reports.
fn subject_findings() -> Vec<Finding> {
    use JobState::{Cancelled, Cancelling, Failed, Queued, Running};
    let mut view = troubled();
    view.stat.cs[4].state = CsState::Dropped;
    let job = |(id, state): (u64, JobState)| {
        // Job 6 continues the work of job 5.
        JobInfo {
            id,
            state,
            kind: JobKind::Merge { layer: LayerId(id.min(5)), may_freeze: true },
            ..view.jobs[0].clone()
        }
    };
    view.jobs = (1..).zip([Queued, Running, Cancelling, Cancelled, Failed, Failed]).map(job).collect();
    let subjects = (1025..1030).map(|id| Subject::ChunkServer(CsId(id))).chain((1..=6).map(Subject::Job));
    subjects.flat_map(|subject| cairn_alerts::explain_subject(&view, &subject).unwrap().findings).collect()
}

/// The arguments that a shell makes of each command.
fn split(commands: &BTreeSet<String>) -> Vec<Vec<String>> {
    let mut script = "systemd-escape() { printf %s \"$2\"; }\n".to_owned();
    commands.iter().for_each(|command| script += &format!("printf '%s\\0' {command}; printf '\\1'\n"));
    let output = std::process::Command::new("bash").args(["-ec", &script]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let words = |line: &str| line.split_terminator('\0').map(str::to_owned).collect();
    String::from_utf8(output.stdout).unwrap().split_terminator('\x01').map(words).collect()
}

#[test]
fn every_suggested_command_is_quoted_for_the_shell_and_accepted_by_the_parser() {
    let findings = all_findings().into_iter().chain(subject_findings());
    let commands = findings.flat_map(|it| it.commands).map(|it| it.command).collect();
    let lines = split(&commands);
    assert_eq!(lines.len(), commands.len());
    for words in lines {
        let is_whole = |word: &str| word.strip_suffix("/journal").unwrap_or(word).ends_with(DIRECTORY);
        assert!(words.iter().all(|word| !word.contains("/srv") || is_whole(word)), "{words:?}");
        match crate::Cli::try_parse_from(&words) {
            Err(error) if words[0] == "cairn" && error.use_stderr() => panic!("{words:?}: {error}"),
            _ => {}
        }
    }
}

#[test]
fn the_guide_lists_the_catalogue() {
    let row = |rule: &cairn_alerts::Rule| {
        let [name, severities, hold, description] = super::alert::rule_row(&rule.info(None));
        format!("| `{name}` | {severities} | {hold} | {description} |\n")
    };
    let rows: String = RULES.iter().map(row).collect();
    let table = format!("| Rule | Severity | Hold time | Condition |\n|---|---|---|---|\n{rows}\n");
    assert!(
        std::fs::read_to_string("../../../docs/guide/alerts.md").unwrap().contains(&table),
        "the guide needs:\n{table}"
    );
}
