//! The S3 gateway of a quickstart cluster, and its user. It creates no volume until a bucket is created.

use super::children::Children;
use super::layout::{Layout, ServicePorts, write_private};
use crate::context::Context;
use crate::quote;
use crate::verbs::s3::with_catalog;
use anyhow::{Context as _, Result};
use cairn_objects::admin::QuotaChange;
use cairn_objects::catalog::Key;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpListener;
use std::path::PathBuf;

const USER: &str = "quickstart";
const URL: &str = "CAIRN_S3";
const ACCESS_KEY: &str = "CAIRN_S3_ACCESS_KEY";
const SECRET_KEY: &str = "CAIRN_S3_SECRET_KEY";

/// The variables as `NAME=value` lines. Only its owner may read it.
fn file(layout: &Layout) -> PathBuf {
    layout.config_dir().join("s3")
}

/// The environment variables with the address and keys of the gateway.
fn variables(layout: &Layout) -> BTreeMap<String, String> {
    let text = std::fs::read_to_string(file(layout)).unwrap_or_default();
    text.lines().filter_map(|line| line.split_once('=')).map(|(name, value)| (name.into(), value.into())).collect()
}

/// Gives a command the variables of this cluster, in place of inherited ones.
pub fn set_variables(layout: &Layout, command: &mut std::process::Command) {
    command.env_remove(URL).env_remove(ACCESS_KEY).env_remove(SECRET_KEY).envs(variables(layout));
}

/// Starts the gateway, after all other front ends, and adds its variables to the environment file.
pub fn start(layout: &Layout, context: &Context, children: &mut Children<'_>) -> Result<()> {
    let mut kept = variables(layout);
    let port = port(layout, kept.get(URL).and_then(|url| url.rsplit(':').next()?.parse().ok()))?;
    let (listen, url) = (format!("127.0.0.1:{port}"), format!("http://127.0.0.1:{port}"));
    children.start_front_end(
        "s3",
        &url,
        &["s3", "serve", "--listen", &listen, "--domain", "localhost", "--shards", "2"],
    )?;
    let keys = keys(context, kept.remove(ACCESS_KEY).zip(kept.remove(SECRET_KEY))).context("create the S3 user")?;
    let keys =
        keys.map(|(access, secret)| format!("\n{ACCESS_KEY}={access}\n{SECRET_KEY}={secret}")).unwrap_or_default();
    write_private(&file(layout), &format!("{URL}={url}{keys}"))?;
    let mut environment = std::fs::File::options().append(true).open(layout.environment_file())?;
    writeln!(environment, "set -a; . {}; set +a", quote::shell(file(layout)))?;
    children.wait_for_port("s3", &listen)
}

/// The port of the last start if it is free, or else the next free one after those of the cluster.
fn port(layout: &Layout, kept: Option<u16>) -> Result<u16> {
    let (state, ServicePorts { api, iscsi, nvme }) = (&layout.state, layout.service_ports()?);
    let front_end = state.nbd_port.max(api).max(iscsi).max(nvme);
    let highest = state.mds_ports.iter().chain(&state.cs_ports).fold(front_end, |a, b| a.max(*b));
    let mut candidates = kept.into_iter().chain((highest..=u16::MAX).skip(1));
    candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).context("no port is free for S3")
}

/// The key pair of the last start if it is still valid, or else a new one. None if the user can have no more.
fn keys(context: &Context, kept: Option<(String, String)>) -> Result<Option<(String, String)>> {
    with_catalog(context, "quickstart: s3 user create quickstart", async |catalog| {
        let users = catalog.list_users().await?;
        let created = match users.iter().find(|user| user.name == USER) {
            Some(user) if kept.as_ref().is_some_and(|kept| user.keys.iter().any(|key| key.access_key == kept.0)) => {
                return Ok(kept);
            }
            Some(user) if user.keys.len() > 1 => {
                eprintln!("note: {ACCESS_KEY} is not set: the S3 user {USER} has two other keys; revoke one");
                return Ok(None);
            }
            Some(_) => catalog.create_key(USER).await?,
            None => catalog.create_user(USER, None, QuotaChange::default(), Key::random()).await?,
        };
        Ok(Some((created.access_key, created.secret_key)))
    })
}
