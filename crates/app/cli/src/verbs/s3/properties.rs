//! `cairn s3 object show` and `set`.

use super::objects::{ObjectArgs, with_bucket};
use super::{print_fields, size_text, time_text};
use crate::context::Context;
use crate::report::Report;
use crate::verbs::clusters::or_dash;
use anyhow::Result;
use cairn_s3::direct::{Encryption, ObjectChange, ObjectDetails, ObjectRetention, RetentionMode, RuleTag};
use cairn_types::Timestamp;
use cairn_types::text::escape;
use clap::Args;

/// One change of an object.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct ChangeArgs {
    /// A tag; may be repeated. They replace all its tags, and an empty value gives none.
    #[arg(long, value_name = "KEY=VALUE")]
    tag: Option<Vec<String>>,
    /// Retains it until this time in UTC. An S3 client with the right to can end that early.
    #[arg(long, value_name = "TIME", value_parser = crate::units::time)]
    governance_until: Option<Timestamp>,
    /// Retains it until this time in UTC. Nobody can end that early.
    #[arg(long, value_name = "TIME", value_parser = crate::units::time)]
    compliance_until: Option<Timestamp>,
    /// Places or lifts a legal hold.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    legal_hold: Option<bool>,
}

impl ChangeArgs {
    fn to_change(&self) -> ObjectChange {
        let tag = |text: &String| {
            let (key, value) = text.split_once('=').unwrap_or((text.as_str(), ""));
            RuleTag { key: key.to_owned(), value: value.to_owned() }
        };
        let retention = |mode: RetentionMode, until: Option<Timestamp>| {
            until.map(|time| ObjectRetention { mode, until: time.as_secs() })
        };
        ObjectChange {
            tags: self.tag.as_ref().map(|all| all.iter().filter(|it| !it.is_empty()).map(tag).collect()),
            retention: retention(RetentionMode::Governance, self.governance_until)
                .or(retention(RetentionMode::Compliance, self.compliance_until)),
            legal_hold: self.legal_hold,
        }
    }
}

pub fn show(context: &Context, object: &ObjectArgs) -> Result<Report> {
    Ok(Report::new(with_bucket(context, &object.bucket, async |it| Ok(it.details(object.name()).await?))?, print))
}

pub fn set(context: &Context, object: &ObjectArgs, change: &ChangeArgs) -> Result<Report> {
    with_bucket(context, &object.bucket, async |it| Ok(it.change(object.name(), change.to_change()).await?.into()))
}

pub fn encryption_text(encryption: Option<&Encryption>) -> String {
    match encryption {
        None => "none".to_owned(),
        Some(Encryption { algorithm, key: None }) => escape(algorithm).into_owned(),
        Some(Encryption { algorithm, key: Some(key) }) => escape(&format!("{algorithm}, key {key}")).into_owned(),
    }
}

pub fn mode_text(mode: RetentionMode) -> String {
    format!("{mode:?}").to_lowercase()
}

fn print(details: ObjectDetails) {
    let object = &details.object;
    let plain = |text: &str| escape(text).into_owned();
    // Nanoseconds since 1970 end in the year 2554.
    let until = |seconds: u64| if seconds < 1 << 34 { time_text(seconds) } else { "after the year 2500".to_owned() };
    let retention = details.retention.map(|it| format!("{} until {}", mode_text(it.mode), until(it.until)));
    print_fields([
        ("key", plain(&object.key)),
        ("version", or_dash(object.version.as_ref())),
        ("size", or_dash(object.size.map(size_text))),
        ("modified", or_dash(object.modified.map(time_text))),
        ("etag", or_dash(object.etag.as_ref())),
        ("type", or_dash(details.content_type.as_deref().map(plain))),
        ("encryption", encryption_text(details.encryption.as_ref())),
        ("retention", or_dash(retention)),
        ("legal hold", if details.legal_hold { "yes" } else { "no" }.to_owned()),
    ]);
    for RuleTag { key, value } in &details.tags {
        print_fields([("tag", plain(&format!("{key}={value}")))]);
    }
    if details.has_public_acl {
        eprintln!("warning: the access control list of this object lets anyone read it");
    }
}
