//! The NFS server of a quickstart cluster. It exports the root to this machine.

use super::children::Children;
use super::layout::Layout;
use crate::context::Context;
use anyhow::Result;
use cairn_nfs::config::{self, NewExport};
use cairn_service::Handle;

/// Starts the server, and returns the environment variable that says where it is.
pub fn start(layout: &Layout, context: &Context, children: &mut Children<'_>) -> Result<(&'static str, String)> {
    context.with_cluster(async |client, cluster| {
        let handle = Handle::attach(client, cluster);
        if config::list(&handle).await?.is_empty() {
            let root = NewExport { path: "/".to_owned(), root_squash: Some(false), ..NewExport::default() };
            config::add(&handle, &root).await?;
        }
        Ok(())
    })?;
    let port = layout.service_ports()?.nfs;
    let listen = format!("127.0.0.1:{port}");
    children.start_front_end("nfs", &listen, &["nfs", "serve", "--listen", &listen])?;
    children.wait_for_port("nfs", &listen)?;
    Ok(("CAIRN_NFS_PORT", port.to_string()))
}
