//! The checks of `preflight`, and the support bundle of `make-report`. Both ask the agents about their hosts.

use crate::{Result, failed};
use cairn_admin::events::names;
use cairn_admin::placement::{Layout, Placement};
use cairn_hardware::facts::Facts;
use cairn_hardware::health;
use cairn_hardware::preflight::{self, Finding, Level, Policy};
use cairn_hardware::survey::{self, Survey};
use cairn_macros::boxed;
use cairn_service::{Handle, Local};
use cairn_types::{FailureDomain, HostId, InodeId};
use serde_json::Value;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The commands whose JSON goes into a report. None of them prints a secret or the content of a file.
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
/// The directory in the archive.
const TOP: &str = "cairn-report";

/// Examines `host`, which is this one, and the hosts whose agents answer within `patience`.
#[boxed]
pub async fn inspect(
    local: &Local,
    host: HostId,
    with_files: bool,
    patience: Duration,
) -> Result<(Survey, Vec<Finding>)> {
    let client = &local.client;
    let handle = Handle::attach(client, &local.cluster);
    let stat = cairn_admin::cluster::stat(client).await?;
    let survey = survey::ask(&handle, host, &stat, with_files, patience).await?;
    let layout = Layout::fetch(client).await?;
    let root = Placement::of_inode(client, InodeId::ROOT).await?;
    let policy = Policy { is_replicated: root.replicas() > 1, has_disk_domain: root.domain() == FailureDomain::Disk };
    let mut found = preflight::check(&survey.hosts, Some(&health::list(&handle.store()).await?), policy);
    let missing = (!survey.missing.is_empty())
        .then(|| format!("No agent answered for {}. Start `cairn agent` there", survey.missing.join(", ")));
    let more = [
        ("failure-domains", Level::Error, layout.shortfall(root)),
        ("failure-domains", Level::Warning, layout.lacks_spare_domain(root)),
        ("rebuild-space", Level::Warning, layout.lacks_rebuild_space(root)),
        ("coverage", Level::Warning, missing),
    ];
    found.extend(more.into_iter().filter_map(|(check, level, text)| Some(Finding { check, level, text: text? + "." })));
    Ok((survey, found))
}

/// A support bundle. It has no secrets, no user data, and no names from the audit log or from jobs. All methods block.
pub struct Report {
    /// What could not be collected.
    pub problems: Vec<String>,
    files: Vec<(String, Vec<u8>)>,
    hosts: Vec<Facts>,
}

