//! `cairn replication …`: replication and disaster recovery.

use super::noted;
use super::{mirrors, or_dash, print_notes, with_site};
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::units::{format_seconds, format_time, period, rate};
use anyhow::{Result, anyhow};
use cairn_bridge::mirror::{self, Destination, NewMirror};
use cairn_bridge::replication::{
    self, Failback, Failover, GroupDetails, GroupDisk, GroupPoint, NewReplication, RecoveryTest, Replication,
    ReplicationRule, ReplicationSubject, Switched, TestClone, TransferProgress,
};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_types::{Timestamp, VolumeId, format_size};
use clap::{Args, Subcommand, ValueEnum};

/// Commands for replication. Volumes with the same tag `vm` are cut, tested and switched together.
#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    /// Replicates a volume, or every volume with a tag, to a peer. Run it again to change the given settings.
    #[command(add = Facts::changes("POST /replications", Destroys::More).for_operators())]
    Create(Settings),
    /// Changes a replication, as `create` does.
    #[command(add = Facts::changes("POST /replications", Destroys::More).for_operators())]
    Set(Settings),
    /// Lists the replications to and from this cluster, with the age of the newest recovery point.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows a virtual machine's disks, its lag, its recovery points and its last test.
    #[command(add = Facts::READS.for_operators())]
    Show {
        /// The value of the tag `vm`, or a volume.
        group: String,
    },
    /// Lists the rules that replicate by tag.
    #[command(add = Facts::READS.for_viewers())]
    Rules,
    /// Takes a recovery point now, and returns when it has arrived.
    #[command(add = Facts::changes("POST /replications/sync", Destroys::Nothing).for_operators())]
    Sync {
        /// The volumes.
        #[arg(required = true, add = Mark::Volume)]
        volumes: Vec<String>,
    },
    /// Compares both sides of a mirror by checksums, and repairs the secondary. The volume stays in use and in sync.
    #[command(add = Facts::changes("POST /mirrors/{volume}/verify", Destroys::Nothing).for_operators())]
    Verify {
        /// Name or id of the primary.
        #[arg(add = Mark::Volume)]
        volume: String,
        /// Only sets the time between verifications, such as 7d; 0 ends the schedule.
        #[arg(long, value_name = "TIME", value_parser = period)]
        every: Option<u64>,
        /// Returns when the verification has been asked for.
        #[arg(long, conflicts_with = "every")]
        no_wait: bool,
    },
    /// Ends a replication. The replica stays in the peer, locked.
    #[command(add = Facts::changes("DELETE /replications", Destroys::Nothing).for_operators())]
    Delete {
        /// What was replicated.
        #[command(flatten)]
        subject: Subject,
        /// The peer. Default: all.
        #[arg(long, value_name = "CLUSTER")]
        to: Option<String>,
    },
    /// In the cluster of the replicas: clones a recovery point, or a mirror's present state. Replication goes on.
    #[command(add = Facts::changes("POST /replications/test", Destroys::Nothing).for_operators())]
    Test {
        /// The replicas.
        #[command(flatten)]
        group: Group,
        /// The recovery point. Default: the newest.
        #[arg(long, value_name = "NAME")]
        point: Option<String>,
        /// What is appended to the name of each clone.
        #[arg(long, default_value = "-test", allow_hyphen_values = true)]
        suffix: String,
        /// Also starts the HA domains of the machine on the clones, without network.
        #[arg(long)]
        start: bool,
    },
    /// Makes the replicas writable and the primaries replicas. Nothing is lost; stop the clients first.
    #[command(add = Facts::changes("POST /replications/failover", Destroys::Named).for_operators())]
    Failover {
        /// The volumes.
        #[command(flatten)]
        group: Group,
        /// The cluster that takes over. Without it, volumes that have failed over already are refused.
        #[arg(long, value_name = "CLUSTER")]
        to: Option<String>,
        /// In the cluster of the replicas: takes over without the primaries, and so without their latest writes.
        #[arg(long)]
        force: bool,
        /// The recovery point to take over with. Default: the newest.
        #[arg(long, value_name = "NAME", requires = "force")]
        point: Option<String>,
    },
    /// Makes the secondaries of synchronously replicated volumes the primaries. Nothing is lost.
    #[command(add = Facts::changes("POST /mirrors/{volume}/switchover", Destroys::Nothing).for_operators())]
    Switchover {
        /// The volumes. Their clients in the old primary's cluster lose them.
        #[command(flatten)]
        group: Group,
        /// The cluster that takes over. Without it, volumes that have failed over already are refused.
        #[arg(long, value_name = "CLUSTER")]
        to: Option<String>,
    },
    /// Returns volumes to the cluster that they came from. What only that had is kept as a snapshot.
    #[command(add = Facts::changes("POST /replications/failback", Destroys::Named).for_operators())]
    Failback {
        /// The volumes.
        #[command(flatten)]
        group: Group,
        /// Only makes the original volumes replicas, so that they catch up while the other side stays in use.
        #[arg(long)]
        prepare: bool,
    },
}

