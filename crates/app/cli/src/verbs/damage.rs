//! `cairn damage` and `cairn cs salvage`.

use crate::confirm;
use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use anyhow::{Context as _, Result, bail};
use cairn_admin::damage::{self, Damaged, DamagedKind, Remedy};
use cairn_admin::servers::Removal;
use cairn_command::facts::{Destroys, Facts};
use cairn_cs::{Repository, RepositoryError};
use cairn_objects::Node;
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::damage::Loss;
use serde_json::json;
use std::path::PathBuf;

const DAMAGED: Thing = Thing::new("damage", "lost data").by(&["name", "id"]).shared();

/// What is done about lost data.
#[derive(clap::Subcommand, Debug)]
pub enum DamageCommand {
    /// Lists the volumes, snapshots, files and objects that have lost data, with the ranges.
    #[command(add = Facts::READS)]
    List,
    /// Shows the lost data of each volume, snapshot, file or object that matches.
    #[command(add = Facts::READS)]
    Show {
        /// Its name or id.
        #[arg(value_name = "NAME|ID")]
        name: String,
    },
    /// Takes lost blocks from an older replica. They may have been written since, and then read as their old content.
    #[command(add = Facts::changes("POST /damage/{id}/accept-older", Destroys::Named))]
    AcceptOlder(Repair),
    /// Makes a volume or file readable whose header is lost. What was discarded there may show its older data again.
    #[command(add = Facts::changes("POST /damage/{id}/reset-header", Destroys::Named))]
    ResetHeader(Repair),
}

/// Arguments of a remedy.
#[derive(clap::Args, Debug)]
pub struct Repair {
    /// The volume, snapshot or file, as `damage list` names it.
    name: String,
    /// Do not ask.
    #[arg(long, short = 'y')]
    yes: bool,
}

/// Arguments of `cs salvage`.
#[derive(clap::Args, Debug)]
pub struct SalvageArgs {
    /// The directory of the chunk server.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Go on although other replicas are on servers that are down. This server then waits for them, and yields to them.
    #[arg(long, short = 'f')]
    force: bool,
    /// Do not ask.
    #[arg(long, short = 'y')]
    yes: bool,
}

pub fn run(context: &Context, command: &DamageCommand) -> Result<Report> {
    match command {
        DamageCommand::List => Ok(Report::new(list(context)?, |all| print(&all))),
        DamageCommand::Show { name } => DAMAGED.show(list(context)?, name),
        DamageCommand::AcceptOlder(repair) => {
            apply(context, repair, Remedy::AcceptOlder, "lost blocks")?;
            eprintln!("the older blocks are being taken back; `cairn damage list` shows what is left");
            Ok(Report::done())
        }
        DamageCommand::ResetHeader(repair) => {
            let losses = apply(context, repair, Remedy::ResetHeader, "discarded ranges")?;
            if losses.iter().any(|loss| loss.is_sealed) {
                eprintln!("warning: until it is encoded again, a recovery of the metadata finds it only with a backup");
            }
            eprintln!("the header is reset; check the file system on it");
            Ok(Report::done())
        }
    }
}

fn apply(context: &Context, repair: &Repair, remedy: Remedy, at_risk: &str) -> Result<Vec<Loss>> {
    let losses = context.block_on(async |client| Ok(remedy.plan(&client, &repair.name).await?))?;
    confirm::require(repair.yes, &format!("{at_risk} of {} may then read as older data", escape(&repair.name)))?;
    context.with_local(async |local| Ok(remedy.apply(local, &losses).await?))?;
    Ok(losses)
}

fn list(context: &Context) -> Result<Vec<Damaged>> {
    let config = context.client_config(SessionKind::Client, "command line")?;
    context.with_local(async |local| {
        let mut all = damage::describe(&local.client, &damage::losses(&local.client).await?).await;
        if all.iter().any(|it| it.kind == DamagedKind::Objects) {
            Node::guest(local, &config).await?.name_damaged(&mut all).await;
        }
        Ok(all)
    })
}

