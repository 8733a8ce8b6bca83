//! The commands for the versioning, lifecycle rules and policy of a bucket.

use super::objects::with_bucket;
use super::{keys, print_fields, versioning_text};
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::Result;
use cairn_command::facts::Facts;
use cairn_s3::direct::{Rule, Settings};
use cairn_types::text::escape;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// A document of a bucket.
#[derive(Args, Debug)]
pub struct DocumentArgs {
    /// The name of the bucket.
    bucket: String,
    /// A file with JSON, or - for the standard input.
    #[arg(required_unless_present = "remove")]
    file: Option<PathBuf>,
    /// Removes the present one.
    #[arg(long, conflicts_with = "file")]
    remove: bool,
}

/// Commands for the settings of a bucket.
#[derive(Subcommand, Debug)]
pub enum SettingsCommand {
    /// Shows the versioning, lifecycle rules and policy of a bucket.
    #[command(add = Facts::READS)]
    GetConfig {
        /// The name of the bucket.
        bucket: String,
    },
    /// Makes a bucket keep old versions, or stop making new ones.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/versioning"))]
    SetVersioning {
        /// The name of the bucket.
        bucket: String,
        /// The new state.
        #[arg(value_parser = ["enabled", "suspended"])]
        state: String,
    },
    /// Replaces the lifecycle rules of a bucket by a list such as `[{"prefix": "logs/", "expire_days": 30}]`.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/lifecycle"))]
    SetLifecycle(DocumentArgs),
    /// Replaces the policy of a bucket.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/policy"))]
    SetPolicy(DocumentArgs),
}

pub fn run(context: &Context, command: &SettingsCommand) -> Result<Report> {
    let read = |args: &DocumentArgs| args.file.as_deref().filter(|_| !args.remove).map(keys::read).transpose();
    let settings = match command {
        SettingsCommand::GetConfig { bucket } => with_bucket(context, bucket, async |it| Ok(it.settings().await?)),
        SettingsCommand::SetVersioning { bucket, state } => {
            with_bucket(context, bucket, async |it| Ok(it.set_versioning(state == "enabled").await?))
        }
        SettingsCommand::SetLifecycle(args) => {
            let rules = serde_json::from_str::<Vec<Rule>>(read(args)?.as_deref().unwrap_or("[]"));
            let rules = rules.map_err(|error| usage(format!("the file is not a list of lifecycle rules: {error}")))?;
            with_bucket(context, &args.bucket, async |it| Ok(it.set_lifecycle(&rules).await?))
        }
        SettingsCommand::SetPolicy(args) => {
            let policy = read(args)?;
            with_bucket(context, &args.bucket, async |it| Ok(it.set_policy(policy).await?))
        }
    }?;
    if settings.policy_is_public {
        eprintln!("warning: the policy of this bucket allows something to everyone");
    }
    Ok(Report::new(settings, print))
}

fn print(settings: Settings) {
    print_fields([("versioning", versioning_text(settings.versioning))]);
    for rule in &settings.lifecycle {
        let mut fields = serde_json::to_value(rule).expect("a rule is JSON");
        fields.as_object_mut().into_iter().for_each(|all| all.retain(|_, it| !it.is_null() && *it != false));
        print_fields([("rule", escape(&fields.to_string()).to_string())]);
    }
    let policy = settings.policy.and_then(|text| text.parse::<serde_json::Value>().ok());
    print_fields([("policy", policy.map_or_else(|| "-".to_owned(), |it| escape(&it.to_string()).to_string()))]);
}
