//! `cairn preflight` and `cairn make-report`, which both ask the agents about their hosts.

use crate::context::Context;
use crate::exit;
use crate::quote::escape;
use crate::report::Report;
use anyhow::{Context as _, Result};
use cairn_hardware::devices;
use cairn_hardware::facts::{Facts, Role, Storage};
use cairn_hardware::preflight::{self, CLUSTER_CHECKS, DISK_CHECKS, Finding, Level, Policy};
use cairn_hardware::survey::Survey;
use cairn_hosts::report::{self, Report as Bundle};
use clap::Args;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

/// Options of `preflight`.
#[derive(Args, Debug)]
pub struct PreflightArgs {
    /// Directories or devices to check for new chunk servers, without a cluster. Default: check the cluster.
    paths: Vec<PathBuf>,
    /// Exits with 1 for warnings too.
    #[arg(long)]
    strict: bool,
    /// How long to wait for the agents.
    #[arg(long, value_name = "DURATION", default_value = "60", value_parser = crate::units::seconds)]
    timeout: u64,
}

/// Options of `make-report`.
#[derive(Args, Debug)]
pub struct ReportArgs {
    /// The archive to create. Default: cairn-report-DATE-N.tgz in the current directory.
    #[arg(short = 'f', value_name = "FILE")]
    file: Option<PathBuf>,
    /// How long to wait for the agents.
    #[arg(long, value_name = "DURATION", default_value = "60", value_parser = crate::units::seconds)]
    timeout: u64,
}

fn inspect_cluster(context: &Context, with_files: bool, timeout: u64) -> Result<(Survey, Vec<Finding>)> {
    context.with_local(async |local| {
        Ok(report::inspect(local, context.host()?, with_files, Duration::from_secs(timeout)).await?)
    })
}

fn inspect_paths(paths: &[PathBuf]) -> Result<(Survey, Vec<Finding>)> {
    let mut facts = Facts::of_this_host(String::new());
    for path in paths {
        std::fs::metadata(path).with_context(|| format!("examine {}", path.display()))?;
        facts.storage.push(Storage {
            owner: path.display().to_string(),
            role: Role::Store,
            devices: devices::below(path),
        });
    }
    Ok(check_alone(facts))
}

fn check_alone(facts: Facts) -> (Survey, Vec<Finding>) {
    let survey = Survey { hosts: vec![facts], ..Survey::default() };
    let found = preflight::check(&survey.hosts, None, Policy { is_replicated: true, has_disk_domain: false });
    (survey, found)
}

/// Runs `preflight`. The exit code is 1 if a check finds an error.
pub fn preflight(context: &Context, args: &PreflightArgs) -> Result<Report> {
    let is_cluster = args.paths.is_empty();
    // The session that the other checks need would hang on such a path.
    let cut_off = if is_cluster { Facts::of_a_path_that_loses_packets(&context.mds()?) } else { None };
    let is_complete = cut_off.is_none();
    let (survey, mut found) = match cut_off {
        Some(facts) => check_alone(facts),
        None if is_cluster => inspect_cluster(context, false, args.timeout)?,
        None => inspect_paths(&args.paths)?,
    };
    found.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let checks = DISK_CHECKS.into_iter().chain(CLUSTER_CHECKS.into_iter().filter(|_| is_cluster));
    let passed: Vec<&str> = checks.filter(|check| is_complete && found.iter().all(|it| it.check != *check)).collect();
    let limit = if args.strict { Level::Warning } else { Level::Error };
    let code = if found.iter().any(|finding| finding.level >= limit) { exit::FAILED } else { exit::DONE };
    let value = json!({"findings": found, "passed": passed, "agents": survey.answers, "hosts": survey.hosts});
    let print = move |_| {
        for Finding { check, level, text } in &found {
            println!("{:<8} {check:<17} {}", format!("{level:?}").to_uppercase(), escape(text));
        }
        if is_complete {
            println!("Examined {} host(s). Nothing found by: {}", survey.hosts.len(), passed.join(", "));
        } else {
            println!("Nothing else was checked. Repeat the command when the network is repaired.");
        }
    };
    Ok(Report::new(value, print).exit(code))
}

/// Runs `make-report`. It also works without a quorum, with what this host knows.
pub fn make_report(context: &Context, args: &ReportArgs) -> Result<Report> {
    context.key()?;
    let date = super::cluster::utc(cairn_env_real::clock::wall())[..10].replace('-', "");
    let mut names = (1..).map(|number: u32| PathBuf::from(format!("cairn-report-{date}-{number}.tgz")));
    let path = args.file.clone().or_else(|| names.find(|name| !name.exists())).context("choose a file name")?;
    let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = created.with_context(|| format!("create {}", path.display()))?;
    write_report(context, args.timeout, file).inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    eprintln!("the report has no keys and no user data, but it names hosts, addresses, volumes and some files");
    Ok(Report::text(json!({"file": path.to_string_lossy()}), escape(&path.to_string_lossy())))
}

fn write_report(context: &Context, timeout: u64, archive: File) -> Result<()> {
    let report = match inspect_cluster(context, true, timeout) {
        Ok((survey, found)) => Bundle::of_cluster(context.name()?, &context.mds()?, survey, &found)?,
        Err(error) => Bundle::of_this_host(context.host()?, &exit::in_words(&error)),
    };
    report.problems.iter().for_each(|problem| eprintln!("warning: {problem}"));
    Ok(report.write(archive)?)
}
