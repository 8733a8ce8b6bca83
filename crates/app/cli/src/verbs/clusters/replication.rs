//! `cairn replication …`: replication and disaster recovery.

use super::{mirrors, or_dash, print_json, print_notes, show, with_site};
use crate::context::Context;
use crate::exit::usage;
use crate::units::{format_seconds, format_time, period, rate};
use anyhow::{Result, bail};
use cairn_bridge::mirror::{self, NewMirror};
use cairn_bridge::replication::{
    self, Failback, Failover, GroupDetails, GroupDisk, GroupPoint, NewReplication, RecoveryTest, Replication,
    ReplicationRule, ReplicationSubject, Switched, TestClone,
};
use cairn_types::{VolumeId, format_size};
use clap::{Args, Subcommand, ValueEnum};

const EVERY_SECONDS_MAX: u64 = 31 * 86_400;

/// Commands for replication. Volumes with the same tag `vm` are cut, tested and switched together.
#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    /// Replicates a volume, or every volume with a tag, to a peer. Run it again to change the given settings.
    Create {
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
        #[arg(long, value_name = "TIME", value_parser = |text: &str| period(text, EVERY_SECONDS_MAX))]
        every: Option<u64>,
        /// Recovery points that the peer keeps. Default: 4.
        #[arg(long, value_name = "N")]
        keep: Option<u16>,
        /// Most bytes per second for each volume, such as 10M.
        #[arg(long, value_name = "SIZE", value_parser = rate)]
        bandwidth_limit: Option<u64>,
    },
    /// Lists the replications to and from this cluster, with the age of the newest recovery point.
    List,
    /// Shows a virtual machine's disks, its lag, its recovery points and its last test.
    Show {
        /// The value of the tag `vm`, or a volume.
        group: String,
    },
    /// Lists the rules that replicate by tag.
    Rules,
    /// Takes a recovery point now, and returns when it has arrived.
    Sync {
        /// The volumes.
        #[arg(required = true)]
        volumes: Vec<String>,
    },
    /// Ends a replication. The replica stays in the peer, locked.
    Delete {
        /// What was replicated.
        #[command(flatten)]
        subject: Subject,
        /// The peer. Default: all.
        #[arg(long, value_name = "CLUSTER")]
        to: Option<String>,
    },
    /// In the cluster of the replicas: clones a recovery point, or a mirror's present state. Replication goes on.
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
    Failover {
        /// The volumes.
        #[command(flatten)]
        group: Group,
        /// In the cluster of the primaries: the peer that takes over, if there are several.
        #[arg(long, value_name = "CLUSTER", conflicts_with = "force")]
        to: Option<String>,
        /// In the cluster of the replicas: takes over without the primaries, and so without their latest writes.
        #[arg(long)]
        force: bool,
        /// The recovery point to take over with. Default: the newest.
        #[arg(long, value_name = "NAME", requires = "force")]
        point: Option<String>,
    },
    /// Makes the secondaries of synchronously replicated volumes the primaries. Nothing is lost. For a whole
    /// machine, give --vm.
    Switchover {
        /// The volumes. Their clients in the old primary's cluster lose them.
        #[command(flatten)]
        group: Group,
    },
    /// Returns volumes to the cluster that they came from. What only that had is kept as a snapshot.
    Failback {
        /// The volumes.
        #[command(flatten)]
        group: Group,
        /// Only makes the original volumes replicas, so that they catch up while the other side stays in use.
        #[arg(long)]
        prepare: bool,
    },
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
    volume: Option<String>,
    /// Every volume that has this tag, now or later.
    #[arg(long, value_name = "KEY[=VALUE]", value_parser = cairn_command::lists::tag)]
    tag: Option<String>,
}

/// Volumes that bring their virtual machine's other volumes along.
#[derive(Args, Debug)]
pub struct Group {
    /// Names or ids of the volumes.
    #[arg(required_unless_present = "vm")]
    volumes: Vec<String>,
    /// The replicated volumes whose tag `vm` has this value; may be repeated.
    #[arg(long, value_name = "NAME")]
    vm: Vec<String>,
    /// Leaves out the other volumes with the same tag `vm`.
    #[arg(long)]
    alone: bool,
    /// Does not ask before it leaves a part of a machine behind.
    #[arg(short, long)]
    yes: bool,
}

impl Group {
    fn switch_mirrors(&self, context: &Context, force: bool) -> Result<()> {
        // A second switchover goes back, so a script that names each disk in turn must move only that one.
        let switch = mirror::Switch { volumes: self.volumes.clone(), alone: self.alone || !force, force };
        mirrors::switch(context, switch, &self.vm, self.yes)
    }

    async fn names(&self, site: &cairn_bridge::Site) -> cairn_admin::Result<Vec<String>> {
        let mut names = self.volumes.clone();
        for vm in &self.vm {
            let mut found = replication::list(site.store()).await?;
            found.retain(|it| it.group.as_ref() == Some(vm));
            if found.is_empty() {
                return Err(cairn_admin::Error::NotFound(format!("no replicated volume has the tag vm={vm}")));
            }
            names.extend(found.iter().map(|it| it.volume_id.to_string()));
        }
        Ok(names)
    }
}

