//! `cairn backup coverage`.

use crate::context::Context;
use crate::quote::escape;
use crate::report::Report;
use crate::units::format_time;
use crate::verbs::clusters::or_dash;
use anyhow::{Result, anyhow};
use cairn_backup::coverage::{self, Coverage, CoverageKind};
use cairn_types::Timestamp;
use clap::Args;

/// Options of `backup coverage`.
#[derive(Args, Debug)]
pub struct CoverageArgs {
    /// Also lists what is covered.
    #[arg(long)]
    all: bool,
    /// Exits with 1 unless everything is covered.
    #[arg(long)]
    check: bool,
}

pub(super) fn run(context: &Context, args: &CoverageArgs) -> Result<Report> {
    let mut items = context.with_local(async |local| Ok(coverage::list(local).await?))?;
    let gap_count = items.iter().filter(|item| !item.is_in_order()).count();
    let mut notes = vec![format!("{} of {} are covered", items.len() - gap_count, items.len())];
    if items.iter().any(|item| item.kind == CoverageKind::Configuration && item.targets.is_empty()) {
        notes.push("the configuration goes only to a target with a key; see `cairn backup target set`".to_owned());
    }
    for item in &items {
        let errors = item.error.iter().chain(&item.recovery_error);
        notes.extend(errors.map(|error| escape(&format!("{}: {error}", item.name)).to_string()));
    }
    items.retain(|item| args.all || !item.is_in_order());
    let verdict = if args.check && gap_count > 0 { Err(anyhow!("not everything is backed up")) } else { Ok(()) };
    let header = ["KIND", "NAME", "STATE", "POLICIES", "TARGETS", "LAST BACKUP", "LAST SNAPSHOT", "RECOVERY POINT"];
    Ok(Report::table(items, header, row).remarks("note", notes).checked(verdict))
}

fn row(item: &Coverage) -> [String; 8] {
    let time = |time: Option<u64>| or_dash(time.map(Timestamp::from_nanos).map(format_time));
    let joined = |names: &[String]| or_dash((!names.is_empty()).then(|| names.join(",")));
    [
        item.kind.name().to_owned(),
        item.name.clone(),
        item.state.name().to_owned(),
        joined(&item.policies),
        joined(&Vec::from_iter(item.targets.iter().cloned())),
        time(item.last_backup_ns),
        time(item.last_snapshot_ns),
        or_dash(item.recovery_peer.as_ref().map(|peer| format!("{} in {peer}", time(item.recovery_point_ns)))),
    ]
}