impl Report {
    /// The outcome of [`inspect`], and the output of some commands. This process must be `cairn`, which runs them.
    pub fn of_cluster(name: &str, mds: &[SocketAddr], survey: Survey, found: &[Finding]) -> Result<Self> {
        let mut files = vec![("preflight.json".to_owned(), serde_json::to_vec_pretty(found).map_err(failed)?)];
        let servers = Vec::from_iter(mds.iter().map(ToString::to_string)).join(",");
        let mut problems = Vec::new();
        for command in REPORTED {
            // This path also leads to an executable that an upgrade has replaced.
            let mut cairn = Command::new("/proc/self/exe");
            cairn.arg(format!("--cluster={name}")).args(["--mds-addr", &servers, "-o", "json"]);
            let output = cairn.args(command.split(' ')).stdin(Stdio::null()).output();
            let output = output.map_err(|error| failed(format!("run cairn: {error}")))?;
            // Some commands report a finding with their exit code, and still have a result.
            let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
            let values = values.collect::<serde_json::Result<Vec<_>>>().ok();
            let Some(values) = values.filter(|all| all.first().is_some_and(|it| it["ok"] != false)) else {
                problems.push(format!("`{command}` failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
                continue;
            };
            let name = command.split(" -").next().unwrap_or(command).replace(' ', "-");
            files.push((format!("{name}.json"), without_names(values).into_bytes()));
        }
        problems.extend(survey.missing.iter().map(|host| format!("no agent answered for {host}")));
        Ok(Self { problems, files, hosts: survey.hosts })
    }

    /// What this host knows, when the cluster could not be asked for the reason `why`.
    pub fn of_this_host(host: HostId, why: &str) -> Self {
        let hosts = vec![Facts::of_this_host(host.to_string()).with_files()];
        Self { problems: vec![format!("the cluster could not be asked: {why}")], files: Vec::new(), hosts }
    }

    /// Writes it as a compressed tar archive.
    pub fn write(self, archive: File) -> Result<()> {
        let scratch = tempfile::tempdir().map_err(|error| failed(format!("create a temporary directory: {error}")))?;
        self.unpack(&scratch.path().join(TOP)).map_err(|error| failed(format!("collect the report: {error}")))?;
        let status = Command::new("tar").args(["-czf", "-", TOP]).current_dir(scratch.path()).stdout(archive).status();
        if status.map_err(|error| failed(format!("run tar: {error}")))?.success() {
            Ok(())
        } else {
            Err(failed("tar could not write the report"))
        }
    }

    fn unpack(self, dir: &std::path::Path) -> io::Result<()> {
        std::fs::create_dir(dir)?;
        self.files.iter().try_for_each(|(name, content)| std::fs::write(dir.join(name), content))?;
        // The names come from other hosts.
        let plain = |name: &str| name.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_");
        for (number, mut facts) in (1u32..).zip(self.hosts) {
            let dir = dir.join(format!("host{number}-{}", plain(&facts.name)));
            std::fs::create_dir(&dir)?;
            for (name, text) in std::mem::take(&mut facts.files) {
                let text = if name == "cairn.log" { text.lines().map(hide_in_log).collect() } else { text };
                std::fs::write(dir.join(plain(&name)), text)?;
            }
            std::fs::write(dir.join("facts.json"), serde_json::to_vec_pretty(&facts)?)?;
        }
        std::fs::write(dir.join("problems.txt"), self.problems.join("\n"))
    }
}

/// The output of a command, which is one value, or a listing with one value on each line.
fn without_names(values: Vec<Value>) -> String {
    let is_listing = values.len() > 1;
    let mut text = String::new();
    for mut value in values {
        match &mut value {
            Value::Array(entries) => entries.iter_mut().for_each(hide_names),
            entry => hide_names(entry),
        }
        text += &if is_listing { format!("{value}\n") } else { format!("{value:#}\n") };
    }
    text
}

/// Removes the names of files and objects from an audit event or a job.
fn hide_names(entry: &mut Value) {
    let is_audit = entry["sys"] == "API";
    let kind = entry["kind"].as_str().unwrap_or_default().to_owned();
    let mut subject = None;
    let mut details = Vec::new();
    for (field, value) in entry.as_object_mut().into_iter().flatten() {
        match (field.as_str(), value) {
            ("text", Value::String(text)) if is_audit => {
                names::hide_keys(text, None);
                names::hide_files(text, None);
                // The text alone does not tell a command's words from the error of the job that it has waited for.
                if text.contains(" backup ") || text.contains(" job ") {
                    names::hide_quoted(text);
                }
            }
            ("subject", Value::String(text)) => subject = Some(text),
            ("error" | "step", Value::String(text)) => details.push(text),
            _ => {}
        }
    }
    if let Some(subject) = subject {
        names::hide_in_job(&kind, subject, details);
    }
}

/// A log may still have the audit events that release 0.5.0 wrote to it, and agents log remarks on jobs.
fn hide_in_log(line: &str) -> String {
    let mut line = line.split_once(" API-1").map_or(line, |(before, _)| before).to_owned();
    if line.contains(" job ") {
        names::hide_quoted(&mut line);
    }
    line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_report_names_no_file_and_no_object() {
        for entry in [
            json!({"sys": "API", "text": "ann: cairn s3 object delete b private"}),
            json!({"sys": "API", "text": "ann: cairn backup create --bucket b failed: \"private\" is lost"}),
            json!({"sys": "API", "text": "ann from ::1: POST /api/v1/files/clones {\"source\":\"/private\"}"}),
            json!({"kind": "restore-files", "subject": "/private", "step": "private", "error": null}),
            json!({"kind": "backup", "subject": "b to t", "error": "\"private\" is lost"}),
        ] {
            for output in [vec![json!([entry])], vec![entry.clone(), entry.clone()]] {
                let text = without_names(output);
                assert!(text.contains("(hidden)") && !text.contains("private"), "{text}");
            }
        }
        assert_eq!(hide_in_log("mds: API-1001 ann: cairn s3 object delete b private"), "mds:\n");
        assert_eq!(
            hide_in_log("agent: job 7: \"private\" lacks its quota"),
            "agent: job 7: (hidden) lacks its quota\n"
        );
    }
}