pub(super) fn run(context: &Context, command: &ReplicationCommand) -> Result<()> {
    use ReplicationCommand as C;
    match command {
        C::Create { mode: Mode::Sync, subject, to, every, keep, bandwidth_limit } => {
            let is_plain = every.is_none() && keep.is_none() && bandwidth_limit.is_none();
            let Some(volume) = subject.volume.clone().filter(|_| is_plain) else {
                return Err(usage("--mode sync takes one volume, and no --tag, --every, --keep or --bandwidth-limit"));
            };
            let new = NewMirror { volume, to: to.clone() };
            let created = with_site(context, async |site| mirror::create(site, new).await)?;
            note_placement(context, &[created.volume_id], to)?;
            mirrors::print_table(context, &[created])
        }
        C::Switchover { group } => group.switch_mirrors(context, false),
        C::Failover { group, force, point, .. } if mirrors::are_all_mirrored(context, &group.volumes, &group.vm)? => {
            if point.is_some() {
                return Err(usage("a synchronously replicated volume takes no --point"));
            }
            group.switch_mirrors(context, *force)
        }
        C::Delete { subject: Subject { volume: Some(name), .. }, .. }
            if mirrors::are_mirrored(context, std::slice::from_ref(name))? =>
        {
            with_site(context, async |site| mirror::delete(site, name).await).map(print_notes)
        }
        C::Create { subject, to, every, keep, bandwidth_limit, .. } => {
            create(context, subject, to, (*every, *keep, *bandwidth_limit))
        }
        C::List => list(context),
        C::Sync { volumes } => {
            print(context, &with_site(context, async |site| replication::sync(site, volumes.clone()).await)?)
        }
        C::Show { group } => show_group(context, group),
        C::Rules => list_rules(context),
        C::Delete { subject: Subject { volume, tag }, to } => {
            let subject = ReplicationSubject { volume: volume.clone(), tag: tag.clone(), to: to.clone() };
            with_site(context, async |site| replication::delete(site, subject).await).map(print_notes)
        }
        C::Test { group, point, suffix, start } => {
            let (alone, point, suffix) = (group.alone, point.clone(), Some(suffix.clone()));
            let mirrored = mirrors::named(context, &group.volumes, &group.vm)?;
            let clones = with_site(context, async |site| {
                let volumes = if let Some(names) = mirrored { names } else { group.names(site).await? };
                replication::test(site, RecoveryTest { volumes, alone, point, suffix, start: *start }).await
            })?;
            let row = |it: &TestClone| [it.volume.clone(), it.point.clone(), format_time(it.point_ns)];
            show(context, (&clones, &clones), ["CLONE", "RECOVERY POINT", "TAKEN"], row)
        }
        C::Failover { group, to, force, point } => switch(context, group.yes, |whole| {
            let (alone, to, force, point) = (group.alone, to.clone(), *force, point.clone());
            with_site(context, async |site| {
                let volumes = group.names(site).await?;
                replication::failover(site, Failover { volumes, alone, to, force, point, whole }).await
            })
        }),
        C::Failback { group, prepare } => switch(context, group.yes, |whole| {
            let (alone, prepare) = (group.alone, *prepare);
            with_site(context, async |site| {
                let volumes = group.names(site).await?;
                replication::failback(site, Failback { volumes, alone, prepare, whole }).await
            })
        }),
    }
}

/// Runs a failover or a failback. Before it splits a group it asks on a terminal, and elsewhere it warns.
fn switch(context: &Context, yes: bool, attempt: impl Fn(bool) -> Result<Vec<Switched>>) -> Result<()> {
    let mut outcome = attempt(!yes && std::io::IsTerminal::is_terminal(&std::io::stdin()));
    if let Some(left) = outcome.as_ref().err().and_then(replication::left_behind) {
        match crate::confirm::ask(&format!("warning: {left}. Continue?"))? {
            Some(true) => outcome = attempt(false),
            Some(false) => bail!("nothing was changed"),
            None => {}
        }
    }
    report(context, &outcome?)
}

fn list_rules(context: &Context) -> Result<()> {
    let all = with_site(context, async |site| replication::rules(site).await)?;
    let row = |it: &ReplicationRule| {
        let (every, origin) =
            (format_seconds(it.schedule.every_seconds), if it.reversed { "failover" } else { "user" });
        [it.tag.clone(), it.peer.clone(), every, it.schedule.keep.to_string(), origin.to_owned()]
    };
    show(context, (&all, &all), ["TAG", "PEER", "EVERY", "KEEP", "SET BY"], row)
}

