//! The management service of a quickstart cluster, and the token that logs in to it.

use super::children::Children;
use super::layout::{Layout, write_private};
use anyhow::{Context as _, Result};
use cairn_admin::access::Role;
use cairn_admin::access::tokens::{self, NewToken};
use cairn_command::audit::step_event;
use cairn_command::context::Context;
use cairn_command::operations::with_store;

/// Where the API is, and an admin token for it.
pub struct Api {
    /// Has the form `http://127.0.0.1:PORT`.
    pub url: String,
    pub token: String,
}

impl Api {
    /// Prints the link to the console, or how to get a console.
    pub fn print_console(&self) {
        if cairn_console::is_embedded() {
            tell!("Open the console; this link logs you in:");
            tell!("  {}/#token={}", self.url, self.token);
        } else {
            tell!("The web console is missing from this build. The REST API works, at {}/api/v1.", self.url);
            tell!(
                "For the console, install Node.js 26 or later and npm, run `touch web/package.json` and build again."
            );
        }
    }
}

/// Starts the service.
pub fn start(layout: &Layout, context: &Context, children: &mut Children<'_>) -> Result<Api> {
    let token = token(layout, context).context("create the token of the API")?;
    let listen = format!("127.0.0.1:{}", layout.service_ports()?.api);
    let url = format!("http://{listen}");
    children.start_front_end("mgmt", &url, &["mgmt", "--listen", &listen])?;
    children.wait_for_port("mgmt", &listen)?;
    Ok(Api { url, token })
}

/// The token of the last start if it is still valid, or else a new one.
fn token(layout: &Layout, context: &Context) -> Result<String> {
    let kept = std::fs::read_to_string(layout.token_file()).unwrap_or_default().trim().to_owned();
    let token = with_store(context, async |store| {
        if tokens::authenticate(store, &kept).await?.is_some() {
            return Ok(kept.clone());
        }
        let new = NewToken {
            name: "quickstart".into(),
            role: Role::Admin,
            user: None,
            tag: None,
            keys: Vec::new(),
            templates: Vec::new(),
            expires_in_seconds: None,
        };
        Ok(tokens::create(store, step_event("quickstart: token create quickstart --role admin"), new).await?.token)
    })?;
    if token != kept {
        write_private(&layout.token_file(), &token)?;
    }
    Ok(token)
}
