//! `cairn volume …`: block volumes.

use super::placement;
use crate::confirm;
use crate::context::{Context, unexpected, volume_of};
use crate::exit::usage;
use crate::quote::escape;
use crate::units::VolumeSize;
use anyhow::{Context as _, Result, bail};
use cairn_env::block::BlockOp;
use cairn_types::{BLOCK_SIZE_U64, FailureDomain, InodeId, Redundancy, format_size};
use cairn_wire::mds::{LeaseMode, MdsReply, MdsRequest, VolumeInfo, VolumeOptions};
use clap::Subcommand;
use serde_json::json;

/// Commands for block volumes.
#[derive(Subcommand, Debug)]
pub enum VolumeVerb {
    /// Creates a thin-provisioned volume: it uses space only as it is written.
    Create {
        /// Name of the volume.
        name: String,
        /// Size, such as 10G or 1.5T. Units are binary.
        #[arg(value_parser = VolumeSize::parse)]
        size: VolumeSize,
        /// Number of replicas, optionally with the minimum needed for writes: 3 or 3:2.
        #[arg(long)]
        replicas: Option<Redundancy>,
        /// Failure domain that no two replicas share: disk, host, rack, row, room or site.
        #[arg(long, value_parser = |text: &str| text.trim().to_lowercase().parse::<FailureDomain>())]
        failure_domain: Option<FailureDomain>,
        /// Tier, 0 to 3.
        #[arg(long)]
        tier: Option<u8>,
        /// Chunk size, a power of two from 1M to 256M.
        #[arg(long, value_parser = crate::size)]
        chunk_size: Option<u64>,
    },
    /// Lists the volumes.
    List,
    /// Shows one volume.
    Info {
        /// Name or id of the volume.
        name: String,
    },
    /// Grows or shrinks a volume.
    Resize {
        /// Name or id of the volume.
        name: String,
        /// New size (20G), or with a sign the amount to add (+10G) or remove (-10G).
        #[arg(value_parser = VolumeSize::parse, allow_hyphen_values = true)]
        size: VolumeSize,
        /// Allows a smaller size. Data past the new end is lost. Asks for confirmation on a terminal.
        #[arg(long)]
        shrink: bool,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Changes the replicas, failure domain or tier of a volume. Existing data follows in the background.
    Set {
        /// Name or id of the volume.
        name: String,
        /// `replicas=N[:M]`, `failure-domain=disk|host|rack|row|room|site`, `tier=0..3`.
        #[arg(required = true)]
        pairs: Vec<String>,
    },
    /// Deletes a volume and its data.
    Delete {
        /// Name or id of the volume.
        name: String,
        /// Does not ask for confirmation.
        #[arg(short = 'y', long)]
        yes: bool,
    },
    /// Renames a volume.
    Rename {
        /// Name or id of the volume.
        name: String,
        /// New name.
        new_name: String,
    },
}

/// Runs the command.
pub fn run(context: &Context, verb: &VolumeVerb) -> Result<()> {
    match verb {
        VolumeVerb::Create { name, size, replicas, failure_domain, tier, chunk_size } => {
            let options = VolumeOptions {
                redundancy: *replicas,
                failure_domain: *failure_domain,
                tier: *tier,
                chunk_size: *chunk_size,
            };
            let request = MdsRequest::VolumeCreate { name: name.clone(), size: new_size(*size, 0)?, options };
            let info = context.block_on(async |client| {
                let info = volume_of(client.call(request).await?)?;
                placement::warn_if_unmet(&client, InodeId(info.volume.0)).await;
                Ok(info)
            })?;
            show(context, &info)
        }
        VolumeVerb::List => list(context),
        VolumeVerb::Info { name } => show(context, &find(context, name)?),
        VolumeVerb::Resize { name, size, shrink, yes } => {
            resize(context, &find(context, name)?, *size, *shrink, *yes)?;
            show(context, &find(context, name)?)
        }
        VolumeVerb::Set { name, pairs } => {
            let (inode, pairs) = (InodeId(find(context, name)?.volume.0), super::attr::parse(pairs)?);
            context.block_on(async |client| {
                client.call(MdsRequest::AttributesSet { inode, pairs }).await?;
                placement::warn_if_unmet(&client, inode).await;
                Ok(())
            })?;
            show(context, &find(context, name)?)
        }
        VolumeVerb::Delete { name, yes } => delete(context, name, *yes),
        VolumeVerb::Rename { name, new_name } => {
            let volume = find(context, name)?.volume;
            context.call(MdsRequest::VolumeRename { volume, name: new_name.clone() })?;
            show(context, &find(context, new_name)?)
        }
    }
}

/// The volume called `name`.
pub fn find(context: &Context, name: &str) -> Result<VolumeInfo> {
    volume_of(context.call(MdsRequest::VolumeGet { name: name.to_owned() })?)
}

fn to_json(info: &VolumeInfo) -> serde_json::Value {
    json!({
        "id": info.volume.0, "name": info.name, "size": info.size, "chunk_size": info.chunk_size,
        "replicas": info.redundancy.to_string(), "failure_domain": info.failure_domain.name(), "tier": info.tier,
        "chunks": info.chunks, "created_ns": info.created_ns,
        "holder": info.holder.map(|(client, epoch)| json!({"client": client.0, "epoch": epoch.0})),
    })
}

fn show(context: &Context, info: &VolumeInfo) -> Result<()> {
    if context.json() {
        println!("{}", serde_json::to_string_pretty(&to_json(info))?);
        return Ok(());
    }
    println!("name            {}", escape(&info.name));
    println!("id              {}", info.volume.0);
    println!("size            {} ({} bytes)", format_size(info.size), info.size);
    println!("replicas        {}", info.redundancy);
    println!("failure domain  {}", info.failure_domain);
    println!("tier            {}", info.tier);
    println!("chunks          {} of {} each", info.chunks, format_size(info.chunk_size));
    match info.holder {
        Some((client, epoch)) => println!("in use by       {client} ({epoch})"),
        None => println!("in use by       nobody"),
    }
    Ok(())
}

fn list(context: &Context) -> Result<()> {
    let volumes = context.block_on(async |client| {
        let mut all: Vec<VolumeInfo> = Vec::new();
        loop {
            let after = all.last().map_or(String::new(), |info| info.name.clone());
            match client.call(MdsRequest::VolumeList { after, limit: 1000 }).await? {
                MdsReply::Volumes { volumes, end } => {
                    all.extend(volumes);
                    if end {
                        return Ok(all);
                    }
                }
                other => return Err(unexpected(&other)),
            }
        }
    })?;
    if context.json() {
        let all: Vec<_> = volumes.iter().map(to_json).collect();
        println!("{}", serde_json::to_string_pretty(&all)?);
        return Ok(());
    }
    println!("{:<24} {:>10} {:>9} {:>8} {:>5}  IN USE BY", "NAME", "SIZE", "REPLICAS", "CHUNKS", "TIER");
    for info in &volumes {
        let size = format_size(info.size);
        let holder = info.holder.map_or("-".to_owned(), |(client, _)| client.to_string());
        let replicas = info.redundancy.to_string();
        println!("{:<24} {size:>10} {replicas:>9} {:>8} {:>5}  {holder}", escape(&info.name), info.chunks, info.tier);
    }
    Ok(())
}

/// The size in bytes that `size` means for a volume of `current` bytes. Prints a note when it is rounded.
fn new_size(size: VolumeSize, current: u64) -> Result<u64> {
    let (bytes, rounded) = size.resolve(current).map_err(usage)?;
    if rounded {
        eprintln!("note: the size is rounded up to {bytes} bytes, a multiple of the block size ({BLOCK_SIZE_U64})");
    }
    Ok(bytes)
}

fn resize(context: &Context, info: &VolumeInfo, size: VolumeSize, shrink: bool, yes: bool) -> Result<()> {
    let size = new_size(size, info.size)?;
    if size >= info.size {
        // Never with `shrink`: the volume may have grown since it was looked up.
        context.call(MdsRequest::VolumeResize { volume: info.volume, size, shrink: false })?;
        return Ok(());
    }
    let (old, new, lost) = (format_size(info.size), format_size(size), format_size(info.size - size));
    let plan = format!("volume {} from {old} to {new} and discard its last {lost}", info.name);
    if !shrink {
        bail!("this would shrink {plan}; add --shrink to do that, or write +SIZE to grow the volume by SIZE");
    }
    // For a script, `--shrink` is the confirmation.
    match if yes { None } else { confirm::ask(&format!("Shrink {plan}?"))? } {
        Some(true) => {}
        Some(false) => bail!("the volume was not changed"),
        None => eprintln!("shrinking volume {} from {old} to {new}", info.name),
    }
    shrink_to(context, info, size)
}

/// Shrinks a volume. The rest of its new last chunk is discarded first, so that old data does not reappear when the
/// volume grows again. The exclusive lease keeps others out in between.
fn shrink_to(context: &Context, info: &VolumeInfo, size: u64) -> Result<()> {
    let len = info.size.min(size.next_multiple_of(info.chunk_size)) - size;
    context.block_on(async |client| {
        let opened = super::nbd::open_or_wait(&client, info, LeaseMode::Exclusive).await;
        let volume = opened.with_context(|| format!("open volume {}", info.name))?;
        // The question and the wait for the lease can take long.
        let now = crate::context::volume(&client, &info.volume.0.to_string()).await?.size;
        if now != info.size {
            bail!("volume {} was resized to {} in the meantime; it was not shrunk", info.name, format_size(now));
        }
        if len > 0 {
            volume.run(BlockOp::Discard { offset: size, len }).await?;
            // The new size is durable at once, and so must this be by then.
            volume.run(BlockOp::Flush).await?;
        }
        client.call(MdsRequest::VolumeResize { volume: info.volume, size, shrink: true }).await?;
        Ok(())
    })
}

fn delete(context: &Context, name: &str, yes: bool) -> Result<()> {
    let info = find(context, name)?;
    if !yes {
        match confirm::ask(&format!("Delete volume {} ({}) and all its data?", info.name, format_size(info.size)))? {
            Some(true) => {}
            Some(false) => bail!("nothing was deleted"),
            None => bail!("deleting volume {} destroys its data; confirm with --yes", info.name),
        }
    }
    context.call(MdsRequest::VolumeDelete { volume: info.volume })?;
    Ok(())
}
