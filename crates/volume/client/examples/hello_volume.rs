//! Connects to a cluster, creates a volume, writes to it, reads the data back and closes it.
//!
//! `cairn quickstart -- cargo run -p cairn-client --example hello_volume`
//!
//! This file is frozen. It compiles against release 0.1.0, and a test runs it with every later release.

use cairn_client::cluster::{self, ClusterFiles};
use cairn_client::{ClientConfig, LocalClient, OnNoSpace, PATIENCE_MAX, SizeRule};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_wire::mds::{LeaseMode, MdsReply, MdsRequest, SessionKind, VolumeOptions};
use std::error::Error;
use std::path::Path;

const GREETING: &[u8] = b"Hello, Cairn!";

fn main() -> Result<(), Box<dyn Error>> {
    let cluster_name = std::env::var("CAIRN_CLUSTER").map_err(|_| "set CAIRN_CLUSTER to the name of a cluster")?;
    println!("{}", run(&cluster::config_dir(), &cluster_name, "hello")?);
    Ok(())
}

/// Creates the volume `name`, writes a greeting to it, and returns what it reads back.
pub fn run(config_dir: &Path, cluster_name: &str, name: &str) -> Result<String, Box<dyn Error>> {
    let files = ClusterFiles::under(config_dir, cluster_name)?;
    let config = ClientConfig {
        cluster_name: cluster_name.to_owned(),
        key: files.key()?,
        cluster: None,
        mds: files.all_servers()?,
        host: cluster::host_id_under(config_dir)?,
        host_name: cluster::host_name(),
        purpose: "hello_volume".to_owned(),
        kind: SessionKind::Client,
        on_no_space: OnNoSpace::Fail,
        patience: PATIENCE_MAX,
        keep_servers: Some(files),
    };
    cairn_env_real::block_on_local(async {
        let client = LocalClient::connect(config).await?;
        let read = write_and_read(&client, name).await;
        client.close().await?;
        read
    })?
}

async fn write_and_read(client: &LocalClient, name: &str) -> Result<String, Box<dyn Error>> {
    let create = MdsRequest::VolumeCreate { name: name.to_owned(), size: 1 << 20, options: VolumeOptions::default() };
    let MdsReply::Volume(info) = client.call(create).await? else { return Err("unexpected reply".into()) };
    let volume = client.open(info.volume, LeaseMode::Exclusive, SizeRule::Fixed).await?;

    volume.run(BlockOp::Write { offset: 4096, data: Buf::copy_from(GREETING), fua: false }).await?;
    volume.run(BlockOp::Flush).await?;
    let reply = volume.run(BlockOp::Read { offset: 4096, len: GREETING.len() as u32 }).await?;
    let BlockReply::Data(buffers) = reply else { return Err("unexpected reply".into()) };

    let (done, released) = tokio::sync::oneshot::channel();
    volume.release_with(move || {
        let _ = done.send(());
    });
    released.await?;
    Ok(String::from_utf8(buffers.iter().flat_map(|buffer| buffer.iter().copied()).collect())?)
}
