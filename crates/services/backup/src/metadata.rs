//! Backups of the metadata. On a target, the file that `metadata backup` would write is stored like a volume.

use crate::format::{BackupId, Blocks, Manifest, PAGE_SPAN, Page, SEGMENT_SIZE, Series, VERSION, VolumeSettings};
use crate::keys::KeyMaterial;
use crate::repository::Repository;
use crate::storage::REQUESTS_MAX;
use crate::targets::BackupTarget;
use crate::tasks::{Attempt, prune, save};
use crate::tree::{self, Tree, Uploader};
use crate::{Error, Result, keys, newest};
use cairn_admin::Error::{Invalid, NotFound};
use cairn_macros::boxed;
use cairn_mds::backup_file::{BackupHeader, BackupWriter};
use cairn_policy::Retention;
use cairn_service::StatePages;
use cairn_types::BLOCK_SIZE;
use futures::TryStreamExt;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// What stands in the place of the name of a volume.
pub(crate) const NAME: &str = "(metadata)";
const KEEP: Retention = Retention { last: 3, hourly: 24, daily: 7, weekly: 0, monthly: 0 };

struct Spool<'a>(&'a RefCell<Vec<u8>>);

impl io::Write for Spool<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Appends bytes to a tree.
struct Appender {
    uploader: Uploader,
    tree: Tree,
    page: Page,
    size: u64,
}

impl Appender {
    /// Sends the whole segments of `spool`, or at the end all of it.
    async fn drain(&mut self, spool: &RefCell<Vec<u8>>, is_last: bool) -> Result<()> {
        let whole = spool.borrow().len() / SEGMENT_SIZE as usize * SEGMENT_SIZE as usize;
        let bytes = if is_last { spool.take() } else { Vec::from_iter(spool.borrow_mut().drain(..whole)) };
        for piece in bytes.chunks(SEGMENT_SIZE as usize) {
            if self.size > 0 && self.size.is_multiple_of(PAGE_SPAN) {
                self.store_page().await?;
            }
            let mut content = piece.to_vec();
            let mut blocks = Blocks::default();
            content.resize(piece.len().next_multiple_of(BLOCK_SIZE), 0);
            blocks.insert(0..content.len() / BLOCK_SIZE);
            let parts = self.uploader.parts(vec![(blocks, content)]).await?;
            self.page.0.insert(self.size / SEGMENT_SIZE, parts.into_iter().flatten().collect());
            self.size += piece.len() as u64;
        }
        if is_last { self.store_page().await } else { Ok(()) }
    }

    async fn store_page(&mut self) -> Result<()> {
        self.tree.set_page(&self.uploader, (self.size - 1) / PAGE_SPAN, &std::mem::take(&mut self.page)).await
    }
}

/// An attempt that is interrupted starts again.
pub(crate) async fn save(attempt: &Attempt, key: Option<String>) -> Result<()> {
    let local = &attempt.local;
    let repository = attempt.repository().await?;
    let series = Series::own(local, Series::METADATA);
    let storage = &repository.storage;
    let objects = keys::objects(local, storage, &series, key.as_deref(), 0).await?;
    if let Some(id) = &key {
        keys::publish(attempt, storage, &series, id).await?;
    }
    if let Some(earlier) = attempt.checkpoint::<BackupId>() {
        prune::abandon(attempt, &earlier).await?;
    }
    let ids = repository.ids(Some(&series)).await?;
    newest::check(attempt, &series, &ids).await?;
    let id = series.backup(save::next_time(&attempt.local, &ids).await?);
    attempt.save(0, 0, &id).await?;
    let uploader = Uploader::new(objects, id.time_ns, 0);
    let mut file = Appender { uploader, tree: Tree::default(), page: Page::default(), size: 0 };
    let name = cairn_admin::cluster::stat(&local.client).await?.name;
    let spool = RefCell::default();
    let failed = |error: io::Error| Error::refused(format!("write the metadata: {error}"));
    let mut pages = StatePages::new(&local.client);
    let (index, term, mut pairs) = pages.read().await.map_err(cairn_admin::Error::from)?;
    let cluster = local.client.cluster().unwrap_or_default();
    let header = BackupHeader { cluster, name: name.clone(), index, term, wall_ns: id.time_ns };
    let mut writer = BackupWriter::begin(Spool(&spool), &header).map_err(failed)?;
    while !pairs.is_empty() {
        writer.pairs(&pairs).map_err(failed)?;
        file.drain(&spool, false).await?;
        if attempt.is_checkpoint_due() {
            attempt.save(file.size, 0, &id).await?;
        }
        pairs = pages.read().await.map_err(cairn_admin::Error::from)?.2;
    }
    writer.end().map_err(failed)?;
    file.drain(&spool, true).await?;
    let root = file.tree.store(&file.uploader).await?;
    attempt.save(file.size, file.size, &id).await?;
    let manifest = Manifest {
        version: VERSION,
        id,
        cluster_name: name,
        name: NAME.to_owned(),
        snapshot: None,
        group: Vec::new(),
        group_names: Vec::new(),
        increments: 0,
        policy: None,
        size: file.size,
        data_size: file.tree.root.data_size(),
        sent_size: file.uploader.sent.get(),
        base_ns: None,
        key,
        root,
        settings: VolumeSettings::default(),
        archive: None,
    };
    repository.publish(&manifest).await?;
    newest::record(attempt, &manifest).await?;
    cairn_admin::hardening::note_backup(local).await?;
    prune::expire(attempt, &repository, &series, (None, KEEP, None)).await
}