/// The settings of a replication.
#[derive(Args, Debug)]
pub struct Settings {
    /// What to replicate.
    #[command(flatten)]
    subject: Subject,
    /// The peer.
    #[arg(long, value_name = "CLUSTER")]
    to: String,
    /// When the peer gets a write.
    #[arg(long, value_enum, default_value = "async")]
    mode: Mode,
    /// Time between recovery points, from 10s. Default: 15m.
    #[arg(long, value_name = "TIME", value_parser = period)]
    every: Option<u64>,
    /// Recovery points that the peer keeps. Default: 4.
    #[arg(long, value_name = "N")]
    keep: Option<u16>,
    /// Most bytes per second for each volume, such as 10M.
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    bandwidth_limit: Option<u64>,
    /// Confirms the deletion of the recovery points beyond a lower --keep.
    #[arg(short, long)]
    yes: bool,
}

/// Kinds of replication.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Mode {
    /// With the next recovery point.
    Async,
    /// Before the write is acknowledged.
    Sync,
}

/// A volume or a tag.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Subject {
    /// Name or id of the volume.
    #[arg(add = Mark::Volume)]
    volume: Option<String>,
    /// Every volume that has this tag, now or later.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = cairn_command::lists::tag)]
    tag: Option<String>,
}

/// Volumes that bring their virtual machine's other volumes along.
#[derive(Args, Debug)]
pub struct Group {
    /// Names or ids of the volumes.
    #[arg(required_unless_present = "vm", add = Mark::Volume)]
    volumes: Vec<String>,
    /// The replicated volumes whose tag `vm` has this value; may be repeated.
    #[arg(long, value_name = "NAME")]
    vm: Vec<String>,
    /// Leaves out the other volumes with the same tag `vm`.
    #[arg(long)]
    alone: bool,
    /// Agrees to leave a part of a machine behind.
    #[arg(short, long)]
    yes: bool,
}

impl Group {
    fn switch_mirrors(&self, context: &Context, force: bool, to: Destination) -> Result<Report> {
        let switch = mirror::Switch { volumes: self.volumes.clone(), alone: self.alone, force, to };
        mirrors::switch(context, switch, &self.vm, self.yes)
    }

    async fn names(&self, site: &cairn_bridge::Site) -> cairn_admin::Result<Vec<String>> {
        let mut names = self.volumes.clone();
        for vm in &self.vm {
            let mut found = replication::list(site.store()).await?;
            found.retain(|it| it.group.as_ref() == Some(vm));
            // A stopped replica has left its machine.
            if found.iter().any(|it| it.state != "stopped") {
                found.retain(|it| it.state != "stopped");
            }
            if found.is_empty() {
                return Err(cairn_admin::Error::NotFound(format!("no replicated volume has the tag vm={vm}")));
            }
            names.extend(found.iter().map(|it| it.volume_id.to_string()));
        }
        Ok(names)
    }
}

