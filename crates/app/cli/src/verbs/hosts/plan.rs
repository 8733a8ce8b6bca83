//! Asks whether a plan is to be done, and reports its result.

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_command::facts::Mark;
use cairn_hosts::planner::Consent;
use cairn_hosts::procedures::plan::{Plan, Runner};
use clap::Args;
use serde_json::json;

/// The option of a command that has a plan.
#[derive(Args, Debug)]
pub struct DryRun {
    /// Shows the plan, and changes nothing.
    #[arg(long, add = Mark::DryRun)]
    pub dry_run: bool,
}

/// Shows a plan and, unless it is a dry run, does it.
pub fn run(context: &Context, dry_run: bool, yes: bool, plan: Plan<'_>) -> Result<Report> {
    let (steps, notes) = plan.texts();
    let mut results = plan.execute(context, dry_run, &|it| confirm(if yes { Consent::Given } else { it }))?;
    let fields = [("steps", json!(steps)), ("notes", json!(notes)), ("done", json!(!dry_run))];
    results.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    Ok(Report::new(results, |results| {
        results.values().filter_map(|value| value.as_str()).for_each(|line| println!("{line}"))
    }))
}

/// As [`run`], for a procedure that ends by handing its plan to a [`Runner`].
pub fn run_procedure(
    context: &Context,
    dry_run: bool,
    yes: bool,
    procedure: impl FnOnce(Runner<'_>) -> Result<()>,
) -> Result<Report> {
    let report = std::cell::Cell::new(Report::done());
    procedure(&|plan| run(context, dry_run, yes, plan).map(|it| report.set(it)))?;
    Ok(report.into_inner())
}

fn confirm(consent: Consent) -> Result<()> {
    let confirm = if consent == Consent::Needed { crate::confirm::require } else { crate::confirm::on_terminal };
    confirm(consent == Consent::Given, "nothing of this plan is done yet").map_err(crate::confirm::as_usage)
}
