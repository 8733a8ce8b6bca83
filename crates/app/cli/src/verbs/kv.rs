//! `cairn kv …`: the small key-value store of the cluster, for scripts and services.

use crate::context::Context;
use crate::report::Report;
use anyhow::{Context as _, Result};
use cairn_admin::kv;
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_wire::mds::{KV_VALUE_MAX, ask};
use clap::Subcommand;
use serde_json::json;
use std::io::Read;

/// Pairs asked for at a time.
const PAGE: u32 = 1000;

/// Commands for the key-value store.
#[derive(Subcommand, Debug)]
pub enum KvVerb {
    /// Writes the value of a key to standard output, unchanged.
    #[command(add = Facts::READS)]
    Show {
        /// The key.
        key: String,
    },
    /// Sets a key.
    #[command(add = Facts::changes("PUT /kv", Destroys::Named))]
    Set {
        /// The key, up to 1024 bytes.
        key: String,
        /// The value, up to 1 MiB. Default: standard input.
        #[arg(add = Mark::Secret)]
        value: Option<String>,
        /// Sets the key only if it is at this revision; with 0, only if it does not exist.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Sets a key that does not exist yet.
    #[command(add = Facts::changes("PUT /kv", Destroys::Named))]
    Create {
        /// The key, up to 1024 bytes.
        key: String,
        /// The value, up to 1 MiB. Default: standard input.
        #[arg(add = Mark::Secret)]
        value: Option<String>,
    },
    /// Lists keys with their revisions and sizes.
    #[command(add = Facts::READS)]
    List {
        /// Lists only keys with this prefix.
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Deletes a key.
    #[command(add = Facts::changes("DELETE /kv", Destroys::Named))]
    Delete {
        /// The key.
        key: String,
        /// Deletes the key only if it is at this revision.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
}

pub fn run(context: &Context, verb: &KvVerb) -> Result<Report> {
    match verb {
        KvVerb::Show { key } => get(context, key),
        KvVerb::Set { key, value, revision } => put(context, key, value.as_deref(), *revision),
        KvVerb::Create { key, value } => put(context, key, value.as_deref(), Some(0)),
        KvVerb::List { prefix } => list(context, prefix),
        KvVerb::Delete { key, revision } => {
            context.block_on(async |client| Ok(kv::delete(&client, key, *revision).await?.into()))
        }
    }
}

#[derive(serde::Serialize)]
struct Pair {
    key: String,
    #[serde(serialize_with = "as_text")]
    value: Vec<u8>,
    revision: u64,
}

fn as_text<S: serde::Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    match std::str::from_utf8(value) {
        Ok(text) => serializer.serialize_str(text),
        Err(_) => Err(serde::ser::Error::custom("the value is not UTF-8 text; get it without `-o json`")),
    }
}

fn get(context: &Context, key: &str) -> Result<Report> {
    let (value, revision) = context.block_on(async |client| Ok(kv::get(&client, key).await?))?;
    let pair = Pair { key: key.to_owned(), value, revision };
    Ok(Report::new(pair, |pair| cairn_command::lines::out_bytes(&pair.value)).compact())
}

fn put(context: &Context, key: &str, value: Option<&str>, expected: Option<u64>) -> Result<Report> {
    let value = match value {
        Some(value) => value.as_bytes().to_vec(),
        None => {
            let mut value = Vec::new();
            // One byte more than is allowed is enough to be refused for it.
            std::io::stdin().lock().take(KV_VALUE_MAX as u64 + 1).read_to_end(&mut value).context("read the value")?;
            value
        }
    };
    let revision = context.block_on(async |client| Ok(kv::put(&client, key, value, expected).await?))?;
    Ok(Report::text(json!({"revision": revision}), format!("revision {revision}")).compact())
}

#[derive(serde::Serialize)]
struct Entry {
    key: String,
    revision: u64,
    size: usize,
}

fn list(context: &Context, prefix: &str) -> Result<Report> {
    let pairs = context.block_on(async |client| {
        let mut all = Vec::new();
        let mut after = Vec::new();
        loop {
            let prefix = prefix.to_owned().into_bytes();
            let page = client.ask(ask::KvList { prefix, after, limit: PAGE }).await?;
            // The values are not shown, and may be large.
            all.extend(page.items.into_iter().map(|(key, value, revision)| (key, value.len(), revision)));
            if page.is_last {
                return Ok(all);
            }
            after = all.last().map(|(key, ..)| key.clone()).unwrap_or_default();
        }
    })?;
    let entry = |(key, size, revision): (Vec<u8>, _, _)| Entry {
        key: String::from_utf8_lossy(&key).into_owned(),
        revision,
        size,
    };
    let row = |it: &Entry| [it.revision.to_string(), it.size.to_string(), it.key.clone()];
    Ok(Report::table(pairs.into_iter().map(entry).collect(), ["REVISION", "BYTES", "KEY"], row))
}
