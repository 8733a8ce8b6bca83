//! Which objects backups need, and whether the target still has them. Only the index is read; the data is listed.

use crate::format::{Content, Manifest, Reference, Series};
use crate::objects::{GROUP_BITS, Objects, group_directory};
use crate::storage::{Depth, REQUESTS_MAX, Storage};
use crate::{Error, Result};
use cairn_types::Timestamp;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use std::collections::{BTreeMap, BTreeSet};

const GROUP_SIZE: u64 = 1 << GROUP_BITS;

/// A set of objects, at about a bit for each.
#[derive(Default)]
pub(crate) struct Marks(BTreeMap<(Timestamp, u64), Box<[u64; GROUP_SIZE as usize / 64]>>);

impl Marks {
    /// Returns whether it is new.
    fn insert(&mut self, Reference { time_ns: time, number, .. }: Reference) -> bool {
        let is_new = !self.contains(time, number);
        let group = self.0.entry((time, number / GROUP_SIZE)).or_insert_with(|| Box::new([0; _]));
        group[(number % GROUP_SIZE / 64) as usize] |= 1 << (number % 64);
        is_new
    }

    pub fn contains(&self, time: Timestamp, number: u64) -> bool {
        let group = self.0.get(&(time, number / GROUP_SIZE));
        group.is_some_and(|group| (group[(number % GROUP_SIZE / 64) as usize] >> (number % 64)) & 1 == 1)
    }

    /// Adds the objects of a backup. A page that is marked already is not read again.
    pub async fn add(&mut self, objects: &Objects, backup: &Manifest) -> Result<()> {
        let is_new = self.insert(backup.root);
        if backup.id.series.kind.is_volume() {
            return self.add_below_roots(objects, &[backup.root]).await;
        }
        let mut unseen = Vec::from_iter(is_new.then_some(backup.root));
        while !unseen.is_empty() {
            let some = unseen.split_off(unseen.len().saturating_sub(REQUESTS_MAX));
            let mut roots = Vec::new();
            let pages = try_join_all(some.into_iter().map(|page| objects.catalogue_page(page))).await?;
            for row in pages.iter().flat_map(|page| page.rows()) {
                match row.content {
                    Content::Empty => {}
                    Content::Bundled { bundle, .. } => _ = self.insert(bundle),
                    Content::Indexed { root, .. } => roots.extend(self.insert(root).then_some(root)),
                    Content::Page(page) => unseen.extend(self.insert(page).then_some(page)),
                }
            }
            for some in roots.chunks(REQUESTS_MAX) {
                self.add_below_roots(objects, some).await?;
            }
        }
        Ok(())
    }

    async fn add_below_roots(&mut self, objects: &Objects, roots: &[Reference]) -> Result<()> {
        let roots = try_join_all(roots.iter().map(|root| objects.root(*root))).await?;
        let pages = roots.into_iter().flat_map(|root| root.0);
        let unseen = Vec::from_iter(pages.filter(|(_, (object, _))| self.insert(*object)));
        let reads = futures::stream::iter(unseen).map(|(number, (object, _))| objects.page(number, object));
        let mut pages = reads.buffer_unordered(REQUESTS_MAX);
        while let Some(page) = pages.try_next().await? {
            for part in page.parts() {
                self.insert(part.object);
            }
        }
        Ok(())
    }

    /// Fails with [`Error::Damaged`] if one of them is missing.
    pub async fn check(&self, storage: &Storage, series: &Series) -> Result<()> {
        let groups = futures::stream::iter(self.0.keys().copied());
        let checks = groups.map(|(time, group)| self.check_group(storage, series, time, group));
        checks.buffer_unordered(REQUESTS_MAX).try_collect().await
    }

    async fn check_group(&self, storage: &Storage, series: &Series, time: Timestamp, group: u64) -> Result<()> {
        let directory = group_directory(series, time, group);
        let names = storage.list(directory.clone(), Depth::NonEmptyChildren).await?;
        let listed = BTreeSet::from_iter(names.iter().filter_map(|name| u64::from_str_radix(name, 16).ok()));
        let numbers = (0..GROUP_SIZE).map(|index| group * GROUP_SIZE + index);
        for number in numbers.filter(|number| self.contains(time, *number) && !listed.contains(number)) {
            let name = format!("{directory}{number:x}");
            // A listing may lag behind.
            if !has_object(storage, name.clone()).await? {
                return Err(Error::Damaged(format!("object {name} is missing")));
            }
        }
        Ok(())
    }
}

async fn has_object(storage: &Storage, name: String) -> Result<bool> {
    Ok(storage.get(name, 1).await?.is_some_and(|start| !start.is_empty()))
}

/// True if the first object that a restore reads is there. That takes no key.
pub(crate) async fn has_root(storage: &Storage, backup: &Manifest) -> Result<bool> {
    let Reference { time_ns: time, number, .. } = backup.root;
    has_object(storage, format!("{}{number:x}", group_directory(&backup.id.series, time, number / GROUP_SIZE))).await
}

/// Fails with [`Error::Damaged`] if the index of a backup is damaged, or one of its objects is missing.
pub(crate) async fn check(storage: &Storage, objects: &Objects, backup: &Manifest) -> Result<()> {
    let mut marks = Marks::default();
    marks.add(objects, backup).await?;
    marks.check(storage, &backup.id.series).await
}
