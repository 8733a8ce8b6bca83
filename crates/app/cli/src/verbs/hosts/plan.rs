//! Asks whether a plan is to be done, and prints its result.

use crate::context::Context;
use crate::exit::usage;
use anyhow::{Result, bail};
use cairn_hosts::planner::Consent;
use cairn_hosts::procedures::plan::Plan;
use clap::Args;
use serde_json::json;

/// The option of a command that has a plan.
#[derive(Args, Debug)]
pub struct DryRun {
    /// Shows the plan, and changes nothing.
    #[arg(long)]
    pub dry_run: bool,
}

/// Shows a plan and, unless it is a dry run, does it.
pub fn runner(context: &Context, dry_run: bool, yes: bool) -> impl Fn(Plan<'_>) -> Result<()> {
    move |plan| {
        let (steps, notes) = plan.texts();
        let mut results = plan.execute(context, dry_run, &|it| confirm(if yes { Consent::Given } else { it }))?;
        if context.json() {
            let fields = [("steps", json!(steps)), ("notes", json!(notes)), ("done", json!(!dry_run))];
            results.extend(fields.map(|(name, value)| (name.to_owned(), value)));
            println!("{:#}", json!(results));
        } else {
            results.values().filter_map(|value| value.as_str()).for_each(|line| println!("{line}"));
        }
        Ok(())
    }
}

fn confirm(consent: Consent) -> Result<()> {
    match if consent == Consent::Given { Some(true) } else { crate::confirm::ask("Continue?")? } {
        Some(false) => bail!("nothing was changed"),
        None if consent == Consent::Needed => Err(usage("nothing was changed; confirm this plan with --yes")),
        _ => Ok(()),
    }
}
