//! The budget of the gate, `tests/budget.txt`.
//!
//! What comes out the same on every machine has a limit, and the gate fails above it. Times differ from run to run, so
//! the gate only names the steps and modules that took longer than their committed time.

mod calibration;

pub use calibration::calibrate_ms;

use crate::build::Built;
use crate::steps::{self, Outcome, Run};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

const FILE: &str = "tests/budget.txt";
/// In the target directory: the figures of the last gate that passed, in the format of [`FILE`].
const LAST_RUN: &str = "last-gate.txt";
const CALIBRATION: &str = "calibration ms";
/// The sum of the committed times of the modules.
const TEST_SECONDS: &str = "limit test-seconds";
/// A time is reported when it is above the committed one times this factor, plus [`NOISE_SECONDS`].
const NOISE_FACTOR: f64 = 1.25;
const NOISE_SECONDS: f64 = 10.0;

/// Numbers by their names, such as `limit own-clusters`, `step build` and `module alerts`.
#[derive(Default)]
pub struct Figures(BTreeMap<String, u64>);

impl Figures {
    /// The figures of a whole run of the gate.
    pub fn of_run(root: &Path, calibration_ms: u64, built: &Built, run: &Run) -> Self {
        let cases = crate::report::cases(&run.report);
        let mut seconds: BTreeMap<String, f64> =
            steps::times().into_iter().map(|(name, seconds)| (format!("step {name}"), seconds)).collect();
        for case in &cases {
            *seconds.entry(format!("module {}", case.module())).or_default() += case.seconds;
        }
        let mut figures = Self(seconds.into_iter().map(|(name, seconds)| (name, seconds.ceil() as u64)).collect());
        let lock = std::fs::read_to_string(root.join("Cargo.lock")).unwrap_or_default();
        let counts = [
            ("limit locked-packages", lock.matches("[[package]]").count()),
            ("limit test-executables", built.test_executable_count),
            ("limit system-tests", cases.iter().filter(|case| case.is_system_test()).count()),
            ("limit own-clusters", run.own_cluster_count),
        ];
        figures.0.extend(counts.map(|(name, count)| (name.to_owned(), count as u64)));
        figures.0.insert(CALIBRATION.to_owned(), calibration_ms);
        figures
    }

    fn read(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path).map_err(|error| format!("read {}: {error}", path.display()))?;
        Self::parse(&text).map_err(|why| format!("{}: {why}", path.display()))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut figures = Self::default();
        let text = text.trim_start_matches('\u{feff}');
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, number) = line.rsplit_once(char::is_whitespace).unwrap_or_default();
            let number = number.parse().map_err(|_| format!("{line:?} does not end with a whole number"))?;
            if figures.0.insert(name.split_whitespace().collect::<Vec<_>>().join(" "), number).is_some() {
                return Err(format!("{name:?} is there twice"));
            }
        }
        Ok(figures)
    }

    fn lines(&self, kinds: &[&str]) -> String {
        let of_kinds = kinds.iter().flat_map(|kind| self.of_kind(kind));
        of_kinds.map(|(name, number)| format!("{name} {number}\n")).collect()
    }

    fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        let all = self.0.iter().map(|(name, number)| (name.as_str(), *number));
        all.filter(move |(name, _)| name.split(' ').next() == Some(kind))
    }

    fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Each count of `run` with its limit in this budget.
    fn counts<'a>(&self, run: &'a Self) -> Vec<(&'a str, u64, u64)> {
        let committed = (TEST_SECONDS, self.of_kind("module").map(|(_, seconds)| seconds).sum());
        run.of_kind("limit").chain([committed]).map(|(name, count)| (name, count, self.get(name))).collect()
    }

    fn breaches(&self, run: &Self) -> Vec<String> {
        let over = self.counts(run).into_iter().filter(|(_, count, limit)| count > limit);
        over.map(|(name, count, limit)| format!("{FILE} has `{name} {limit}`, and the gate has {count}")).collect()
    }

    /// How much slower the machine of `run` is. A faster one does not shorten the waits, so this is at least 1.
    fn slowness(&self, run: &Self) -> f64 {
        (run.get(CALIBRATION) as f64 / self.get(CALIBRATION).max(1) as f64).max(1.0)
    }

    fn overruns(&self, run: &Self) -> Vec<String> {
        let overrun = |(name, seconds): (&str, u64)| {
            let committed = self.get(name) as f64 * self.slowness(run);
            let is_over = seconds as f64 > committed * NOISE_FACTOR + NOISE_SECONDS;
            is_over.then(|| format!("{name} took {seconds} s, and has {committed:.0} s"))
        };
        run.of_kind("step").chain(run.of_kind("module")).filter_map(overrun).collect()
    }
}

