//! Development tasks of the workspace. Run `cargo xtask` for the list.

mod budget;
mod build;
mod check;
mod ci;
mod dist;
mod docs;
mod failures;
mod fuzz;
mod hangs;
mod image;
mod integrations;
mod isolation;
mod layers;
mod lints;
mod order;
mod package;
mod report;
mod requirements;
mod resources;
mod schema;
mod shared_cluster;
mod soak;
mod steps;
mod target;
mod tidy;
mod web;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// Root of the workspace. Cargo names it at run time, since this executable may have been built by another checkout.
fn root() -> PathBuf {
    let xtask = std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into());
    Path::new(&xtask).parent().expect("xtask stands in the workspace").to_owned()
}

/// The output of a git command, which must succeed.
fn git(root: &Path, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new("git").args(["-c", "safe.directory=*"]).args(arguments).current_dir(root).output();
    let output = output.map_err(|error| format!("git could not start: {error}"))?;
    if !output.status.success() {
        return Err(format!("git {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// All files that git knows or would add whose name ends with `ending`, relative to the root.
fn tracked(root: &Path, ending: &str) -> Vec<PathBuf> {
    let listed = git(root, &["ls-files", "-z", "--cached", "--others", "--exclude-standard", "--deduplicate"]);
    let listed = listed.unwrap_or_default();
    let named = listed.split_terminator('\0').filter(|line| line.ends_with(ending)).map(PathBuf::from);
    named.filter(|path| root.join(path).is_file()).collect()
}

/// The nextest filter for modules of the system tests.
fn system_tests_filter<'a>(modules: impl IntoIterator<Item = &'a str>) -> String {
    let modules: Vec<&str> = modules.into_iter().collect();
    format!("(package(={}) & test(/^({})::/))", report::SYSTEM_TESTS, modules.join("|"))
}

#[cfg(test)]
fn is_system_test_module(root: &Path, module: &str) -> bool {
    let path = root.join("tests/tests/it").join(module.replace("::", "/"));
    path.with_extension("rs").is_file() || path.join("mod.rs").is_file()
}

const USAGE: &str = "usage: cargo xtask TASK
  ci                  the gate: lints and all tests, at small sizes with fixed seeds
  check [--base REV]  lints and tests for what differs from main, and its dependants
  test [OPTIONS]      the tests of the gate, without the lints; options go to nextest
  budget              commit the modules to their times in the last gate
  soak [SHARD]... [--stalest [COUNT]] [--skip SHARD]... [--minutes M] [--seed N] [--list]
                      tests at full size, and searches with fresh seeds
  reseed              update the remembered seeds of planted bugs, which save the soak a search
  traces              compare the traces of two simulator processes
  fuzz [--coverage] [OPTIONS]
                      run fuzz targets
  dist [OPTIONS]      build all files of a release
  docs                build the documentation as a site
  package [OPTIONS]   build the Debian package and the RPM
  image [OPTIONS]     build the container image as an archive
  schema              add new types and variants to the schema lock
  tidy                check the layers of crates, the headers of files and the links of the docs
  requirements        check tests/requirements.txt against the tests";

/// Prints how xtask is called and returns the exit code of a usage error.
fn usage() -> ExitCode {
    eprintln!("{USAGE}");
    ExitCode::from(2)
}

/// With a shared `CARGO_TARGET_DIR`, Cargo takes another checkout's xtask for this one's if its sources are older.
fn rebuild_if_foreign(root: &Path) -> std::io::Result<()> {
    use std::os::unix::process::CommandExt;
    if Path::new(env!("CARGO_MANIFEST_DIR")).parent() == Some(root) {
        return Ok(());
    }
    std::fs::File::open(root.join("xtask/src/main.rs"))?.set_modified(target::now())?;
    Err(Command::new("cargo").arg("xtask").args(std::env::args_os().skip(1)).current_dir(root).exec())
}

fn main() -> ExitCode {
    if std::env::var_os("CARGO_MANIFEST_DIR").is_none() {
        eprintln!("run this as `cargo xtask`, which tells it the checkout");
        return usage();
    }
    let root = root();
    if let Err(error) = rebuild_if_foreign(&root) {
        eprintln!("cannot rebuild xtask in {}: {error}", root.display());
        return ExitCode::FAILURE;
    }
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let problems = match std::env::args().nth(1).as_deref() {
        Some("tidy") => tidy::check(&root),
        Some("requirements") => requirements::check(&root),
        Some("traces") => return ci::test(&root, &["two_processes_leave_the_same_traces".to_owned()]),
        Some("fuzz") => return fuzz::run(&root, &arguments),
        Some("dist") => return dist::run(&root, &arguments),
        Some("docs") if arguments.is_empty() => return docs::run(&root),
        Some("package") => return package::run(&root, &arguments),
        Some("image") => return image::run(&root, &arguments),
        Some("schema") => return schema::update(&root),
        Some("ci") if arguments.is_empty() => return ci::run(&root),
        Some("budget") if arguments.is_empty() => return budget::update(&root),
        Some("test") => return ci::test(&root, &arguments),
        Some("reseed") => return ci::reseed(&root),
        Some("check") => return check::run(&root, &arguments),
        Some("soak") => return soak::run(&root, &arguments),
        _ => return usage(),
    };
    problems.iter().for_each(|problem| eprintln!("{problem}"));
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
