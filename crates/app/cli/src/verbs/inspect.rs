//! `cairn preflight` and `cairn make-report`, which both ask the agents about their hosts.

use crate::context::Context;
use crate::exit;
use crate::quote::escape;
use anyhow::{Context as _, Result, bail};
use cairn_admin::placement::{Layout, Placement};
use cairn_hardware::facts::{Facts, Role, Storage};
use cairn_hardware::preflight::{self, CLUSTER_CHECKS, DISK_CHECKS, Finding, Level, Policy};
use cairn_hardware::survey::{self, Survey};
use cairn_hardware::{devices, health};
use cairn_service::Handle;
use cairn_types::{FailureDomain, InodeId};
use clap::Args;
use serde_json::json;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The commands whose JSON goes into a report. None of them prints a key or user data.
const REPORTED: [&str; 9] = [
    "stat",
    "get-config",
    "get-event -n 10000",
    "list-services",
    "upgrade",
    "drives",
    "job list",
    "explain",
    "ha status",
];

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
    context.with_cluster(async |client, cluster| {
        let (handle, stat) = (Handle::attach(client, cluster), crate::context::stat(client).await?);
        let survey = survey::ask(&handle, context.host()?, &stat, with_files, Duration::from_secs(timeout)).await?;
        let (layout, root) = (Layout::fetch(client).await?, Placement::of_inode(client, InodeId::ROOT).await?);
        let policy =
            Policy { is_replicated: root.replicas() > 1, has_disk_domain: root.domain() == FailureDomain::Disk };
        let mut found = preflight::check(&survey.hosts, Some(&health::list(&handle.store()).await?), policy);
        let missing = (!survey.missing.is_empty())
            .then(|| format!("No agent answered for {}. Start `cairn agent` there", survey.missing.join(", ")));
        let more = [
            ("failure-domains", Level::Error, layout.shortfall(root)),
            ("failure-domains", Level::Warning, layout.lacks_spare_domain(root)),
            ("rebuild-space", Level::Warning, layout.lacks_rebuild_space(root)),
            ("coverage", Level::Warning, missing),
        ];
        found.extend(
            more.into_iter().filter_map(|(check, level, text)| Some(Finding { check, level, text: text? + "." })),
        );
        Ok((survey, found))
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
    let survey = Survey { hosts: vec![facts], ..Survey::default() };
    let found = preflight::check(&survey.hosts, None, Policy { is_replicated: true, has_disk_domain: false });
    Ok((survey, found))
}

/// Runs `preflight`. The exit code is 1 if a check finds an error.
pub fn preflight(context: &Context, args: &PreflightArgs) -> Result<i32> {
    let is_cluster = args.paths.is_empty();
    let (survey, mut found) =
        if is_cluster { inspect_cluster(context, false, args.timeout)? } else { inspect_paths(&args.paths)? };
    found.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    let checks = DISK_CHECKS.into_iter().chain(CLUSTER_CHECKS.into_iter().filter(|_| is_cluster));
    let passed: Vec<&str> = checks.filter(|check| found.iter().all(|it| it.check != *check)).collect();
    if context.json() {
        let Survey { hosts, answers, .. } = &survey;
        println!("{:#}", json!({"findings": found, "passed": passed, "agents": answers, "hosts": hosts}));
    } else {
        for Finding { check, level, text } in &found {
            println!("{:<8} {check:<17} {}", format!("{level:?}").to_uppercase(), escape(text));
        }
        println!("Examined {} host(s). Nothing found by: {}", survey.hosts.len(), passed.join(", "));
    }
    let limit = if args.strict { Level::Warning } else { Level::Error };
    Ok(if found.iter().any(|finding| finding.level >= limit) { exit::FAILED } else { exit::DONE })
}

/// Runs `make-report`. It also works without a quorum, with what this host knows.
pub fn make_report(context: &Context, args: &ReportArgs) -> Result<()> {
    context.key()?;
    let date = super::cluster::utc(cairn_env_real::clock::wall_ns())[..10].replace('-', "");
    let mut names = (1..).map(|number: u32| PathBuf::from(format!("cairn-report-{date}-{number}.tgz")));
    let path = args.file.clone().or_else(|| names.find(|name| !name.exists())).context("choose a file name")?;
    let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = created.with_context(|| format!("create {}", path.display()))?;
    write_report(context, args.timeout, file).inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    eprintln!("the report has no keys and no user data, but it names hosts, addresses, volumes and some files");
    match context.json() {
        true => println!("{:#}", json!({"file": path.to_string_lossy()})),
        false => println!("{}", escape(&path.to_string_lossy())),
    }
    Ok(())
}

fn write_report(context: &Context, timeout: u64, archive: File) -> Result<()> {
    let scratch = tempfile::tempdir().context("create a temporary directory")?;
    let dir = scratch.path().join("cairn-report");
    std::fs::create_dir(&dir)?;
    let mut problems = Vec::new();
    let hosts = match inspect_cluster(context, true, timeout) {
        Ok((survey, found)) => {
            std::fs::write(dir.join("preflight.json"), serde_json::to_vec_pretty(&found)?)?;
            for command in REPORTED {
                problems.extend(save_output(context, &dir, command)?);
            }
            problems.extend(survey.missing.iter().map(|host| format!("no agent answered for {host}")));
            survey.hosts
        }
        Err(error) => {
            problems.push(format!("the cluster could not be asked: {}", exit::in_words(&error)));
            vec![Facts::of_this_host(context.host()?.to_string()).with_files()]
        }
    };
    // The names come from other hosts.
    let plain = |name: &str| name.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
    for (number, mut facts) in (1u32..).zip(hosts) {
        let dir = dir.join(format!("host{number}-{}", plain(&facts.name)));
        std::fs::create_dir(&dir)?;
        for (name, text) in std::mem::take(&mut facts.files) {
            std::fs::write(dir.join(plain(&name)), text)?;
        }
        std::fs::write(dir.join("facts.json"), serde_json::to_vec_pretty(&facts)?)?;
    }
    problems.iter().for_each(|problem| eprintln!("warning: {problem}"));
    std::fs::write(dir.join("problems.txt"), problems.join("\n"))?;
    let mut tar = Command::new("tar");
    tar.args(["-czf", "-", "cairn-report"]).current_dir(scratch.path()).stdout(archive);
    if !tar.status().context("run tar")?.success() {
        bail!("tar could not write the report");
    }
    Ok(())
}

/// Saves what a command prints. Returns its error if it printed nothing.
fn save_output(context: &Context, dir: &Path, command: &str) -> Result<Option<String>> {
    let servers: Vec<String> = context.mds()?.iter().map(ToString::to_string).collect();
    let mut cairn = Command::new(std::env::current_exe()?);
    cairn.arg(format!("--cluster={}", context.name()?)).args(["--mds-addr", &servers.join(","), "-o", "json"]);
    let output = cairn.args(command.split(' ')).stdin(Stdio::null()).output().context("run cairn")?;
    if output.stdout.is_empty() {
        return Ok(Some(format!("`{command}` failed: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    let name = command.split(" -").next().unwrap_or(command).replace(' ', "-");
    std::fs::write(dir.join(format!("{name}.json")), output.stdout)?;
    Ok(None)
}