pub fn run(context: &Context, command: &ReplicationCommand) -> Result<Report> {
    use ReplicationCommand as C;
    let destination = |to: &Option<String>| to.clone().map_or(Destination::Away, Destination::Cluster);
    match command {
        C::Create(settings) | C::Set(settings) => match settings.mode {
            Mode::Sync => create_mirror(context, settings),
            Mode::Async => create(context, settings),
        },
        C::Switchover { group, to } => group.switch_mirrors(context, false, destination(to)),
        C::Failback { group, prepare: false } if mirrors::are_all_mirrored(context, &group.volumes, &group.vm)? => {
            group.switch_mirrors(context, false, Destination::Home)
        }
        C::Failover { group, force, point, to } if mirrors::are_all_mirrored(context, &group.volumes, &group.vm)? => {
            if point.is_some() {
                return Err(usage("a synchronously replicated volume takes no --point"));
            }
            group.switch_mirrors(context, *force, destination(to))
        }
        C::Delete { subject: Subject { volume: Some(name), .. }, .. }
            if mirrors::are_mirrored(context, std::slice::from_ref(name))? =>
        {
            with_site(context, async |site| mirror::delete(site, name).await).map(noted)
        }

        C::List => list(context),
        C::Verify { volume, every, no_wait } => mirrors::verify(context, volume, *every, !no_wait),
        C::Sync { volumes } => {
            with_site(context, async |site| replication::sync(site, volumes.clone()).await).map(listing)
        }
        C::Show { group } => show_group(context, group),
        C::Rules => list_rules(context),
        C::Delete { subject: Subject { volume, tag }, to } => {
            let subject = ReplicationSubject { volume: volume.clone(), tag: tag.clone(), to: to.clone() };
            with_site(context, async |site| replication::delete(site, subject).await).map(noted)
        }
        C::Test { group, point, suffix, start } => {
            let alone = group.alone;
            let point = point.clone();
            let suffix = Some(suffix.clone());
            let mirrored = mirrors::named(context, &group.volumes, &group.vm)?;
            let clones = with_site(context, async |site| {
                let volumes = if let Some(names) = mirrored { names } else { group.names(site).await? };
                replication::test(site, RecoveryTest { volumes, alone, point, suffix, start: *start }).await
            })?;
            let row =
                |it: &TestClone| [it.volume.clone(), it.point.clone(), format_time(Timestamp::from_nanos(it.point_ns))];
            Ok(Report::table(clones, ["CLONE", "RECOVERY POINT", "TAKEN"], row))
        }
        C::Failover { group, to, force, point } => switch(group.yes, |whole| {
            let alone = group.alone;
            let to = to.clone();
            let force = *force;
            let point = point.clone();
            with_site(context, async |site| {
                let volumes = group.names(site).await?;
                replication::failover(site, Failover { volumes, alone, to, force, point, whole: Some(whole) }).await
            })
        }),
        C::Failback { group, prepare } => switch(group.yes, |whole| {
            let alone = group.alone;
            let prepare = *prepare;
            with_site(context, async |site| {
                let volumes = group.names(site).await?;
                replication::failback(site, Failback { volumes, alone, prepare, whole: Some(whole) }).await
            })
        }),
    }
}

/// Runs a failover or a failback. It splits a group only if the user agrees.
fn switch(yes: bool, attempt: impl Fn(bool) -> Result<Vec<Switched>>) -> Result<Report> {
    let mut outcome = attempt(!yes);
    if let Some(left) = outcome.as_ref().err().and_then(replication::left_behind) {
        confirm_split(&left)?;
        outcome = attempt(false);
    }
    outcome.map(switched)
}

pub(super) fn confirm_split(left: &str) -> Result<()> {
    crate::confirm::require(false, &format!("{left}, unless you replicate that too"))
}

fn list_rules(context: &Context) -> Result<Report> {
    let all = with_site(context, async |site| replication::rules(site).await)?;
    let row = |it: &ReplicationRule| {
        let every = format_seconds(it.schedule.every_seconds);
        let origin = if it.reversed { "failover" } else { "user" };
        [it.tag.clone(), it.peer.clone(), every, it.schedule.keep.to_string(), origin.to_owned()]
    };
    Ok(Report::table(all, ["TAG", "PEER", "EVERY", "KEEP", "SET BY"], row))
}

