//! The commands for the settings of a bucket.

use super::objects::with_bucket;
use super::properties::{encryption_text, mode_text};
use super::{print_fields, versioning_text, website};
use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_s3::direct::{
    AmazonLifecycle, BucketAccess, DirectError, Encryption, ObjectLock, RetentionMode, Rule, Settings,
};
use cairn_types::UniqueFields;
use cairn_types::text::escape;
use clap::{Args, Subcommand};
use std::path::{Path, PathBuf};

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
    /// Shows the versioning, lifecycle rules, policy, website, encryption, object lock and public access of a bucket.
    #[command(add = Facts::READS)]
    GetConfig {
        /// The name of the bucket.
        bucket: String,
    },
    /// Makes a bucket keep old versions, or stop making new ones.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/versioning", Destroys::Nothing))]
    SetVersioning {
        /// The name of the bucket.
        bucket: String,
        /// The new state.
        #[arg(value_parser = ["enabled", "suspended"])]
        state: String,
    },
    /// Replaces the lifecycle rules of a bucket by Amazon's JSON, or by `[{"prefix": "logs/", "expire_days": 30}]`.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/lifecycle", Destroys::More))]
    SetLifecycle {
        #[command(flatten)]
        document: DocumentArgs,
        /// Confirms the deletion of the objects that are past the new rules already.
        #[arg(long, short)]
        yes: bool,
    },
    /// Replaces the policy of a bucket.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/policy", Destroys::Nothing))]
    SetPolicy(DocumentArgs),
    /// Makes a bucket a website, which shows its public objects. It changes only what is named.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/website", Destroys::Nothing))]
    SetWebsite(website::WebsiteArgs),
    /// Sets the encryption of the new objects of a bucket.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/encryption", Destroys::Nothing))]
    SetEncryption {
        /// The name of the bucket.
        bucket: String,
        /// AES256 uses the root key of the store, and aws:kms a master key.
        #[arg(value_parser = ["none", "AES256", "aws:kms"])]
        algorithm: String,
        /// The master key for aws:kms. Default: the key named default.
        #[arg(long, value_name = "NAME")]
        key: Option<String>,
    },
    /// Enables object lock for good, and sets the retention of new objects. The bucket must keep versions.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/object-lock", Destroys::Nothing))]
    SetObjectLock {
        /// The name of the bucket.
        bucket: String,
        /// The mode of that retention, or none. Default: as it is.
        #[arg(long, value_parser = ["governance", "compliance", "none"])]
        mode: Option<String>,
        /// Its length.
        #[arg(long, value_name = "COUNT")]
        days: Option<i32>,
        /// Does not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
    /// Blocks all public access to a bucket, or leaves it to its policy and its access control lists.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/public-access", Destroys::Nothing))]
    SetPublicAccess {
        /// The name of the bucket.
        bucket: String,
        /// The new state.
        #[arg(value_parser = ["blocked", "allowed"])]
        state: String,
    },
}

pub fn run(context: &Context, command: &SettingsCommand) -> Result<Report> {
    let read = |args: &DocumentArgs| args.file.as_deref().filter(|_| !args.remove).map(document).transpose();
    let settings = match command {
        SettingsCommand::GetConfig { bucket } => with_bucket(context, bucket, async |it| Ok(it.settings().await?)),
        SettingsCommand::SetVersioning { bucket, state } => {
            with_bucket(context, bucket, async |it| Ok(it.set_versioning(state == "enabled").await?))
        }
        SettingsCommand::SetLifecycle { document: args, yes } => {
            let rules = parse_rules(read(args)?.as_deref().unwrap_or("[]"))?;
            confirm::with_consent(*yes, |consent| {
                with_bucket(context, &args.bucket, async |it| Ok(it.set_lifecycle(&rules, consent).await?))
            })
        }
        SettingsCommand::SetPolicy(args) => {
            let policy = read(args)?;
            change_access(context, &args.bucket, async |it| it.set_policy(policy).await)
        }
        SettingsCommand::SetWebsite(args) => website::set(context, args),
        SettingsCommand::SetEncryption { algorithm, key: Some(_), .. } if algorithm != "aws:kms" => {
            Err(usage("--key is for aws:kms"))
        }
        SettingsCommand::SetEncryption { bucket, algorithm, key } => {
            let encryption =
                (algorithm != "none").then(|| Encryption { algorithm: algorithm.clone(), key: key.clone() });
            with_bucket(context, bucket, async |it| Ok(it.set_encryption(encryption).await?))
        }
        SettingsCommand::SetObjectLock { bucket, mode, days, yes } => {
            confirm::require(*yes, &format!("object lock cannot be switched off again for bucket {bucket}"))
                .map_err(confirm::as_usage)?;
            let mode_of =
                |text: &str| if text == "compliance" { RetentionMode::Compliance } else { RetentionMode::Governance };
            with_bucket(context, bucket, async |it| {
                let is_removed = mode.as_deref() == Some("none");
                let old = it.settings().await?.object_lock.filter(|_| !is_removed);
                let mode =
                    mode.as_deref().filter(|_| !is_removed).map(mode_of).or(old.as_ref().and_then(|old| old.mode));
                let days = days.or(old.and_then(|old| old.days));
                if mode.is_some() != days.is_some() {
                    return Err(usage("a retention needs both --mode and --days"));
                }
                Ok(it.set_object_lock(ObjectLock { mode, days }).await?)
            })
        }
        SettingsCommand::SetPublicAccess { bucket, state } => {
            change_access(context, bucket, async |it| it.block_public_access(state == "blocked").await)
        }
    }?;
    let warning = settings.exposure().map(|what| format!("this bucket is public: {what}"));
    let steps = website::missing_steps(&settings);
    Ok(Report::new(settings, print).remarks("warning", warning).remarks("note", steps))
}

