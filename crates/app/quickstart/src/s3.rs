//! The S3 gateway of a quickstart cluster, and its user. It creates no volume until a bucket is created.

use super::children::Children;
use super::layout::{Layout, write_private};
use anyhow::{Context as _, Result};
use cairn_command::audit::step_event;
use cairn_command::context::Context;
use cairn_command::operations::with_catalog_as;
use cairn_command::quote;
use cairn_objects::admin::QuotaChange;
use cairn_objects::catalog::Key;
use std::io::Write;

const USER: &str = "quickstart";
const URL: &str = "CAIRN_S3";
const ACCESS_KEY: &str = "CAIRN_S3_ACCESS_KEY";
const SECRET_KEY: &str = "CAIRN_S3_SECRET_KEY";
/// The environment variables that [`start`] sets.
pub const VARIABLES: [&str; 3] = [URL, ACCESS_KEY, SECRET_KEY];

/// Starts the gateway, adds its variables to the environment file, and returns them.
pub fn start(layout: &Layout, context: &Context, children: &mut Children<'_>) -> Result<Vec<(&'static str, String)>> {
    let listen = format!("127.0.0.1:{}", layout.service_ports()?.s3);
    let url = format!("http://{listen}");
    let log = layout.log_file("s3-access").display().to_string();
    let words =
        ["s3", "serve", "--listen", &listen, "--domain", "localhost", "--shards", "2", "--access-log-file", &log];
    children.start_front_end("s3", &url, &words)?;

    // Everybody may read the environment file, so the keys are in a file of their own.
    let file = layout.config_dir().join("s3");
    let kept = std::fs::read_to_string(&file).unwrap_or_default();
    let value = |name: &str| kept.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned()));
    let mut variables = vec![(URL, url)];
    if let Some((access, secret)) =
        keys(context, value(ACCESS_KEY).zip(value(SECRET_KEY))).context("create the S3 user")?
    {
        variables.extend([(ACCESS_KEY, access), (SECRET_KEY, secret)]);
    }
    let lines: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    write_private(&file, &lines.join("\n"))?;
    let mut environment = std::fs::File::options().append(true).open(layout.environment_file())?;
    writeln!(environment, ". {} && export {}", quote::shell(file), VARIABLES.join(" "))?;
    children.wait_for_port("s3", &listen).map(|()| variables)
}

/// The key pair of the last start if it is still valid, or else a new one. None if the user can have no more.
fn keys(context: &Context, kept: Option<(String, String)>) -> Result<Option<(String, String)>> {
    let event = || step_event("quickstart: s3 user create quickstart");
    with_catalog_as(context, event, async |catalog| {
        let users = catalog.list_users().await?;
        let created = match users.iter().find(|user| user.name == USER) {
            Some(user) if kept.as_ref().is_some_and(|kept| user.keys.iter().any(|key| key.access_key == kept.0)) => {
                return Ok(kept);
            }
            Some(user) if user.keys.len() > 1 => {
                eprintln!("note: {ACCESS_KEY} is not set: the S3 user {USER} has two other keys; revoke one");
                return Ok(None);
            }
            Some(_) => catalog.create_key(USER, &cairn_objects::NewKey::default()).await?,
            None => catalog.create_user(USER, None, QuotaChange::default(), Key::random()).await?,
        };
        Ok(Some((created.access_key, created.secret_key)))
    })
}
