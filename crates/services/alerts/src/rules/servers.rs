//! Rules about chunk servers, their disks and metadata servers.

use super::Condition;
use crate::Severity::{Critical, Unknown, Warning};
use crate::{Finding, Subject, View, utc};
use cairn_admin::risks::AbsentReplicas;
use cairn_types::Timestamp;
use cairn_types::text::shell_quote;
use cairn_wire::mds::{ClusterHealth, CsFlags, CsInfo, CsState, MdsInfo, MdsLag};

const PROBATION: &str = "It is on probation, and gets no replica that another server can take.";

/// The systemd unit of the server in a directory, as a shell word.
pub(super) fn unit(template: &str, directory: &str) -> String {
    format!("\"{template}@$(systemd-escape --path {})\"", shell_quote(directory))
}

fn since(time: Option<Timestamp>) -> String {
    time.map_or_else(String::new, |at| format!(" since {}", utc(at.as_secs())))
}

pub(super) fn none(view: &View) -> Vec<Condition> {
    if view.servers().next().is_some() {
        return Vec::new();
    }
    let finding = Finding::new(Warning, "No chunk server has joined the cluster.", "The cluster cannot store data.")
        .run("cairn disk create DEVICE_OR_MOUNT_POINT", "On each storage host, add its disks");
    Condition::of_cluster("The cluster has no chunk servers", finding)
}

pub(super) fn health_unknown(view: &View) -> Vec<Condition> {
    if view.stat.health != ClusterHealth::Unknown {
        return Vec::new();
    }
    let effect = "The states of servers and chunks may be out of date.";
    let finding = match view.timeline.mass_silence() {
        Some(event) => Finding::new(Unknown, format!("{}.", event.text), format!("{effect} Repair and moves wait."))
            .run("cairn mds list", "Find the leader, and check its network and the power of the silent hosts"),
        None => Finding::new(
            Unknown,
            "The metadata leader is new and has not heard from every chunk server. This lasts 8 seconds after an \
             election, or as long as servers keep arriving. If it persists, elections keep recurring.",
            effect,
        )
        .run(
            "cairn event list --code JRN-1036",
            "List the elections; frequent ones indicate a network or disk problem",
        ),
    };
    Condition::of_cluster("The health of the cluster is unknown", finding)
}

pub(super) fn down(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let id = cs.cs;
        let host = &cs.location.host_name;
        let since = since(view.timeline.down_since_ns(cs));
        let is_rejected = view.timeline.was_rejected(cs);
        let mut cause = match cs.state {
            _ if is_rejected => {
                format!("{id} on {host} was rejected, because its store lacks writes. It is down{since}.")
            }
            CsState::Failed => {
                format!("The disk of {id} on {host} failed a write or a flush. It serves nothing{since}.")
            }
            _ if view.timeline.was_stopped(cs) => format!("{id} on {host} was stopped and has been down{since}."),
            _ => format!("{id} on {host} ({}) has been unreachable{since}.", cs.addr),
        };
        let mut neighbors = view.servers().filter(|it| it.location.host == cs.location.host && it.cs != id).peekable();
        if cs.stats.flags.has(CsFlags::FLAPPING) {
            cause += " It is flapping, and may be back in a moment.";
        } else if cs.state != CsState::Failed && !is_rejected && neighbors.peek().is_some() {
            cause += if neighbors.any(|other| other.state.serves()) {
                " Other servers of that host respond, so suspect the process or its disk."
            } else {
                " No server of that host responds, so suspect the host or its network."
            };
        }
        let severity = if cs.state == CsState::Inactive { Warning } else { Critical };
        let unit = unit("cairn-csd", &cs.repository);
        let finding = Finding::new(severity, cause, down_effect(view, cs))
            .run(format!("journalctl -u {unit} -n 50"), format!("On {host}, read its log"))
            .run(format!("systemctl restart {unit}"), format!("On {host}, start it again"))
            .run(format!("cairn cs run -r {}", shell_quote(&cs.repository)), "Or start it without systemd")
            .run(format!("cairn cs delete {} -f --dry-run", id.0), "Show what would be lost without it");
        let finding = if is_rejected {
            finding.run(
                format!("cairn cs salvage -r {}", shell_quote(&cs.repository)),
                format!("Or, on {host}, stop it, keep what it has, and start it again"),
            )
        } else {
            finding
        };
        let finding = if cs.draining {
            finding.run(format!("cairn disk delete {}", id.0), "If it is lost, finish its removal")
        } else {
            replace(finding, cs, "If the disk is lost")
        };
        let predicate = match cs.state {
            CsState::Failed => "has failed",
            CsState::Offline => "is offline",
            _ => "is down",
        };
        Condition::of_server(cs, predicate, finding)
    };
    view.down_servers().map(condition).collect()
}

