//! `--if-not-exists`: a `create` first looks for what it would make, with the `show` or `list` of its noun.

use crate::context::Context;
use crate::exit::usage;
use crate::verbs::{self, Verb};
use crate::{Cli, Report, error_code};
use anyhow::Result;
use cairn_admin::{Code, Local};
use cairn_hosts::services;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Parser};
use serde_json::{Value, json};
use std::path::Path;

const FLAG: &str = "if-not-exists";
const UNCHANGED: &str = "note: it exists already, so nothing was changed";

/// Gives the flag to `command` if it is a `create`, and to each one below it. `volume clone` creates too.
pub fn add_flag(command: Command) -> Command {
    match command.get_name() {
        "create" => with_flag(command),
        "volume" => command.mut_subcommands(add_flag).mut_subcommand("clone", with_flag),
        _ => command.mut_subcommands(add_flag),
    }
}

fn with_flag(command: Command) -> Command {
    let help = "Changes nothing and succeeds if it exists already, whatever its settings are";
    command.arg(Arg::new(FLAG).long(FLAG).action(ArgAction::SetTrue).help(help))
}

/// Applies the flag to the outcome of a question to a manager, whose users are known only by their names.
pub fn through_manager(matches: &ArgMatches, outcome: Result<Report>) -> Result<Report> {
    let create = ["msm", "user", "create"].into_iter().try_fold(matches, |it, word| it.subcommand_matches(word));
    match outcome {
        Err(error) if create.is_some_and(|it| it.get_flag(FLAG)) && error_code::of(&error) == Some(Code::Exists) => {
            Ok(Report::done().notes([UNCHANGED.to_owned()]))
        }
        outcome => outcome,
    }
}

/// Runs a command. With the flag, it returns what exists instead.
pub fn unless_found(context: &Context, matches: &ArgMatches, verb: &Verb) -> Result<Report> {
    let mut noun = Vec::new();
    let mut arguments = matches;
    while let Some((word, inner)) = arguments.subcommand() {
        noun.push(word);
        arguments = inner;
    }
    if !matches!(arguments.try_get_one(FLAG), Ok(Some(true))) {
        return verbs::run(context, verb);
    }
    if noun.pop() == Some("create") && noun == ["volume"] && !arguments.contains_id("size") {
        return Err(unnamed());
    }
    let search = Search { context, noun: noun.join(" "), arguments };
    let found = match search.find()? {
        Some(found) => found,
        None => match verbs::run(context, verb) {
            // Another command may have been faster.
            Err(error) if error_code::of(&error) == Some(Code::Exists) => search.find()?.ok_or(error)?,
            outcome => return outcome,
        },
    };
    cairn_command::audit::note("it exists already".to_owned());
    Ok(found.notes([UNCHANGED.to_owned()]))
}

fn unnamed() -> anyhow::Error {
    usage(format!("--{FLAG} needs the name of the volume"))
}

struct Search<'a> {
    context: &'a Context,
    noun: String,
    /// Those of the `create`.
    arguments: &'a ArgMatches,
}

