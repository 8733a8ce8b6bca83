//! `cairn project …`, and the rights that `cairn node invite` and `grant` give.

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::units;
use anyhow::Result;
use cairn_admin::projects::{self, Grants, Project, ProjectUpdate, Right};
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_customers::holdings::{self, Holdings, Item};
use cairn_customers::purge::{Outcome, Plan};
use cairn_objects::Node;
use cairn_types::format_size;
use cairn_wire::mds::SessionKind;
use clap::{Args, Subcommand};
use serde::Serialize;

/// Commands for projects. A client host reaches only the volumes and files of its projects.
#[derive(Subcommand, Debug)]
pub enum ProjectVerb {
    /// Creates a project.
    #[command(add = Facts::changes("POST /projects", Destroys::Nothing))]
    Create(ProjectArgs),
    /// Changes the quota, the directory, the keys or the templates of a project.
    #[command(add = Facts::changes("PATCH /projects/{name}", Destroys::Nothing))]
    Set(ProjectArgs),
    /// Lists the projects.
    #[command(add = Facts::READS)]
    List,
    /// Shows one project, with all that it owns and stores.
    #[command(add = Facts::READS)]
    Show {
        /// Name of the project.
        name: String,
    },
    /// Moves volumes, with their snapshots, into a project. The hosts of their former project lose them.
    #[command(add = Facts::changes("PATCH /volumes/{volume}", Destroys::Nothing))]
    Assign {
        /// Name of the project.
        name: String,
        #[command(flatten)]
        selection: Selection,
    },
    /// Takes volumes out of their project. Only administrators reach them then.
    #[command(add = Facts::changes("PATCH /volumes/{volume}", Destroys::Nothing))]
    Unassign(Selection),
    /// Deletes a project that owns nothing, and the rights in it. With --purge, it ends a customer.
    #[command(add = Facts::changes("DELETE /projects/{name}", Destroys::More))]
    Delete {
        /// Name of the project.
        name: String,
        /// First destroys its volumes, files, buckets, backups, users, tokens, targets and keys. It can be repeated.
        #[arg(long)]
        purge: bool,
        /// Changes nothing, and lists what the purge would destroy.
        #[arg(long, requires = "purge", add = Mark::DryRun)]
        dry_run: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
pub struct ProjectArgs {
    /// Name of the project.
    name: String,
    /// Limits the sizes of its volumes plus its files, and also all that it stores. 0 removes the limit.
    #[arg(long, value_name = "SIZE", value_parser = units::quota)]
    quota: Option<u64>,
    /// An empty directory for its files, by its path in the cluster. It is created if it is missing; '' gives it up.
    #[arg(long, value_name = "PATH")]
    directory: Option<String>,
    /// An encryption key that it may use, the default first. May be repeated, and replaces the list; '' empties it.
    #[arg(long, value_name = "NAME")]
    key: Option<Vec<String>>,
    /// A template that it may use, the default first. May be repeated, and replaces the list; '' empties it.
    #[arg(long, value_name = "NAME")]
    template: Option<Vec<String>>,
    /// Lets its hosts and tokens choose placement, limits and tags freely, as your own Kubernetes or OpenStack needs.
    #[arg(long)]
    own_settings: bool,
    /// Holds them to its templates and keys again, as in a new project.
    #[arg(long, conflicts_with = "own_settings")]
    no_own_settings: bool,
}

#[derive(Args, Debug)]
pub struct Selection {
    /// Names or ids of volumes.
    #[arg(value_name = "VOLUME", required_unless_present = "tag", add = Mark::Volume)]
    volumes: Vec<String>,
    /// Also the volumes that have this tag now. If it is repeated, they must have all.
    #[arg(long, value_name = "KEY[=VALUE]")]
    tag: Vec<String>,
    /// Also takes volumes that a client host has open. That process then loses all its volumes.
    #[arg(short, long)]
    force: bool,
}

#[derive(Args, Debug)]
pub struct GrantArgs {
    /// Lets a client list the volumes of this project, read and clone their snapshots, and read its files.
    /// May be repeated.
    #[arg(long, value_name = "PROJECT")]
    read: Vec<String>,
    /// Also lets it open and write these volumes and files. May be repeated.
    #[arg(long = "use", value_name = "PROJECT")]
    used: Vec<String>,
    /// Also lets it create, change and delete volumes and snapshots. May be repeated.
    #[arg(long, value_name = "PROJECT")]
    manage: Vec<String>,
}

impl GrantArgs {
    /// A project that is named twice gets the higher right.
    pub fn grants(&self) -> Grants {
        let mut grants = Grants::new();
        for (names, right) in [(&self.read, Right::Read), (&self.used, Right::Use), (&self.manage, Right::Manage)] {
            grants.extend(names.iter().map(|name| (name.clone(), right)));
        }
        grants
    }
}

impl ProjectArgs {
    fn update(&self) -> ProjectUpdate {
        let listed = |names: &Vec<String>| names.iter().filter(|name| !name.is_empty()).cloned().collect();
        ProjectUpdate {
            quota: self.quota,
            directory: self.directory.clone(),
            keys: self.key.as_ref().map(listed),
            templates: self.template.as_ref().map(listed),
            own_settings: (self.own_settings || self.no_own_settings).then_some(self.own_settings),
        }
    }
}

pub fn run(context: &Context, verb: &ProjectVerb) -> Result<Report> {
    match verb {
        ProjectVerb::Set(args) if args.update() == ProjectUpdate::default() => {
            return Err(usage("give --quota, --directory, --key, --template, --own-settings or --no-own-settings"));
        }
        ProjectVerb::Delete { name, purge: true, dry_run, yes } => return purge(context, name, *dry_run, *yes),
        _ => {}
    }
    context.with_local(async |local| {
        let project = match verb {
            ProjectVerb::Create(args) => projects::create(local, &args.name, args.update()).await?,
            ProjectVerb::Set(args) => {
                let before = projects::get(local, &args.name).await?;
                let project = projects::update(local, &args.name, args.update()).await?;
                for key in before.keys.iter().filter(|key| !project.keys.contains(key)) {
                    eprintln!(
                        "warning: the project no longer lists key {key}, so its hosts cannot open what that encrypts"
                    );
                }
                project
            }
            ProjectVerb::Show { name } if local.client.trust().is_limited() => projects::get(local, name).await?,
            ProjectVerb::Show { name } => {
                let project = projects::get(local, name).await?;
                let holdings = holdings::of(local, &project).await?;
                let warnings = holdings.warnings.clone();
                return Ok(Report::new(Shown { project, holdings }, print_shown).remarks("warning", warnings));
            }
            ProjectVerb::List => return Ok(Report::new(projects::list(local).await?, print)),
            ProjectVerb::Delete { name, .. } => return Ok(holdings::delete_empty(local, name).await?.into()),
            ProjectVerb::Assign { name, selection: Selection { volumes, tag, force } } => {
                let assigned = projects::assign(local, Some(name), volumes, tag, *force).await?;
                for key in projects::missing_keys(local, name).await? {
                    eprintln!(
                        "warning: the project's hosts cannot open its volumes with key {key}; add that with \
                         `cairn project set --key`"
                    );
                }
                return Ok(moved(assigned));
            }
            ProjectVerb::Unassign(Selection { volumes, tag, force }) => {
                return Ok(moved(projects::assign(local, None, volumes, tag, *force).await?));
            }
        };
        Ok(Report::new(project, |project| print(vec![project])))
    })
}

fn purge(context: &Context, name: &str, is_dry_run: bool, yes: bool) -> Result<Report> {
    let config = context.client_config(SessionKind::Client, "command line")?;
    let outcome = if is_dry_run {
        context.with_local(async |local| {
            let plan = Plan::new(local, name).await?;
            Ok(plan.dry_run(&Node::guest(local, &config).await?).await)
        })?
    } else {
        crate::confirm::with_consent(yes, |consent| {
            context.with_local(async |local| {
                let plan = Plan::new(local, name).await?;
                Ok(plan.run(local, &Node::guest(local, &config).await?, consent).await?)
            })
        })?
    };
    let check = outcome.check(name).map_err(anyhow::Error::from);
    let Outcome { failed, beyond_reach, .. } = outcome.clone();
    let title = if is_dry_run { "WOULD DESTROY" } else { "DESTROYED" };
    let report = Report::new(outcome, move |outcome| print_items(title, outcome.destroyed));
    Ok(report.remarks("not reached", beyond_reach).remarks("not destroyed", failed).checked(check))
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    project: Project,
    holdings: Holdings,
}

fn print_shown(Shown { project, holdings }: Shown) {
    print(vec![project]);
    let Holdings { items, volume_bytes, file_bytes, object_bytes, backup_bytes, .. } = holdings;
    let [volumes, files, objects, backups] = [volume_bytes, file_bytes, object_bytes, backup_bytes].map(format_size);
    println!("\nIt stores {volumes} in volumes, {files} in files, {objects} in objects and {backups} in backups.\n");
    print_items("KIND", items);
}

fn print_items(title: &'static str, items: Vec<Item>) {
    print_table([title, "NAME"], items.into_iter().map(|item| [item.kind.to_owned(), item.name]));
}

fn moved(names: Vec<String>) -> Report {
    Report::new(names, |names| print_table(["VOLUME"], names.into_iter().map(|name| [name])))
}

fn print(projects: Vec<Project>) {
    let rows = projects.into_iter().map(
        |Project { name, quota, volumes, size, directory, files_size, keys, templates, .. }| {
            let quota = quota.map_or("none".to_owned(), |quota| format_size(quota).to_string());
            [
                name,
                volumes.to_string(),
                format_size(size).to_string(),
                directory.unwrap_or_default(),
                format_size(files_size).to_string(),
                quota,
                keys.join(", "),
                templates.join(", "),
            ]
        },
    );
    print_table(["NAME", "VOLUMES", "SIZE", "DIRECTORY", "FILE DATA", "QUOTA", "KEYS", "TEMPLATES"], rows);
}