fn show_group(context: &Context, name: &str) -> Result<()> {
    let details = with_site(context, async |site| replication::group(site, name).await)?;
    if context.json() {
        return print_json(&details);
    }
    let GroupDetails { group, points, last_test, notes } = details;
    let (lag, target) = (or_dash(group.lag_seconds.map(format_seconds)), format_seconds(group.target_seconds));
    let tested = last_test.map_or("never".to_owned(), |it| format!("{}, of {}", format_time(it.tested_ns), it.point));
    println!("Group:     {}\nState:     {}", group.name, group.state);
    println!("Lag:       {lag} (target {target})\nLast test: {tested}\n");
    let row = |it: &GroupDisk| {
        let (lag, keep) =
            (or_dash(it.lag_seconds.map(format_seconds)), or_dash(it.schedule.map(|it| it.keep.to_string())));
        [it.volume.clone(), it.mode.to_owned(), it.role.to_owned(), it.peer.clone(), it.state.to_owned(), lag, keep]
    };
    show(context, (&group.disks, &group.disks), ["VOLUME", "MODE", "ROLE", "PEER", "STATE", "LAG", "KEEP"], row)?;
    if !points.is_empty() {
        let row = |it: &GroupPoint| {
            let places = it.is_local.then_some("this cluster").into_iter().chain(it.peers.iter().map(String::as_str));
            [it.name.clone(), format_time(it.point_ns), places.collect::<Vec<_>>().join(", ")]
        };
        println!();
        show(context, (&points, &points), ["RECOVERY POINT", "TAKEN", "KEPT IN"], row)?;
    }
    print_notes(group.unprotected.iter().map(|name| format!("not protected: {name}")).chain(notes));
    Ok(())
}

/// Starts a replication, or changes one. That keeps the settings that are not given.
fn create(
    context: &Context,
    subject: &Subject,
    to: &str,
    given: (Option<u64>, Option<u16>, Option<u64>),
) -> Result<()> {
    let volume = subject.volume.as_ref().map(|name| crate::verbs::volume::find(context, name)).transpose()?;
    let old = with_site(context, async |site| {
        let (rules, all) = (replication::rules(site).await?, replication::list(site.store()).await?);
        let rule = rules.iter().find(|it| it.peer == to && Some(&it.tag) == subject.tag.as_ref());
        let own =
            all.iter().find(|it| it.peer == to && volume.as_ref().is_some_and(|info| info.volume.0 == it.volume_id));
        Ok(rule.map(|it| it.schedule).or(own.map(|it| it.schedule)).filter(|it| it.every_seconds > 0))
    })?;
    let (every, keep, bandwidth_limit) = given;
    let new = NewReplication {
        volume: subject.volume.clone(),
        tag: subject.tag.clone(),
        to: to.to_owned(),
        every_seconds: every,
        keep,
        bandwidth_limit,
    };
    let all = with_site(context, async |site| replication::create(site, new).await)?;
    crate::verbs::volume::warn(all.iter().flat_map(|it| it.warnings.clone()));
    if old.is_none() {
        note_placement(context, &all.iter().map(|it| it.volume_id).collect::<Vec<_>>(), to)?;
    }
    print(context, &all)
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
fn list(context: &Context) -> Result<()> {
    let read = async |site: &cairn_bridge::Site| {
        Ok::<_, cairn_admin::Error>((replication::list(site.store()).await?, mirror::list(site.store()).await?))
    };
    let (all, mirrored) = with_site(context, read)?;
    if context.json() {
        let entries = all.iter().map(serde_json::to_value).chain(mirrored.iter().map(serde_json::to_value));
        return print_json(&entries.collect::<Result<Vec<_>, _>>()?);
    }
    if mirrored.is_empty() || !all.is_empty() {
        print(context, &all)?;
    }
    if mirrored.is_empty() { Ok(()) } else { mirrors::print(context, &mirrored) }
}

fn print(context: &Context, all: &[Replication]) -> Result<()> {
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
    show(context, (&all, all), ["VOLUME", "ROLE", "PEER", "STATE", "EVERY", "AGE", "LAST SENT", "VM", "KEEP"], row)?;
    print_notes(all.iter().filter_map(|it| Some(format!("volume {}: {}", it.volume, it.error.as_ref()?))));
    Ok(())
}

fn report(context: &Context, all: &[Switched]) -> Result<()> {
    let now = cairn_env_real::clock::wall_ns();
    let row = |it: &Switched| {
        let outcome = match (&it.error, it.lost_after_ns, &it.diverged) {
            (Some(error), ..) => format!("failed: {error}"),
            (_, Some(time), _) => {
                let age = format_seconds(now.saturating_sub(time) / 1_000_000_000);
                format!("writes after {} ({age} ago) are lost here", format_time(time))
            }
            (_, _, Some(snapshot)) => format!("diverged data is kept in snapshot {snapshot}"),
            _ => "nothing is lost".to_owned(),
        };
        [it.volume.clone(), or_dash(it.primary.as_ref()), outcome]
    };
    show(context, (&all, all), ["VOLUME", "WRITABLE IN", "OUTCOME"], row)?;
    crate::verbs::volume::warn(all.iter().filter_map(|it| it.warning.clone()));
    match all.iter().filter(|it| it.error.is_some()).count() {
        0 => Ok(()),
        failed => bail!("{failed} of {} volumes have not switched", all.len()),
    }
}
