//! The steps of a task: shown first, and then done one after the other.

use crate::context::Context;
use crate::exit::usage;
use anyhow::{Result, bail};
pub use cairn_hosts::planner::Consent;
use cairn_hosts::planner::{Step, Steps};
use clap::Args;
use serde_json::json;

/// The option of a command that has a plan.
#[derive(Args, Debug)]
pub struct DryRun {
    /// Shows the plan, and changes nothing.
    #[arg(long)]
    pub dry_run: bool,
}

type Action<'a> = Box<dyn FnOnce() -> Result<()> + 'a>;

/// What is left to do.
#[derive(Default)]
pub struct Plan<'a> {
    steps: Vec<(String, Action<'a>)>,
    notes: Vec<String>,
    consent: Consent,
    /// What the steps erase, in words.
    pub erases: Option<String>,
    /// The index of the first step that may take hours.
    slow: Option<usize>,
    /// Further fields of the JSON output, which the steps may fill.
    results: std::rc::Rc<std::cell::RefCell<serde_json::Map<String, serde_json::Value>>>,
}

impl<'a> Plan<'a> {
    /// Adds a step. Its text is an imperative.
    pub fn step(&mut self, text: impl Into<String>, action: impl FnOnce() -> Result<()> + 'a) {
        self.steps.push((text.into(), Box::new(action)));
    }

    /// Adds a step whose result is data: a line on standard output, or a field of the JSON.
    pub fn step_with_result(
        &mut self,
        text: impl Into<String>,
        field: &'static str,
        action: impl FnOnce() -> Result<Option<String>> + 'a,
    ) {
        let results = self.results.clone();
        self.step(text, move || {
            let result = action()?;
            results.borrow_mut().extend(result.map(|value| (field.to_owned(), value.into())));
            Ok(())
        });
    }

    /// Adds something that the operator should know, and that the plan does not change.
    pub fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Asks the operator at least this insistently.
    pub fn ask(&mut self, consent: Consent) {
        self.consent = self.consent.max(consent);
    }

    /// Adds the steps of the disk planner, which `run` carries out.
    pub fn append(&mut self, more: Steps, run: impl Fn(Step) -> Result<()> + Copy + 'a) {
        more.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        self.slow = self.slow.or(more.slow.map(|index| self.steps.len() + index));
        self.erases = more.erases.or(self.erases.take());
        self.notes.extend(more.notes);
        self.ask(more.consent);
        more.steps.into_iter().for_each(|(text, step)| self.step(text, move || run(step)));
    }

    /// Takes the slow step and those after it out of the plan.
    pub fn split_off_slow(&mut self) -> Option<Self> {
        self.slow.take().map(|index| Self { steps: self.steps.split_off(index), ..Self::default() })
    }

    /// The steps and the notes.
    pub fn texts(&self) -> (Vec<String>, Vec<String>) {
        (self.steps.iter().map(|(text, _)| text.clone()).collect(), self.notes.clone())
    }

    /// Shows the plan and, unless it is a dry run, does it.
    pub fn run(self, context: &Context, dry_run: bool, yes: bool) -> Result<()> {
        self.execute(context.json(), dry_run, yes)
    }

    /// The same for a plan that only prepares another one, and so has no JSON.
    pub fn run_aside(self) -> Result<()> {
        self.execute(false, false, true)
    }

    fn execute(self, as_json: bool, dry_run: bool, yes: bool) -> Result<()> {
        let texts: Vec<String> = self.steps.iter().map(|(text, _)| text.clone()).collect();
        let count = texts.len();
        eprintln!("{}", if count == 0 { "nothing to do" } else { "plan:" });
        (1..).zip(&texts).for_each(|(number, text): (u32, _)| eprintln!("  {number}. {text}"));
        self.notes.iter().for_each(|note| eprintln!("note: {note}"));
        if dry_run {
            eprintln!("this was a dry run; nothing was changed");
        } else if count > 0 {
            confirm(if yes { Consent::Given } else { self.consent })?;
            for (number, (text, action)) in (1..).zip(self.steps) {
                eprintln!("[{number}/{count}] {text}");
                action().inspect_err(|_| eprintln!("step {number} failed; the same command continues from there"))?;
            }
            eprintln!("done");
        }
        let mut results = self.results.take();
        if as_json {
            let fields = [("steps", json!(texts)), ("notes", json!(self.notes)), ("done", json!(!dry_run))];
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
