//! Development tasks of the workspace. Run `cargo xtask` for the list.

mod check;
mod ci;
mod failures;
mod fuzz;
mod image;
mod integrations;
mod layers;
mod lints;
mod package;
mod requirements;
mod schema;
mod shared_cluster;
mod slowest;
mod soak;
mod steps;
mod tidy;
mod web;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Root of the workspace.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask stands in the workspace").to_owned()
}

/// All files git knows whose name ends with `ending`, relative to the root.
fn tracked(root: &Path, ending: &str) -> Vec<PathBuf> {
    let output =
        std::process::Command::new("git").args(["-c", "safe.directory=*", "ls-files"]).current_dir(root).output();
    let listed = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    listed
        .lines()
        .filter(|line| line.ends_with(ending))
        .map(PathBuf::from)
        .filter(|path| root.join(path).exists())
        .collect()
}

const USAGE: &str = "usage: cargo xtask TASK
  ci                  the gate: lints and all tests, at small sizes with fixed seeds
  check [--base REV]  lints and tests for what differs from main, and its dependants
  test [OPTIONS]      the tests of the gate, without the lints; options go to nextest
  soak [--minutes M] [--seed N] [--only PART]...
                      all tests at full size, then searches with fresh seeds
  reseed              find new seeds for planted bugs that their known seeds miss
  traces              compare the traces of two simulator processes
  fuzz [--coverage] [OPTIONS]
                      run fuzz targets
  package [OPTIONS]   build the Debian package and the RPM
  image [OPTIONS]     build the container image of the CSI driver as an archive
  schema              add new types and variants to the schema lock
  tidy                check the layers of crates, file lengths, headers and line widths
  requirements        check docs/requirements.md against the tests";

/// Prints how xtask is called and returns the exit code of a usage error.
fn usage() -> ExitCode {
    eprintln!("{USAGE}");
    ExitCode::from(2)
}

fn main() -> ExitCode {
    let root = root();
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let problems = match std::env::args().nth(1).as_deref() {
        Some("tidy") => tidy::check(&root),
        Some("requirements") => requirements::check(&root),
        Some("traces") => return ci::test(&root, &["two_processes_leave_the_same_traces".to_owned()]),
        Some("fuzz") => return fuzz::run(&root, &arguments),
        Some("package") => return package::run(&root, &arguments),
        Some("image") => return image::run(&root, &arguments),
        Some("schema") => return schema::update(&root),
        Some("ci") if arguments.is_empty() => return ci::run(&root),
        Some("test") => return ci::test(&root, &arguments),
        Some("reseed") => return ci::reseed(&root),
        Some("check") => return check::run(&root, &arguments),
        Some("soak") => return soak::run(&root, &arguments),
        _ => return usage(),
    };
    problems.iter().for_each(|problem| eprintln!("{problem}"));
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
