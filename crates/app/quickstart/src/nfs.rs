//! The NFS server of a quickstart cluster. It exports the root to the user who has started it.

use super::children::Children;
use super::layout::Layout;
use anyhow::Result;
use cairn_command::context::Context;
use cairn_nfs::config::{self, NewExport};
use cairn_service::Handle;

/// Starts the server, and returns the environment variable that says where it is. Only a `fresh` cluster gets the
/// export, because its user may have deleted it since.
pub fn start(
    layout: &Layout,
    context: &Context,
    children: &mut Children<'_>,
    fresh: bool,
) -> Result<(&'static str, String)> {
    if fresh {
        let root_squash = Some(false);
        let privileged_ports = Some(false);
        let root = NewExport { path: "/".to_owned(), root_squash, privileged_ports, ..NewExport::default() };
        context
            .with_cluster(async |client, cluster| Ok(config::add(&Handle::attach(client, cluster), &root).await?))?;
    }
    let port = layout.service_ports()?.nfs;
    let listen = format!("127.0.0.1:{port}");
    children.start_front_end("nfs", &listen, &["nfs", "serve", "--listen", &listen])?;
    children.wait_for_port("nfs", &listen)?;
    Ok(("CAIRN_NFS_PORT", port.to_string()))
}