fn show_group(context: &Context, name: &str) -> Result<Report> {
    let details = with_site(context, async |site| replication::group(site, name).await)?;
    Ok(Report::new(details, print_group))
}

fn print_group(GroupDetails { group, points, last_test, notes }: GroupDetails) {
    let lag = or_dash(group.lag_seconds.map(format_seconds));
    let target = format_seconds(group.target_seconds);
    let tested = last_test.map_or("never".to_owned(), |it| {
        format!("{}, of {}", format_time(Timestamp::from_nanos(it.tested_ns)), it.point)
    });
    println!("Group:     {}\nState:     {}", group.name, group.state);
    println!("Lag:       {lag} (target {target})\nLast test: {tested}\n");
    let row = |it: &GroupDisk| {
        let lag = or_dash(it.lag_seconds.map(format_seconds));
        let keep = or_dash(it.schedule.map(|it| it.keep.to_string()));
        [it.volume.clone(), it.mode.to_owned(), it.role.to_owned(), it.peer.clone(), it.state.to_owned(), lag, keep]
    };
    print_table(["VOLUME", "MODE", "ROLE", "PEER", "STATE", "LAG", "KEEP"], group.disks.iter().map(row));
    if !points.is_empty() {
        let row = |it: &GroupPoint| {
            let places = it.is_local.then_some("this cluster").into_iter().chain(it.peers.iter().map(String::as_str));
            [it.name.clone(), format_time(Timestamp::from_nanos(it.point_ns)), places.collect::<Vec<_>>().join(", ")]
        };
        println!();
        print_table(["RECOVERY POINT", "TAKEN", "KEPT IN"], points.iter().map(row));
    }
    print_notes(group.unprotected.iter().map(|name| format!("not protected: {name}")).chain(notes));
}

fn create_mirror(context: &Context, settings: &Settings) -> Result<Report> {
    let Settings { subject, to, every, keep, bandwidth_limit, .. } = settings;
    let is_plain = every.is_none() && keep.is_none() && bandwidth_limit.is_none();
    let Some(volume) = subject.volume.clone().filter(|_| is_plain) else {
        return Err(usage("--mode sync takes one volume, and no --tag, --every, --keep or --bandwidth-limit"));
    };
    let new = NewMirror { volume, to: to.clone() };
    let created = with_site(context, async |site| mirror::create(site, new).await)?;
    note_placement(context, &[created.volume_id], to)?;
    Ok(mirrors::changed(vec![created]))
}

/// Starts a replication, or changes one. That keeps the settings that are not given.
fn create(context: &Context, settings: &Settings) -> Result<Report> {
    let Settings { every, keep, bandwidth_limit, .. } = settings;
    let subject = &settings.subject;
    let to = settings.to.as_str();
    let volume = subject.volume.as_ref().map(|name| crate::verbs::volume::find(context, name)).transpose()?;
    let old = with_site(context, async |site| {
        let rules = replication::rules(site).await?;
        let all = replication::list(site.store()).await?;
        let rule = rules.iter().find(|it| it.peer == to && Some(&it.tag) == subject.tag.as_ref());
        let own =
            all.iter().find(|it| it.peer == to && volume.as_ref().is_some_and(|info| info.volume.0 == it.volume_id));
        Ok(rule.map(|it| it.schedule).or(own.map(|it| it.schedule)).filter(|it| it.every_seconds > 0))
    })?;

    let new = NewReplication {
        volume: subject.volume.clone(),
        tag: subject.tag.clone(),
        to: to.to_owned(),
        every_seconds: *every,
        keep: *keep,
        bandwidth_limit: *bandwidth_limit,
    };
    let all = crate::confirm::with_consent(settings.yes, |consent| {
        with_site(context, async |site| replication::set(site, new.clone(), consent).await)
    })?;
    crate::verbs::volume::warn(all.iter().flat_map(|it| it.warnings.clone()));
    if old.is_none() {
        note_placement(context, &all.iter().map(|it| it.volume_id).collect::<Vec<_>>(), to)?;
    }
    Ok(listing(all))
}