fn down_effect(view: &View, cs: &CsInfo) -> String {
    let chunks = &view.stat.chunks;
    let io = match chunks.blocked + chunks.offline {
        0 => "Reads and writes continue on other replicas.",
        _ => "Some chunks have too few reachable replicas, and their I/O waits.",
    };
    let rebuild = match (cs.state, view.timeline.rebuild_at_ns(cs)) {
        _ if view.stat.brake.is_some() => "Automatic repair is suspended.".to_owned(),
        (CsState::Inactive, Some(at)) => {
            format!("Unless the server returns, the rebuild of its replicas starts at about {}.", utc(at.as_secs()))
        }
        (CsState::Inactive, None) => "Its replicas are rebuilt once it is down for mds.wd.offline_tout.".to_owned(),
        _ => match AbsentReplicas::of(&view.stat) {
            AbsentReplicas::MayBeLastIntact => "Keep its disk, which may have the last intact copy of damaged blocks.",
            AbsentReplicas::Missed => "Its replicas are rebuilt on other servers where possible.",
            AbsentReplicas::Replaced => "No chunk needs this server any more.",
        }
        .to_owned(),
    };
    let drain = if cs.draining { " Its removal waits for chunks that have no other replica." } else { "" };
    format!("{io} {rebuild}{drain}")
}

pub(super) fn replace(finding: Finding, cs: &CsInfo, when: &str) -> Finding {
    let purpose = format!("{when}, attach a new one to {} and run this there", cs.location.host_name);
    finding.run(format!("cairn disk replace {} NEW_DEVICE_OR_MOUNT_POINT", cs.cs.0), purpose)
}

pub(super) fn flapping(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let host = &cs.location.host_name;
        let effect = "Writes to its chunks pause for up to 3 seconds each time, and its replicas must catch up.";
        let (cause, effect) = if cs.stats.flags.has(CsFlags::FLAPPING) {
            ("has stopped answering again and again", format!("{effect} {PROBATION}"))
        } else {
            ("disconnected and returned more than three times in 10 minutes", effect.to_owned())
        };
        let finding = Finding::new(Warning, format!("{} on {host} {cause}.", cs.cs), effect)
            .run(
                format!("journalctl -u {} -n 200", unit("cairn-csd", &cs.repository)),
                format!("On {host}, read its log"),
            )
            .run("ip -s link", format!("On {host}, look for network errors"));
        Condition::of_server(cs, "is flapping", finding)
    };
    let is_flapping = |cs: &&CsInfo| view.timeline.is_flapping(cs) || cs.stats.flags.has(CsFlags::FLAPPING);
    view.servers().filter(is_flapping).map(condition).collect()
}

pub(super) fn slow(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let host = &cs.location.host_name;
        let finding = Finding::new(
            Warning,
            format!(
                "{} on {host} answered writes or reads over 100 ms later than other servers, for 15 seconds.",
                cs.cs
            ),
            format!("{PROBATION} Volumes that it held up go on without it where a spare server exists."),
        )
        .run("cairn event list --code MDS-4015", "Show which client it held up, and by how much")
        .run("vmstat 1 5", format!("On {host}, look for swapping and a lack of CPU"))
        .run("ip -s link", format!("On {host}, look for network errors"))
        .run("journalctl -k -p warning -n 100", format!("On {host}, read the kernel log"));
        Condition::of_server(cs, "is slow", replace(finding, cs, "If its disk is the cause"))
    };
    view.servers().filter(|cs| cs.stats.flags.has(CsFlags::SLOW)).map(condition).collect()
}

