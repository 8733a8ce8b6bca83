//! The multi-system manager of `quickstart --clusters N`, with every cluster registered and its witness enabled.

use super::children::Children;
use super::layout::{Layout, free_ports};
use anyhow::{Context as _, Result};
use cairn_bridge::manager::{self, NewRegistration, Registration};
use cairn_command::context::Context;
use cairn_command::operations::with_site;
use std::path::PathBuf;

fn dir(layout: &Layout) -> PathBuf {
    layout.dir.join("msm")
}

fn read(path: PathBuf) -> Result<String> {
    Ok(std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?.trim().to_owned())
}

/// The file with the token of the manager's administrator, if this directory has a manager.
pub fn token_file(layout: &Layout) -> Option<PathBuf> {
    Some(dir(layout).join(cairn_msm::ADMIN_TOKEN_FILE)).filter(|file| file.exists())
}

pub fn token(layout: &Layout) -> Option<String> {
    read(token_file(layout)?).ok()
}

/// Starts the manager, and returns its address. The port stays the same, because the clusters remember it.
pub fn start(layout: &Layout, children: &mut Children<'_>, clusters: &[Context]) -> Result<String> {
    let file = layout.config_dir().join("msm-port");
    let (port, is_new) = match read(file.clone()).ok().and_then(|text| text.parse::<u16>().ok()) {
        Some(port) => (port, false),
        None => (free_ports(layout.state.ports().max().map(|last| last.saturating_add(1)), 0)?[0], true),
    };
    let address = format!("127.0.0.1:{port}");
    let path = dir(layout).display().to_string();
    children.start_front_end(
        "msm",
        &format!("https://{address}"),
        &["msm", "serve", "--dir", &path, "--listen", &address],
    )?;
    children.wait_for_port("msm", &address)?;
    let new = NewRegistration {
        address: address.clone(),
        name: None,
        token: read(dir(layout).join(cairn_msm::JOIN_TOKEN_FILE))?,
    };
    for context in clusters {
        with_site(context, async |site| {
            // A user may have chosen another manager, or disabled the witness.
            let known = Registration::read(site.store()).await?;
            if known.is_none() || (is_new && known.is_some_and(|it| new.token.contains(&it.fingerprint))) {
                manager::register(site, new.clone()).await?;
                manager::set_witness(site, true).await?;
            }
            Ok(())
        })?;
    }
    std::fs::write(&file, format!("{port}\n")).with_context(|| format!("write {}", file.display()))?;
    Ok(address)
}
