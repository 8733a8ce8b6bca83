//! Lists lost data by volume, snapshot and file, and applies the remedies for it.

use crate::servers::resolve_names;
use crate::{Error, Local, Result};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_types::{CsId, InodeId, VolumeId};
use cairn_wire::mds::ask;
use cairn_wire::mds::damage::{DamageRequest, LOST_RUNS_MAX, Loss, LossCause, Place};
use cairn_wire::mds::layers::LAYER_HEADER_OFFSET;
use cairn_wire::mds::small_files::{PACK_BIT, RECORD_HEADER_SIZE, is_pack};
use cairn_wire::mds::{LostChunks, MdsRequest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// The most pages that [`known_losses`] reads. Each covers a thousand chunks.
const QUICK_SCAN_PAGES_MAX: usize = 32;

/// The most files of one pack that a report lists.
const MEMBERS_MAX: usize = 100_000;

/// What has lost data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum DamagedKind {
    /// A block volume.
    Volume,
    /// A snapshot. Its volume and its clones read the same ranges, unless they have written there.
    Snapshot,
    /// A file.
    File,
    /// A pack of small files.
    Pack,
    /// A volume with parts of S3 objects.
    Objects,
}

/// Bytes that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostRange {
    /// The first byte.
    pub offset: u64,
    /// In bytes.
    pub length: u64,
}

/// A volume, snapshot or file that has lost data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Damaged {
    /// What it is.
    pub kind: DamagedKind,
    /// Its name or path.
    pub name: String,
    /// The id of the volume, or the inode of the file.
    pub id: u64,
    /// What cannot be read, ascending.
    pub ranges: Vec<LostRange>,
    /// Erasure-coded data is lost too, or instead. Its ranges are not known.
    pub lacks_shards: bool,
    /// The record of what was discarded since the snapshot before is lost. See `cairn damage reset-header`.
    pub lacks_header: bool,
    /// The damage is so scattered that the ranges include intact blocks.
    pub is_approximate: bool,
    /// It is in data that a snapshot froze. Whatever has written there since reads its own data.
    pub is_frozen: bool,
    /// Its servers were removed with `--lose-data`. Otherwise the blocks are damaged in every reachable replica.
    pub is_declared: bool,
    /// Chunk servers with data there that may be outdated. See `cairn damage accept-older`.
    pub older_on: Vec<u32>,
    /// Clones, small files or objects that may need the lost data.
    pub dependents: Vec<String>,
}

impl Damaged {
    /// The sum of its ranges.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.length).sum()
    }

    fn add(&mut self, loss: &Loss) {
        self.lacks_shards |= loss.cause == LossCause::Shards;
        self.is_approximate |= loss.ranges.len() >= LOST_RUNS_MAX;
        self.is_declared |= loss.cause == LossCause::Removed;
        self.older_on.extend(loss.older.map(|cs| cs.0).filter(|cs| !self.older_on.contains(cs)));
        for &(offset, length) in &loss.ranges {
            match self.ranges.last_mut() {
                _ if offset >= LAYER_HEADER_OFFSET => self.lacks_header = true,
                Some(last) if last.offset + last.length == offset => last.length += length,
                _ => self.ranges.push(LostRange { offset, length }),
            }
        }
    }
}

async fn read_losses(client: &LocalClient, count_max: usize) -> Result<Vec<Loss>> {
    let mut all = Vec::new();
    let mut cursor = Some(Place::default());
    for _ in 0..count_max {
        let Some(from) = cursor else { break };
        let (losses, next) = client.ask(ask::damage::List { from }).await?;
        all.extend(losses);
        cursor = next;
    }
    Ok(all)
}

/// Everything that is lost, by chunk.
#[boxed]
pub async fn losses(client: &LocalClient) -> Result<Vec<Loss>> {
    read_losses(client, usize::MAX).await
}

/// As [`losses`], but reads a bounded number of pages. A client of a project may not list them, and knows none.
#[boxed]
pub async fn known_losses(client: &LocalClient) -> Result<Vec<Loss>> {
    if client.trust().is_limited() {
        return Ok(Vec::new());
    }
    read_losses(client, QUICK_SCAN_PAGES_MAX).await
}

/// As [`known_losses`], but skips the scan if no chunk of the cluster lacks a replica.
#[boxed]
pub async fn current_losses(client: &LocalClient) -> Result<Vec<Loss>> {
    let stat = client.ask(ask::Stat).await?;
    if crate::health::is_flawless(&stat) { Ok(Vec::new()) } else { known_losses(client).await }
}

/// Groups the losses by layer. Files are named only by their inode; [`describe`] finds their paths.
pub fn summarize(losses: &[Loss]) -> Vec<Damaged> {
    let mut all: BTreeMap<(VolumeId, VolumeId), Damaged> = BTreeMap::new();
    for loss in losses {
        let (kind, name) = match loss.name.as_str() {
            _ if is_pack(loss.owner) => (DamagedKind::Pack, "a pack of small files".to_owned()),
            "" => (DamagedKind::File, format!("the file with inode {}", loss.owner.0)),
            name if crate::volumes::is_of_s3(name) => (DamagedKind::Objects, name.to_owned()),
            name if name.contains('@') => (DamagedKind::Snapshot, name.to_owned()),
            name => (DamagedKind::Volume, name.to_owned()),
        };
        let new = Damaged {
            kind,
            name,
            id: loss.owner.0,
            ranges: Vec::new(),
            lacks_shards: false,
            lacks_header: false,
            is_approximate: false,
            is_frozen: loss.is_frozen,
            is_declared: false,
            older_on: Vec::new(),
            dependents: Vec::new(),
        };
        all.entry((loss.owner, loss.place.0)).or_insert(new).add(loss);
    }
    all.into_values().collect()
}