pub(super) fn disk_errors(view: &View) -> Vec<Condition> {
    let condition = |cs: &CsInfo| {
        let flags = || CsFlags::KNOWN.into_iter().filter(|(flag, ..)| cs.stats.flags.has(*flag));
        let causes: Vec<String> = flags().map(|(_, letter, what)| format!("{what} (flag {letter})")).collect();
        let severity = if cs.stats.flags.of_disk() == CsFlags::DAMAGED { Warning } else { Critical };
        let cause = format!("On {} on {}, {}.", cs.cs, cs.location.host_name, causes.join(", and "));
        let mut finding = flags().fold(Finding::new(severity, cause, ""), |it, (flag, ..)| flag_remedy(it, cs, flag));
        finding.effect += "The flags clear when the server restarts.";
        let restart = format!("systemctl restart {}", unit("cairn-csd", &cs.repository));
        let finding = finding.run(restart, "When the cause is fixed, restart the server");
        Condition::of_server(cs, &format!("has disk errors (flags {})", cs.stats.flags), finding)
    };
    view.servers().filter(|cs| cs.stats.flags.of_disk() != CsFlags::default()).map(condition).collect()
}

fn flag_remedy(mut finding: Finding, cs: &CsInfo, flag: CsFlags) -> Finding {
    let host = &cs.location.host_name;
    let directory = shell_quote(&cs.repository);
    let kernel_log = |it: Finding| it.run("journalctl -k -p warning -n 100", format!("On {host}, read the kernel log"));
    match flag {
        CsFlags::BROKEN => {
            finding.effect += "Failed reads are served from other replicas; a failed write stops the server. ";
            replace(kernel_log(finding), cs, "To replace the disk")
        }
        CsFlags::DAMAGED => {
            finding.effect += "A replica with a corrupt block is rebuilt from another one. ";
            let finding = finding
                .run("cairn event list --code MDS-5001", "List the corrupt blocks")
                .run(format!("cairn doctor cs {directory} --deep"), "With the server stopped, verify every block");
            replace(finding, cs, "If the disk keeps corrupting blocks")
        }
        CsFlags::TIMEOUT => {
            finding.effect += "Requests waited for 30 seconds, which points to the cable, controller or hypervisor. ";
            replace(kernel_log(finding), cs, "If the disk keeps stalling")
        }
        CsFlags::JOURNAL => {
            finding.effect += "The server serves nothing, because its store is incomplete without the journal. ";
            let link = shell_quote(format!("{}/journal", cs.repository));
            let finding = finding.run(format!("ls -lL {link}"), format!("On {host}, see whether the SSD is mounted"));
            replace(kernel_log(finding), cs, "If the SSD is lost")
        }
        _ => {
            finding.effect += "The server cannot start until its disk is attached and mounted. ";
            finding
                .run("lsblk -f", format!("On {host}, see whether the disk is attached"))
                .run("findmnt --verify", "Check /etc/fstab")
                .run(format!("ls {directory}"), "Mount the disk, then check that the directory is back")
                .run(format!("cairn disk replace {} NEW_DEVICE_OR_MOUNT_POINT", cs.cs.0), "If the disk is lost")
        }
    }
}

pub(super) fn mds_condition(mds: &MdsInfo, predicate: &str, finding: Finding) -> Condition {
    Condition::new(Subject::MetadataServer(mds.mds), format!("{} at {} {predicate}", mds.mds, mds.addr), finding)
}

