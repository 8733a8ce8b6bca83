//! The steps of a task: shown first, and then done one after the other.

use super::HostContext;
use crate::planner::{Consent, Step, Steps};
use anyhow::Result;
use serde_json::{Map, Value};

/// Runs a plan. The caller of a procedure supplies it, and may ask for confirmation or only print the plan.
pub type Runner<'a> = &'a dyn Fn(Plan<'_>) -> Result<()>;

type Action<'a> = Box<dyn FnOnce() -> Result<()> + 'a>;

/// The files in the cluster's directory that procedures replace, without their extensions.
const CLUSTER_FILES: [&str; 8] = ["bs", "mds", "auth_digest", "node", "nodes", "joining", "address", "new-id"];

/// Deletes the temporary files that a killed command has left among the files of this host.
pub(super) fn remove_unfinished(context: &dyn HostContext) {
    let Ok(files) = context.files() else { return };
    // The cluster's directory is `ROOT/clusters/NAME`, and the host id is in `ROOT`.
    let host_files = files.dir().ancestors().nth(2).map(|root| (root, &["host_id"][..]));
    for (dir, stems) in host_files.into_iter().chain([(files.dir(), &CLUSTER_FILES[..])]) {
        if let Err(error) = cairn_env_real::remove_unfinished(dir, stems) {
            say!(context, "warning: could not delete the temporary files in {}: {error}", dir.display());
        }
    }
}

/// What is left to do.
#[derive(Default)]
pub struct Plan<'a> {
    steps: Vec<(String, Action<'a>)>,
    notes: Vec<String>,
    consent: Consent,
    /// What the steps erase, in words.
    pub erases: Option<String>,
    /// On a host without systemd units, the command that runs the new chunk server.
    pub start_command: Option<String>,
    /// The index of the first step that may take hours.
    slow: Option<usize>,
    /// Further fields of the JSON output, which the steps may fill.
    results: std::rc::Rc<std::cell::RefCell<Map<String, Value>>>,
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
    pub fn append(&mut self, context: &dyn HostContext, more: Steps, run: impl Fn(Step) -> Result<()> + Copy + 'a) {
        more.warnings.iter().for_each(|warning| say!(context, "warning: {warning}"));
        self.slow = self.slow.or(more.slow.map(|index| self.steps.len() + index));
        self.erases = more.erases.or(self.erases.take());
        self.start_command = more.start_command.or(self.start_command.take());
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

    /// Prints and runs the plan on this thread, without confirmation. Discards the results of its steps.
    pub fn run_aside(self, context: &dyn HostContext) -> Result<()> {
        self.execute(context, false, &|_| Ok(())).map(drop)
    }

    /// Prints the plan and, unless it is a dry run or `confirm` fails, runs it. Returns the results of its steps.
    pub fn execute(
        self,
        context: &dyn HostContext,
        dry_run: bool,
        confirm: &dyn Fn(Consent) -> Result<()>,
    ) -> Result<Map<String, Value>> {
        let texts: Vec<String> = self.steps.iter().map(|(text, _)| text.clone()).collect();
        let count = texts.len();
        say!(context, "{}", if count == 0 { "nothing to do" } else { "plan:" });
        (1..).zip(&texts).for_each(|(number, text): (u32, _)| say!(context, "  {number}. {text}"));
        self.notes.iter().for_each(|note| say!(context, "note: {note}"));
        if dry_run {
            say!(context, "this was a dry run; nothing was changed");
            return Ok(self.results.take());
        }
        remove_unfinished(context);
        if count > 0 {
            confirm(self.consent)?;
            for (number, (text, action)) in (1..).zip(self.steps) {
                say!(context, "[{number}/{count}] {text}");
                action()
                    .inspect_err(|_| say!(context, "step {number} failed; the same command continues from there"))?;
            }
            say!(context, "done");
        }
        Ok(self.results.take())
    }
}