/// Writes a backup of the metadata to an empty file, without a cluster. Returns its id.
///
/// `wanted` is an id, or the name of a cluster for its newest. Without one the target must have only one cluster's.
#[boxed]
pub async fn fetch(
    target: &BackupTarget,
    wanted: Option<&str>,
    key: &KeyMaterial,
    file: &File,
) -> cairn_admin::Result<String> {
    let repository = Repository::new(target)?;
    let manifest = choose(&repository, wanted).await?;
    let objects = key.objects(&repository.storage, &manifest).await?;
    let failed = |error: io::Error| Error::refused(format!("write the file: {error}"));
    let root = objects.root(manifest.root).await?;
    let copy = async |segment, parts: Vec<_>| {
        for part in parts {
            for (offset, data) in objects.data(segment, part).await? {
                file.write_all_at(&data, offset).map_err(failed)?;
            }
        }
        Ok(())
    };
    let segments = tree::segments(&objects, &root, 0);
    segments.try_for_each_concurrent(REQUESTS_MAX, |(segment, parts)| copy(segment, parts)).await?;
    file.set_len(manifest.size).and_then(|()| file.sync_all()).map_err(failed)?;
    Ok(manifest.id.to_string())
}

async fn choose(repository: &Repository, wanted: Option<&str>) -> Result<Manifest> {
    let mut ids = repository.ids(None).await?;
    ids.retain(|id| id.series.volume == Series::METADATA);
    if let Some(id) = ids.iter().find(|id| Some(id.to_string().as_str()) == wanted) {
        return repository.manifest(id).await;
    }
    let newest = BTreeMap::from_iter(ids.iter().map(|id| (&id.series, id.clone())));
    let mut found = repository.read(newest.into_values().collect()).await?;
    found.retain(|(_, it)| it.as_ref().ok().zip(wanted).is_none_or(|(it, name)| it.cluster_name == name));
    match &found[..] {
        [] => Err(NotFound("the target has no such backup of the metadata".to_owned()).into()),
        [(_, Ok(manifest))] => Ok(manifest.clone()),
        [(id, Err(why))] => {
            let earlier = ids.iter().rev().find(|other| other.series == id.series && *other != id);
            Err(Error::Damaged(format!(
                "{why}{}",
                earlier.map(|it| format!("; the one before is {it}")).unwrap_or_default()
            )))
        }
        several => {
            let name = |(id, it): &crate::repository::Listed| {
                format!("{id} of {}", it.as_ref().map_or("an unknown cluster", |it| &it.cluster_name))
            };
            let newest = Vec::from_iter(several.iter().map(name)).join(", ");
            Err(Invalid(format!(
                "the target has the metadata of several clusters; choose an id. The newest are {newest}"
            ))
            .into())
        }
    }
}
