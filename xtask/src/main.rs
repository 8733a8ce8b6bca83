//! Chores of the workspace: `cargo xtask tidy`, `cargo xtask requirements`, `cargo xtask fuzz`,
//! `cargo xtask traces`, `cargo xtask ci`.

mod ci;
mod fuzz;
mod package;
mod requirements;
mod schema;
mod tidy;
mod traces;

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

fn main() -> ExitCode {
    let root = root();
    let problems = match std::env::args().nth(1).as_deref() {
        Some("tidy") => tidy::check(&root),
        Some("requirements") => requirements::check(&root),
        Some("traces") => traces::check(&root),
        Some("fuzz") => return fuzz::run(&root, &std::env::args().skip(2).collect::<Vec<_>>()),
        Some("package") => return package::run(&root, &std::env::args().skip(2).collect::<Vec<_>>()),
        Some("schema") => return schema::update(&root),
        Some("ci") => return ci::run(&root),
        _ => {
            eprintln!("usage: cargo xtask tidy | requirements | traces | fuzz [--coverage] [OPTIONS] | ci");
            return ExitCode::from(2);
        }
    };
    problems.iter().for_each(|problem| eprintln!("{problem}"));
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