/// How many voters there are, how many satisfy `is_good`, and how many form a quorum.
fn votes(view: &View, is_good: impl Fn(&MdsInfo) -> bool) -> (usize, usize, usize) {
    let voters = || view.stat.mds.iter().filter(|mds| mds.voter);
    (voters().count(), voters().filter(|mds| is_good(mds)).count(), voters().count() / 2 + 1)
}

pub(super) fn mds_log(finding: Finding, mds: &MdsInfo) -> Finding {
    let command = format!("journalctl -u {} -n 50", unit("cairn-mdsd", &mds.repository));
    finding.run(command, format!("On {}, read its log", mds.addr.ip()))
}

pub(super) fn mds_down(view: &View) -> Vec<Condition> {
    let (all, up, quorum) = votes(view, |mds| !view.is_mds_down(mds.mds));
    let condition = |mds: &MdsInfo| {
        let how = if view.mds_condition(mds.mds).lag == MdsLag::Stopped { "stopped" } else { "unreachable" };
        let cause =
            format!("{} at {} has been {how}{}.", mds.mds, mds.addr, since(view.timeline.mds_down_since_ns(mds.mds)));
        let (severity, risk) = if mds.voter && up <= quorum {
            (Critical, "One more failure stops all changes of the metadata.")
        } else {
            (Warning, "The quorum is not at risk yet.")
        };
        let effect = format!("{up} of {all} voting metadata servers are up, and {quorum} are needed. {risk}");
        let finding = mds_log(Finding::new(severity, cause, effect), mds)
            .run(format!("systemctl restart {}", unit("cairn-mdsd", &mds.repository)), "On that host, start it again")
            .run(format!("cairn mds run -r {}", shell_quote(&mds.repository)), "Or start it without systemd")
            .run(format!("cairn mds delete {}", mds.mds.0), "If it is lost, remove it first")
            .run("cairn node join --mds", "Then create a new one, on a host that has none");
        mds_condition(mds, "is down", finding)
    };
    view.stat.mds.iter().filter(|mds| view.is_mds_down(mds.mds)).map(condition).collect()
}

pub(super) fn mds_lagging(view: &View) -> Vec<Condition> {
    let condition = |mds: &MdsInfo| {
        let how = match view.mds_condition(mds.mds).lag {
            MdsLag::Behind => "is far behind in the log",
            MdsLag::Silent => "accepts no log entries",
            MdsLag::Resync => "is receiving a full copy of the metadata",
            MdsLag::None | MdsLag::Stopped => return None,
        };
        let finding = Finding::new(
            Warning,
            format!("{} {how}. If this lasts, its disk or its network is slow, or its disk is full.", mds.mds),
            "It does not help to commit changes, so the cluster tolerates one failure less.",
        );
        let space = format!("df -h {}", shell_quote(&mds.repository));
        Some(mds_condition(mds, "is lagging", mds_log(finding, mds).run(space, "On that host, check the free space")))
    };
    view.stat.mds.iter().filter(|mds| !view.is_mds_down(mds.mds)).filter_map(condition).collect()
}

pub(super) fn mds_full(view: &View) -> Vec<Condition> {
    let is_full = |mds: &MdsInfo| view.mds_condition(mds.mds).no_room;
    let (_, with_space, quorum) = votes(view, |mds| !is_full(mds));
    let condition = |mds: &MdsInfo| {
        let (severity, effect) = if with_space < quorum {
            (Critical, "No majority has free space, so new files, volumes and chunks are refused.")
        } else {
            (Warning, "It runs on its reserve, and falls behind once that is used up.")
        };
        let cause = format!("The file system of {} on {} has less than 64 MiB free.", mds.repository, mds.addr.ip());
        let purpose =
            "On that host, check the disk and free 128 MiB or more; deleting data in the cluster does not help";
        let finding =
            Finding::new(severity, cause, effect).run(format!("df -h {}", shell_quote(&mds.repository)), purpose);
        mds_condition(mds, "is low on disk space", finding)
    };
    view.stat.mds.iter().filter(|mds| is_full(mds)).map(condition).collect()
}