fn print(all: &[Damaged]) {
    if all.is_empty() {
        return println!("no data is known to be lost");
    }
    let rows = all.iter().flat_map(|it| {
        let kind = json!(it.kind).as_str().unwrap_or_default().to_owned();
        let cause = if it.is_declared { "declared lost" } else { "damaged" };
        let ranges = it.ranges.iter().map(|range| [range.offset, range.length].map(|bytes| bytes.to_string()));
        let others = [(it.lacks_header, "header"), (it.lacks_shards, "shards")].into_iter().filter(|other| other.0);
        let places = ranges.chain(others.map(|(_, what)| [what.to_owned(), "-".to_owned()]));
        places.map(move |[offset, length]| [kind.clone(), it.name.clone(), offset, length, cause.to_owned()])
    });
    print_table(["KIND", "NAME", "OFFSET", "LENGTH", "CAUSE"], rows);
    all.iter().for_each(advise);
}

fn advise(it: &Damaged) {
    let name = escape(&it.name);
    let word = cairn_types::text::shell_quote(&it.name);
    match it.kind {
        _ if it.ranges.is_empty() => {}
        DamagedKind::Snapshot => {
            println!("{name}: its volume and later snapshots read these ranges too, unless they were written since");
        }
        DamagedKind::Volume if it.is_frozen => println!(
            "{name}: a deleted snapshot had these ranges; once they are overwritten, `cairn volume flatten` of the \
             volume and its clones drops them"
        ),
        _ => {}
    }
    if it.is_approximate {
        println!("{name}: the ranges include intact blocks; overwrite only those that cannot be read");
    }
    it.dependents.iter().for_each(|other| println!("{name}: affects {}", escape(other)));
    if it.lacks_header {
        println!("{name}: `cairn damage reset-header {}` makes its data readable", escape(&word));
    }
    for cs in &it.older_on {
        println!("{name}: CS#{cs} has older data there; `cairn damage accept-older {}` takes it", escape(&word));
    }
}

pub fn salvage(context: &Context, args: &SalvageArgs) -> Result<Report> {
    let dir = args.repository.display();
    let mut repository = Repository::open(&args.repository, context.name()?).map_err(|error| match error {
        RepositoryError::InUse { .. } => anyhow::anyhow!("the chunk server in {dir} is running; stop it first"),
        other => other.into(),
    })?;
    let cs = repository.identity().cs.with_context(|| format!("the chunk server in {dir} has never registered"))?;
    let mut remains = cairn_cs::journal::OfflineStore::open_salvaged(&args.repository, repository.identity())?;
    cairn_cs::salvage::opens(remains.size(), |request| remains.run(request))
        .with_context(|| format!("too little is left of {cs}, and nothing was changed"))?;
    drop(remains);
    let needed = context.block_on(async |client| Ok(Removal::examine(&client, cs).await?.lost))?;
    if let Some(first) = needed.iter().find(|it| it.others_unreachable > 0 && !args.force) {
        bail!(
            "{} has its other replicas on servers that are down, so nothing was changed; start those first, or remove \
             them with --lose-data if they are gone for good. If they need a salvage too, use --force on all but the \
             least damaged",
            escape(&first.name)
        );
    }
    confirm::require(args.yes, &format!("{cs} goes on without a journal, and without the writes that it cannot read"))?;
    let (outdated, alone) = context.with_local(async |local| Ok(damage::distrust(&local.client, cs).await?))?;
    alone
        .iter()
        .for_each(|what| eprintln!("warning: {} has no other replica, and may lack its last writes", escape(what)));
    let again = || format!("salvage {cs}, which stays rejected until this command has succeeded");
    let replicas = cairn_cs::salvage::salvage(&mut repository).with_context(again)?;
    context.with_local(async |local| Ok(damage::readmit(&local.client, cs).await?)).with_context(again)?;
    eprintln!("{cs} has {replicas} replicas, and {outdated} will be brought up to date from others; start it now");
    Ok(Report::json(json!({"ok": true, "cs": cs.0, "replicas": replicas, "outdated": outdated, "alone": alone}))
        .compact())
}