/// Makes a change, and tells the audit log what it means for public access.
fn change_access(
    context: &Context,
    bucket: &str,
    change: impl AsyncFnOnce(BucketAccess) -> Result<Settings, DirectError>,
) -> Result<Settings> {
    with_bucket(context, bucket, async |it| {
        let before = it.settings().await?;
        let after = change(it).await?;
        after.exposure_note(&before).into_iter().for_each(cairn_command::audit::note);
        Ok(after)
    })
}

fn document(path: &Path) -> Result<String> {
    Ok(crate::input::text(path)?.trim_end().to_owned())
}

/// An object is Amazon's form, and a list is ours.
fn parse_rules(text: &str) -> Result<Vec<Rule>> {
    let text = text.trim_start();
    let malformed = |why: String| usage(format!("the file is not a list of lifecycle rules: {why}"));
    serde_json::from_str::<UniqueFields>(text).map_err(|error| malformed(error.to_string()))?;
    if !text.starts_with('{') {
        return serde_json::from_str::<Vec<Rule>>(text).map_err(|error| malformed(error.to_string()));
    }
    let amazon = serde_json::from_str::<AmazonLifecycle>(text).map_err(|error| malformed(error.to_string()))?;
    amazon.into_rules().map_err(|error| malformed(error.to_string()))
}

fn print(settings: Settings) {
    let lock = match &settings.object_lock {
        Some(ObjectLock { mode: Some(mode), days: Some(days) }) => format!("{} for {days} day(s)", mode_text(*mode)),
        Some(_) => "on, without a default retention".to_owned(),
        None => "off".to_owned(),
    };
    let block = &settings.public_access_block;
    let is_blocked = block.restrict_public_buckets && block.ignore_public_acls;
    print_fields([
        ("versioning", versioning_text(settings.versioning)),
        ("encryption", encryption_text(settings.encryption.as_ref())),
        ("object lock", lock),
        ("public", settings.exposure().unwrap_or(if is_blocked { "blocked" } else { "no" }).to_owned()),
    ]);
    website::print(&settings);
    for rule in &settings.lifecycle {
        let mut fields = serde_json::to_value(rule).expect("a rule is JSON");
        fields.as_object_mut().into_iter().for_each(|all| all.retain(|_, it| !it.is_null() && *it != false));
        print_fields([("rule", escape(&fields.to_string()).to_string())]);
    }
    let policy = settings.policy.and_then(|text| text.parse::<serde_json::Value>().ok());
    print_fields([("policy", policy.map_or_else(|| "-".to_owned(), |it| escape(&it.to_string()).to_string()))]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amazon(rule: &str) -> Result<Vec<Rule>> {
        parse_rules(&format!(r#" {{"TransitionDefaultMinimumObjectSize": "a", "Rules": [{{{rule}}}]}}"#))
    }

    #[test]
    fn the_lifecycle_rules_of_amazon_are_read_like_ours() {
        let theirs = amazon(
            r#""ID": "r", "Status": "Disabled", "Expiration": {"Date": "2031-01-31T00:00:00+00:00"}, "Transitions": [],
            "Filter": {"And": {"Prefix": "a/", "Tags": [{"Key": "k", "Value": "v"}], "ObjectSizeLessThan": 9}},
            "NoncurrentVersionExpiration": {"NoncurrentDays": 7, "NewerNoncurrentVersions": 2},
            "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}"#,
        );
        let ours = parse_rules(
            r#"[{"id": "r", "disabled": true, "expire_date": 1927584000, "prefix": "a/", "smaller_than": 9,
            "tags": [{"key": "k", "value": "v"}], "noncurrent_days": 7, "keep_noncurrent": 2,
            "abort_upload_days": 1}]"#,
        );
        assert_eq!(theirs.unwrap(), ours.unwrap());
        let old = amazon(r#""Status": "Enabled", "Prefix": "logs/", "Expiration": {"Days": 30}"#);
        assert_eq!(old.unwrap(), parse_rules(r#"[{"prefix": "logs/", "expire_days": 30}]"#).unwrap());
    }

    #[test]
    fn a_rule_of_amazon_is_refused_rather_than_widened() {
        for rest in [
            r#""filter": {"Prefix": "a/"}"#,
            r#""Filter": {"Tags": [{"Key": "k", "Value": "v"}]}"#,
            r#""Prefix": "a/", "Filter": {"Prefix": ""}"#,
            r#""Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]"#,
        ] {
            assert!(amazon(&format!(r#""Status": "Enabled", "Expiration": {{"Days": 1}}, {rest}"#)).is_err(), "{rest}");
        }
    }
}
