//! `cairn s3 bucket set-website`.

use super::objects::with_bucket;
use super::{list_text, print_fields};
use crate::context::Context;
use crate::exit::usage;
use anyhow::Result;
use cairn_s3::direct::{RedirectRule, Settings, Website};
use cairn_types::text::escape;
use clap::Args;
use std::path::{Path, PathBuf};

const INDEX_DEFAULT: &str = "index.html";

/// The website of a bucket.
#[derive(Args, Debug)]
pub struct WebsiteArgs {
    /// The name of the bucket.
    bucket: String,
    /// The object that is shown for each folder. Default: as it is, or index.html.
    #[arg(long, value_name = "NAME")]
    index: Option<String>,
    /// The object that is shown for a missing or private one, or none. Default: as it is.
    #[arg(long, value_name = "KEY")]
    error: Option<String>,
    /// A file with redirects, as in `[{"prefix": "old/", "replace_prefix": "new/"}]`, or - for the standard input.
    #[arg(long, value_name = "FILE")]
    rules: Option<PathBuf>,
    /// Redirects all requests to another host, such as `https://www.example.com`.
    #[arg(long, value_name = "URL", conflicts_with_all = ["index", "error", "rules"])]
    redirect_to: Option<String>,
    /// Ends the website. The objects stay as public as they are.
    #[arg(long, conflicts_with_all = ["index", "error", "rules", "redirect_to"])]
    remove: bool,
}

pub fn set(context: &Context, args: &WebsiteArgs) -> Result<Settings> {
    let rules = args.rules.as_deref().map(read_rules).transpose()?;
    with_bucket(context, &args.bucket, async |bucket| {
        let old = bucket.settings().await?.website.unwrap_or_default();
        Ok(bucket.set_website(args.apply(old, rules)).await?)
    })
}

impl WebsiteArgs {
    fn apply(&self, old: Website, rules: Option<Vec<RedirectRule>>) -> Option<Website> {
        if self.remove {
            return None;
        }
        if self.redirect_to.is_some() {
            return Some(Website { redirect_to: self.redirect_to.clone(), ..Website::default() });
        }
        Some(Website {
            index_document: self.index.clone().or(old.index_document).or_else(|| Some(INDEX_DEFAULT.to_owned())),
            error_document: match self.error.as_deref() {
                Some("none") => None,
                Some(key) => Some(key.to_owned()),
                None => old.error_document,
            },
            rules: rules.unwrap_or(old.rules),
            redirect_to: None,
        })
    }
}

fn read_rules(path: &Path) -> Result<Vec<RedirectRule>> {
    let rules = serde_json::from_str(&crate::input::text(path)?);
    rules.map_err(|error| usage(format!("the file is not a list of redirects: {error}")))
}

/// What a website still needs before visitors see it.
pub fn missing_steps(settings: &Settings) -> Vec<String> {
    let Some(website) = &settings.website else { return Vec::new() };
    let mut steps = Vec::new();
    if settings.website_hosts.is_empty() {
        steps.push("the website has no host name; add one with `cairn s3 set --add-website-host`".to_owned());
    }
    if website.redirect_to.is_none() && !settings.anyone_can_read {
        steps.push("the website shows only public objects; allow that with `cairn s3 bucket set-policy`".to_owned());
    }
    steps
}

pub fn print(settings: &Settings) {
    let Some(website) = &settings.website else { return };
    let parts = [
        website.redirect_to.as_ref().map(|url| format!("redirects to {url}")),
        website.index_document.as_ref().map(|name| format!("index {name}")),
        website.error_document.as_ref().map(|key| format!("error {key}")),
    ];
    print_fields([
        ("website", escape(&list_text(parts.into_iter().flatten())).to_string()),
        ("hosts", list_text(settings.website_hosts.iter().cloned())),
    ]);
    for rule in &website.rules {
        let mut fields = serde_json::to_value(rule).expect("a rule is JSON");
        if let Some(fields) = fields.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        print_fields([("redirect", escape(&fields.to_string()).to_string())]);
    }
}