impl Search<'_> {
    fn find(&self) -> Result<Option<Report>> {
        let show = |ids: &[&str]| self.show(ids.iter().flat_map(|id| self.words(id)));
        match self.noun.as_str() {
            "volume" if self.word("name").is_none() => Err(unnamed()),
            "directory" | "nfs export" => show(&["path"]),
            "directory snapshot" => show(&["path", "name"]),
            "kv" => show(&["key"]),
            "iscsi account" | "s3 user" => show(&["user"]),
            "s3 bucket" => show(&["bucket"]),
            "iscsi" => self.run("iscsi show --target", self.words("name")),
            "token" => self.listed(|token| {
                let now = cairn_env_real::clock::wall_ns();
                self.is(token, "name", "name") && token["expires_ns"].as_u64().is_none_or(|end| end > now)
            }),
            "silence" => self.listed(|silence| {
                [("rule", "alert"), ("subject", "subject"), ("host", "host")]
                    .iter()
                    .all(|it| self.is(silence, it.0, it.1))
            }),
            "iscsi lun" => self.lun(),
            "nvme namespace" => self.listed(|it| self.is(it, "subsystem", "name") && self.is_volume(it, "volume")),
            "export" => self.listed(|it| self.is(it, "name", "name") && self.is(it, "peer", "to")),
            "replication" => self.replication(),
            "snapshot" => self.snapshots(),
            "backup" => self.backups(),
            "s3 key" => self.access_key(),
            "service" => self.service(),
            "cs" | "mds" => self.server(),
            "ha" => self.resource(),
            "peer" => self.peer(),
            // These add only what is missing.
            "disk" | "nvme host" => Ok(None),
            _ => show(&["name"]),
        }
    }

    fn words(&self, id: &str) -> Vec<String> {
        self.arguments.get_raw(id).into_iter().flatten().map(|word| self.as_parsed(id, word)).collect()
    }

    /// A directory on a mount is translated only in the parsed value.
    fn as_parsed(&self, id: &str, word: &std::ffi::OsStr) -> String {
        let at = self.arguments.get_raw(id).into_iter().flatten().position(|other| other == word);
        let parsed = self.arguments.try_get_many::<String>(id).ok().flatten().zip(at);
        parsed.and_then(|(mut all, at)| all.nth(at).cloned()).unwrap_or_else(|| word.to_string_lossy().into_owned())
    }

    fn word(&self, id: &str) -> Option<String> {
        self.words(id).pop()
    }

    /// True if a field has the value of an argument, or both are absent.
    fn is(&self, item: &Value, field: &str, id: &str) -> bool {
        let value = &item[field];
        value.as_str().map(str::to_owned).or(value.as_u64().map(|number| number.to_string())) == self.word(id)
    }

    fn is_volume(&self, item: &Value, id: &str) -> bool {
        self.is(item, "volume", id) || self.is(item, "volume_id", id)
    }

    /// The report of a command that reads, unless it finds nothing.
    fn run(&self, command: &str, words: impl IntoIterator<Item = String>) -> Result<Option<Report>> {
        let line = ["cairn"].into_iter().chain(command.split(' ')).map(str::to_owned).chain(words);
        match verbs::run(self.context, &Cli::try_parse_from(line)?.verb) {
            Err(error) if error_code::of(&error) == Some(Code::NotFound) => Ok(None),
            outcome => outcome.map(Some),
        }
    }

    fn show(&self, words: impl IntoIterator<Item = String>) -> Result<Option<Report>> {
        self.run(&format!("{} show --", self.noun), words)
    }

    fn items(&self, command: &str, words: impl IntoIterator<Item = String>) -> Result<Vec<Value>> {
        let list = self.run(command, words)?.map(|report| report.value()).transpose()?;
        Ok(list.and_then(|list| list.as_array().cloned()).unwrap_or_default())
    }

    fn listed(&self, is_it: impl Fn(&Value) -> bool) -> Result<Option<Report>> {
        Ok(self.items(&format!("{} list", self.noun), [])?.into_iter().find(is_it).map(Report::json))
    }

    /// A LUN without a volume or a number is known only by its size.
    fn lun(&self) -> Result<Option<Report>> {
        let size = self.word("size").map(|size| crate::size(&size)).transpose()?;
        let is_it = |lun: &Value| match (self.word("volume"), self.word("lun")) {
            (Some(_), _) => self.is_volume(lun, "volume"),
            (None, Some(_)) => self.is(lun, "lun", "lun"),
            (None, None) => lun["size"].as_u64() == size,
        };
        self.listed(|lun| self.is(lun, "target", "target") && is_it(lun))
    }

    fn replication(&self) -> Result<Option<Report>> {
        if self.word("tag").is_none() {
            let is_sync = self.word("mode").is_some_and(|mode| mode == "sync");
            // The copies of a policy are listed too, without a schedule.
            let is_own = |it: &Value| it["role"] == "primary" && it["schedule"]["every_seconds"] != 0;
            let has_mode = |it: &Value| if it["mode"].is_string() { is_sync } else { !is_sync && is_own(it) };
            return self.listed(|it| self.is_volume(it, "volume") && self.is(it, "peer", "to") && has_mode(it));
        }
        let mut rules = self.items("replication rules", [])?.into_iter();
        Ok(rules.find(|rule| self.is(rule, "tag", "tag") && self.is(rule, "peer", "to")).map(Report::json))
    }

    fn resource(&self) -> Result<Option<Report>> {
        let status = self.run("ha status", [])?.map(|report| report.value()).transpose()?.unwrap_or_default();
        let groups = status["groups"].as_array().into_iter().flatten();
        let mut resources = groups.flat_map(|group| group["resources"].as_array()).flatten();
        Ok(resources.find(|it| self.is(it, "name", "name")).cloned().map(Report::json))
    }

    /// It is known by its key, which the token has.
    fn peer(&self) -> Result<Option<Report>> {
        let token = self.word("token").filter(|token| token != "-");
        let token = token.ok_or_else(|| usage(format!("--{FLAG} reads the token twice, so give it as an argument")))?;
        let fingerprint = cairn_bridge::peers::fingerprint_in(&token)?;
        self.listed(|peer| peer["fingerprint"] == fingerprint)
    }

    /// Each volume must have it.
    fn snapshots(&self) -> Result<Option<Report>> {
        let words = self.words("words");
        let named = self.word("name");
        let group = self.arguments.get_flag("group");
        let (names, name) = verbs::snapshot::split_words(&words, group, named.as_deref())?;
        let expand = async |local: &Local| Ok(verbs::snapshot::expand_lists(&local.cluster, &names, group).await);
        let volumes = self.context.with_local(expand)?;
        let mut found = Vec::new();
        for volume in &volumes {
            let Some(snapshot) = self.show([format!("{volume}@{name}")])? else { return Ok(None) };
            found.push(snapshot.value()?);
        }
        Ok((!found.is_empty()).then(|| Report::json(found)))
    }

    /// Each subject must have a whole backup of this cluster on the target.
    fn backups(&self) -> Result<Option<Report>> {
        let mut names = [self.words("volumes"), self.words("directory")].concat();
        names.extend(self.words("bucket").iter().map(|bucket| format!("bucket/{bucket}")));
        for tag in self.words("tag") {
            let volumes = self.items("volume list --tag", [tag])?;
            names.extend(volumes.iter().filter_map(|volume| volume["name"].as_str().map(str::to_owned)));
        }
        let target = self.word("target").map(|name| format!("--target={name}"));
        let mut found = Vec::new();
        for name in names {
            let (name, snapshot) = name.split_once('@').filter(|_| !name.starts_with('/')).unwrap_or((&name, ""));
            let mut all =
                self.items("backup list", target.clone().into_iter().chain(["--".to_owned(), name.to_owned()]))?;
            all.retain(|it| {
                it["own"] == true && it["partial"] != true && (snapshot.is_empty() || it["snapshot"] == snapshot)
            });
            let Some(newest) = all.pop() else { return Ok(None) };
            found.push(newest);
        }
        if self.arguments.get_flag("metadata") {
            let all = self.items("backup list", target)?.into_iter();
            let Some(newest) = all.rev().find(|it| it["own"] == true && it["kind"] == "metadata") else {
                return Ok(None);
            };
            found.push(newest);
        }
        Ok((!found.is_empty()).then(|| Report::json(found)))
    }

    /// A generated key is known by its user and its limits.
    fn access_key(&self) -> Result<Option<Report>> {
        if self.word("access_key").is_some() {
            return self.listed(|key| self.is(key, "user", "user") && self.is(key, "access_key", "access_key"));
        }
        if self.word("policy").is_some_and(|file| !Path::new(&file).is_file()) {
            return Err(usage(format!("--{FLAG} reads the policy twice, so give it in a file")));
        }
        let policy = verbs::s3::NewKeyArgs::from_arg_matches(self.arguments)?.request()?.build()?.policy;
        let now = cairn_env_real::clock::wall().as_secs();
        let is_valid = |key: &Value| key["expires"].as_u64().is_none_or(|end| end > now);
        self.listed(|key| self.is(key, "user", "user") && key["policy"] == json!(policy) && is_valid(key))
    }

    /// Each named host must have it. If only some have, `create` would change their options.
    fn service(&self) -> Result<Option<Report>> {
        let hosts =
            self.context.with_local(async |local| Ok(services::host_ids(local, &self.words("hosts")).await?))?;
        let mut placed = self.items("service list", [])?;
        placed.retain(|it| self.is(it, "service", "service") && hosts.iter().any(|id| it["host_id"] == *id));
        let has_options = ["listen", "port", "tls", "tls_cert", "domain"].iter().any(|id| self.word(id).is_some());
        if has_options && (1..hosts.len()).contains(&placed.len()) {
            return Err(crate::exit::coded(Code::Refused, "only some of these hosts have it; name the others"));
        }
        Ok((!placed.is_empty() && placed.len() == hosts.len()).then(|| Report::json(placed)))
    }

    /// Its cluster need not run.
    fn server(&self) -> Result<Option<Report>> {
        let dir = std::path::absolute(self.word("repository").unwrap_or_default())?;
        let id = if self.noun == "mds" {
            let identity = cairn_hosts::units::mds_identity(&dir);
            identity.filter(|it| self.context.name().is_ok_and(|name| name == it.cluster_name)).map(|it| json!(it.id))
        } else {
            let identity = cairn_cs::repository::read_identity(&dir).ok();
            identity.filter(|it| self.context.name().is_ok_and(|name| name == it.cluster_name)).map(|it| json!(it.cs))
        };
        Ok(id.map(|id| Report::json(json!({"id": id, "repository": dir.to_string_lossy()}))))
    }
}