/// Says that replicas do not take the placement of volumes that have no template.
fn note_placement(context: &Context, volumes: &[u64], peer: &str) -> Result<()> {
    let ids: Vec<VolumeId> = volumes.iter().copied().map(VolumeId).collect();
    let details = context.with_cluster(async |_, cluster| Ok(cluster.details(&ids).await?))?;
    if details.iter().any(|it| it.template.is_none()) {
        eprintln!(
            "note: a volume without a template does not pass on its replicas, encoding, failure domain or tier; its \
             replica gets the defaults of cluster {peer}"
        );
    }
    Ok(())
}

/// As JSON it is one list, in which the synchronous replications have the field `mode`.
fn list(context: &Context) -> Result<Report> {
    let read = async |site: &cairn_bridge::Site| {
        Ok::<_, cairn_admin::Error>((replication::list(site.store()).await?, mirror::list(site.store()).await?))
    };
    let (all, mirrored) = with_site(context, read)?;
    let entries = all.iter().map(serde_json::to_value).chain(mirrored.iter().map(serde_json::to_value));
    Ok(Report::new(entries.collect::<Result<Vec<_>, _>>()?, move |_| {
        if mirrored.is_empty() || !all.is_empty() {
            print(&all);
            print_notes(notes(&all));
        }
        if !mirrored.is_empty() {
            mirrors::print(&mirrored);
        }
    }))
}

fn listing(all: Vec<Replication>) -> Report {
    let notes = notes(&all);
    Report::new(all, |all| print(&all)).remarks("note", notes)
}

fn notes(all: &[Replication]) -> Vec<String> {
    let note = |it: &Replication| {
        Some(format!("volume {}: {}", it.volume, it.error.clone().or(it.transfer.map(describe_transfer))?))
    };
    all.iter().filter_map(note).collect()
}

pub(super) fn describe_transfer(it: TransferProgress) -> String {
    let [sent, remaining, rate] = [it.sent_bytes, it.remaining_bytes, it.bytes_per_second].map(format_size);
    let left = it.seconds_left.map(|seconds| format!(", about {} left", format_seconds(seconds))).unwrap_or_default();
    format!("{sent} sent and up to {remaining} to go, at {rate}/s{left}")
}

fn print(all: &[Replication]) {
    let row = |it: &Replication| {
        [
            it.volume.clone(),
            it.role.to_owned(),
            it.peer.clone(),
            it.state.to_owned(),
            or_dash(Some(it.schedule.every_seconds).filter(|every| *every > 0).map(format_seconds)),
            or_dash(it.age_seconds.map(format_seconds)),
            or_dash((it.role == "primary").then(|| format_size(it.last_bytes))),
            or_dash(it.group.as_ref()),
            or_dash((it.schedule.keep > 0).then(|| it.schedule.keep.to_string())),
        ]
    };
    print_table(["VOLUME", "ROLE", "PEER", "STATE", "EVERY", "AGE", "LAST SENT", "VM", "KEEP"], all.iter().map(row));
}

fn switched(all: Vec<Switched>) -> Report {
    let now = cairn_env_real::clock::wall();
    let row = move |it: &Switched| {
        let outcome = match (&it.error, it.lost_after_ns.map(Timestamp::from_nanos), &it.diverged) {
            (Some(error), ..) => format!("failed: {error}"),
            (_, Some(time), _) => {
                let age = format_seconds(now.saturating_since(time).as_secs());
                format!("writes after {} ({age} ago) are lost here", format_time(time))
            }
            (_, _, Some(snapshot)) => format!("diverged data is kept in snapshot {snapshot}"),
            _ if it.warning.is_some() => "switched, with a warning".to_owned(),
            _ => "nothing is lost".to_owned(),
        };
        [it.volume.clone(), or_dash(it.primary.as_ref()), outcome]
    };
    let warnings = Vec::from_iter(all.iter().filter_map(|it| it.warning.clone()));
    let check = match all.iter().filter(|it| it.error.is_some()).count() {
        0 => Ok(()),
        failed => Err(anyhow!("{failed} of {} volumes have not switched", all.len())),
    };
    Report::table(all, ["VOLUME", "WRITABLE IN", "OUTCOME"], row).remarks("warning", warnings).checked(check)
}
