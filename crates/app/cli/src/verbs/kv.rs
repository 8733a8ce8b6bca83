//! `cairn kv …`: the small key-value store of the cluster, for scripts and services.

use crate::context::{Context, unexpected};
use anyhow::{Context as _, Result};
use cairn_admin::kv;
use cairn_wire::mds::{KV_VALUE_MAX, MdsReply, MdsRequest};
use clap::Subcommand;
use serde_json::json;
use std::io::{Read, Write};

/// Pairs asked for at a time.
const PAGE: u32 = 1000;

/// Commands for the key-value store.
#[derive(Subcommand, Debug)]
pub enum KvVerb {
    /// Writes the value of a key to standard output, unchanged.
    Get {
        /// The key.
        key: String,
    },
    /// Sets a key.
    Put {
        /// The key, up to 1024 bytes.
        key: String,
        /// The value, up to 1 MiB. Default: standard input.
        value: Option<String>,
        /// Sets the key only if it is at this revision; with 0, only if it does not exist.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
    /// Lists keys with their revisions and sizes.
    List {
        /// Lists only keys with this prefix.
        #[arg(default_value = "")]
        prefix: String,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: String,
        /// Deletes the key only if it is at this revision.
        #[arg(long, value_name = "N")]
        revision: Option<u64>,
    },
}

/// Runs the verb.
pub fn run(context: &Context, verb: &KvVerb) -> Result<()> {
    match verb {
        KvVerb::Get { key } => get(context, key),
        KvVerb::Put { key, value, revision } => put(context, key, value.as_deref(), *revision),
        KvVerb::List { prefix } => list(context, prefix),
        KvVerb::Delete { key, revision } => {
            context.block_on(async |client| Ok(kv::delete(&client, key, *revision).await?))
        }
    }
}

fn get(context: &Context, key: &str) -> Result<()> {
    let (value, revision) = context.block_on(async |client| Ok(kv::get(&client, key).await?))?;
    if context.json() {
        let value = String::from_utf8(value).context("the value is not UTF-8 text; get it without `-o json`")?;
        println!("{}", json!({ "key": key, "value": value, "revision": revision }));
        return Ok(());
    }
    std::io::stdout().write_all(&value).context("write the value")
}

fn put(context: &Context, key: &str, value: Option<&str>, expected: Option<u64>) -> Result<()> {
    let value = match value {
        Some(value) => value.as_bytes().to_vec(),
        None => {
            let mut value = Vec::new();
            // One byte more than is allowed is enough to be refused for it.
            std::io::stdin().lock().take(KV_VALUE_MAX as u64 + 1).read_to_end(&mut value).context("read the value")?;
            value
        }
    };
    match context.block_on(async |client| Ok(kv::put(&client, key, value, expected).await?))? {
        revision if context.json() => println!("{}", json!({"revision": revision})),
        revision => println!("revision {revision}"),
    }
    Ok(())
}

fn list(context: &Context, prefix: &str) -> Result<()> {
    let pairs = context.block_on(async |client| {
        let (mut all, mut after) = (Vec::new(), Vec::new());
        loop {
            let prefix = prefix.to_owned().into_bytes();
            match client.call(MdsRequest::KvList { prefix, after, limit: PAGE }).await? {
                MdsReply::KvList { entries, end } => {
                    // The values are not shown, and may be large.
                    all.extend(entries.into_iter().map(|(key, value, revision)| (key, value.len(), revision)));
                    if end {
                        return Ok(all);
                    }
                    after = all.last().map(|(key, ..)| key.clone()).unwrap_or_default();
                }
                other => return Err(unexpected(&other)),
            }
        }
    })?;
    let pairs = pairs.iter().map(|(key, size, revision)| (String::from_utf8_lossy(key), size, revision));
    if context.json() {
        let all: Vec<_> =
            pairs.map(|(key, size, revision)| json!({"key": key, "size": size, "revision": revision})).collect();
        println!("{}", serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    let rows = pairs.map(|(key, size, revision)| [revision.to_string(), size.to_string(), key.into_owned()]);
    crate::table::print_table(["REVISION", "BYTES", "KEY"], rows);
    Ok(())
}