/// Prints how a run compares with the budget. Fails if a count is above its limit.
pub fn judge(root: &Path, run: &Figures) -> Outcome {
    let budget = Figures::read(&root.join(FILE))?;
    println!("== the budget, with times scaled by {:.2} for this machine", budget.slowness(run));
    for (name, count, limit) in budget.counts(run) {
        println!("  {}: {count} of {limit}", name.trim_start_matches("limit "));
    }
    budget.overruns(run).iter().for_each(|line| println!("  over its time: {line}"));
    let breaches = budget.breaches(run);
    if breaches.is_empty() {
        return Ok(());
    }
    Err(format!("{}\nThe limits are not raised; see \"The budget\" in docs/testing.md.", breaches.join("\n")))
}

/// How many times as long this machine takes as that of the budget.
pub fn machine_slowness(root: &Path) -> Result<f64, String> {
    let machine = Figures([(CALIBRATION.to_owned(), calibrate_ms())].into());
    Ok(Figures::read(&root.join(FILE))?.slowness(&machine))
}

/// Keeps the times of a run in which every test passed, for [`update`].
pub fn keep(run: &Figures) -> Outcome {
    let path = crate::target::dir().join(LAST_RUN);
    let text = run.lines(&["calibration", "step", "module"]);
    std::fs::write(&path, text).map_err(|error| format!("write {}: {error}", path.display()))
}

/// `cargo xtask budget`: commits the modules to the times of the last gate that passed.
pub fn update(root: &Path) -> ExitCode {
    steps::verdict("the update of the budget", || {
        let path = root.join(FILE);
        let run = Figures::read(&crate::target::dir().join(LAST_RUN))
            .map_err(|why| format!("{why}\nRun `cargo xtask ci` first."))?;
        let text = std::fs::read_to_string(&path).map_err(|error| format!("read {FILE}: {error}"))?;
        std::fs::write(&path, with_modules_of(&text, &run)?).map_err(|error| format!("write {FILE}: {error}"))
    })
}

/// A budget with the modules of `run`, in seconds of the budget's own machine. All other lines stay.
fn with_modules_of(text: &str, run: &Figures) -> Result<String, String> {
    let slowness = Figures::parse(text)?.slowness(run);
    let scaled =
        run.of_kind("module").map(|(name, seconds)| (name.to_owned(), (seconds as f64 / slowness).ceil() as u64));
    let kept: String = text.lines().filter(|line| !line.starts_with("module ")).map(|it| format!("{it}\n")).collect();
    let text = kept + &Figures(scaled.collect()).lines(&["module"]);
    steps::all(Figures::parse(&text)?.breaches(&Figures::default()).into_iter().map(Err)).map(|()| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: &str = "# Limits\nlimit own-clusters 10\nlimit test-seconds 150\ncalibration ms 400\n\
                          step tsc and eslint 40\nmodule alerts 100\n";

    fn figures(text: &str) -> Figures {
        Figures::parse(text).unwrap()
    }

    #[test]
    fn a_count_above_its_limit_or_without_one_is_a_breach() {
        assert_eq!(figures(BUDGET).breaches(&figures("limit own-clusters 10\nmodule alerts 9000")), [""; 0]);
        assert_eq!(
            figures(BUDGET).breaches(&figures("limit own-clusters 11\nlimit system-tests 1")),
            [
                "tests/budget.txt has `limit own-clusters 10`, and the gate has 11",
                "tests/budget.txt has `limit system-tests 0`, and the gate has 1"
            ]
        );
    }

    #[test]
    fn the_committed_times_have_a_limit_too() {
        let raised = figures(&format!("{BUDGET}module new 51"));
        assert!(raised.breaches(&Figures::default())[0].ends_with("`limit test-seconds 150`, and the gate has 151"));
        assert!(with_modules_of(BUDGET, &figures("module alerts 151")).unwrap_err().contains("test-seconds"));
    }

    #[test]
    fn times_are_scaled_for_a_slower_machine_only() {
        let overruns =
            |ms: u64, rest: &str| figures(BUDGET).overruns(&figures(&format!("calibration ms {ms}\n{rest}")));
        assert_eq!(overruns(400, "module alerts 200"), ["module alerts took 200 s, and has 100 s"]);
        assert_eq!(overruns(800, "module alerts 200\nmodule new 11"), ["module new took 11 s, and has 0 s"]);
        assert_eq!(overruns(100, "module alerts 110\nstep tsc and eslint 61").len(), 1);
    }

    #[test]
    fn an_update_changes_only_the_modules() {
        let run = figures("calibration ms 800\nlimit own-clusters 99\nstep tsc and eslint 1\nmodule api 200");
        assert_eq!(with_modules_of(BUDGET, &run).unwrap(), BUDGET.replace("alerts", "api"));
    }

    #[test]
    fn a_file_is_read_as_editors_save_it_and_a_bad_line_is_named() {
        assert_eq!(figures("\u{feff}  limit\town-clusters   7 \r\n\r\n").get("limit own-clusters"), 7);
        assert!(Figures::parse("limit own-clusters 1.5").err().unwrap().contains("own-clusters 1.5"));
        assert!(Figures::parse("module a 1\nmodule a 2").err().unwrap().contains("twice"));
    }
}