/// The files of a pack whose records are lost.
async fn affected_members(client: &LocalClient, pack: &Damaged) -> Vec<u64> {
    let mut found = Vec::new();
    let mut after = InodeId(0);
    while found.len() < MEMBERS_MAX {
        let Ok((files, _)) = client.ask(ask::small_files::Members { pack: VolumeId(pack.id), after }).await else {
            break;
        };
        let Some((last, ..)) = files.last() else { break };
        after = *last;
        for (file, pointer, _) in files {
            let start = u64::from(pointer.offset) + RECORD_HEADER_SIZE;
            let overlaps = |range: &LostRange| range.offset < pointer.end() && start < range.offset + range.length;
            if pack.lacks_shards || pack.lacks_header || pack.ranges.iter().any(overlaps) {
                found.push(file.0);
            }
        }
    }
    found
}

/// As [`summarize`], with the paths of files, and the names of clones and of the small files in packs.
#[boxed]
pub async fn describe(client: &LocalClient, losses: &[Loss]) -> Vec<Damaged> {
    let unnamed = |id: u64| LostChunks { volume: VolumeId(id), name: String::new(), only: 0, unreachable: 0 };
    let mut all = summarize(losses);
    let files = all.iter().filter(|damaged| damaged.kind == DamagedKind::File).map(|damaged| unnamed(damaged.id));
    let paths: BTreeMap<u64, String> =
        resolve_names(client, files.collect()).await.into_iter().map(|lost| (lost.id, lost.name)).collect();
    for damaged in &mut all {
        damaged.name = paths.get(&damaged.id).unwrap_or(&damaged.name).clone();
        let own = losses.iter().filter(|loss| loss.owner.0 == damaged.id);
        let mut clones: Vec<u64> = own.flat_map(|loss| loss.clones.iter().map(|clone| clone.0)).collect();
        clones.sort_unstable();
        clones.dedup();
        match damaged.kind {
            DamagedKind::Pack => {
                damaged.name = format!("pack {} of small files", damaged.id % PACK_BIT);
                let files = affected_members(client, damaged).await.into_iter().map(unnamed).collect();
                damaged.dependents = resolve_names(client, files).await.into_iter().map(|lost| lost.name).collect();
            }
            DamagedKind::File => {
                damaged.dependents = resolve_names(client, clones.into_iter().map(unnamed).collect())
                    .await
                    .into_iter()
                    .map(|lost| lost.name)
                    .collect();
            }
            DamagedKind::Snapshot | DamagedKind::Volume | DamagedKind::Objects => {
                for clone in clones {
                    if let Ok(info) = client.ask(ask::VolumeGet { name: clone.to_string() }).await {
                        damaged.dependents.push(info.name);
                    }
                }
            }
        }
    }
    all
}

/// A way to make lost data readable that may show older data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Takes the lost blocks from an older replica.
    AcceptOlder,
    /// Replaces a lost header with an empty one.
    ResetHeader,
}

impl Remedy {
    /// The losses that this remedy applies to in the volume or file with this name or id, including a volume's
    /// snapshots.
    #[boxed]
    pub async fn plan(self, client: &LocalClient, name: &str) -> Result<Vec<Loss>> {
        let mut losses = losses(client).await?;
        let all = describe(client, &losses).await;
        losses.retain(|loss| {
            let is_file =
                |damaged: &Damaged| damaged.id == loss.owner.0 && damaged.name == name && loss.name.is_empty();
            let is_volume = !name.is_empty() && (loss.name == name || loss.name.split('@').next() == Some(name));
            self.helps(loss) && (is_volume || loss.owner.0.to_string() == name || all.iter().any(is_file))
        });
        let what = match self {
            _ if !losses.is_empty() => return Ok(losses),
            Self::AcceptOlder => "an older replica of its lost blocks",
            Self::ResetHeader => "a lost header",
        };
        Err(Error::NotFound(format!("nothing called {name:?} has {what}; see `cairn damage list`")))
    }

    fn helps(self, loss: &Loss) -> bool {
        match self {
            Self::AcceptOlder => loss.older.is_some(),
            Self::ResetHeader => loss.ranges.iter().any(|range| range.0 >= LAYER_HEADER_OFFSET),
        }
    }

    /// Carries out a plan. Older blocks are copied in the background.
    #[boxed]
    pub async fn apply(self, local: &Local, losses: &[Loss]) -> Result<()> {
        for loss in losses {
            match self {
                Self::AcceptOlder => {
                    local.client.call(MdsRequest::Damage(DamageRequest::AcceptOlder { place: loss.place })).await?;
                }
                Self::ResetHeader => local.cluster.reset_header(loss).await?,
            }
        }
        Ok(())
    }
}

/// Makes the cluster stop relying on a stopped server wherever it can, and rejects that server until [`readmit`].
/// Returns the number of replicas that will be resynchronized, and the names of the data that only this server has.
#[boxed]
pub async fn distrust(client: &LocalClient, cs: CsId) -> Result<(u64, Vec<String>)> {
    let mut count = 0;
    let mut names = Vec::new();
    let mut cursor = Some(Place::default());
    while let Some(from) = cursor {
        let page = client.ask(ask::damage::Salvage { cs, from }).await?;
        names.extend(page.alone);
        count += page.outdated;
        cursor = page.next;
    }
    names.dedup();
    Ok((count, names))
}

/// Admits the next start of a server that was salvaged.
#[boxed]
pub async fn readmit(client: &LocalClient, cs: CsId) -> Result<()> {
    client.call(MdsRequest::Damage(DamageRequest::Readmit { cs })).await?;
    Ok(())
}
