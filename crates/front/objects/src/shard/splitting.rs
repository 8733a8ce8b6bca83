//! The owner's part in a split: it opens the new shard, has it filled, and makes it known.

use super::split::{self, Split};
use super::{Shard, recovered};
use crate::catalog::{Catalog, Layout, create_volume};
use crate::scheme::{SCHEME, Scheme};
use crate::shard_map::Share;
use crate::{Error, index, keys};
use cairn_service::Store;
use cairn_types::VolumeId;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_PAUSE: Duration = Duration::from_secs(2);

impl Shard {
    /// Splits this shard whenever it is its turn, and removes the keys that have left it. Runs until it is dropped,
    /// which is safe at any point if the shard is closed then.
    pub(super) async fn split_when_due(&self, catalog: &Catalog, mut layouts: watch::Receiver<Option<Layout>>) {
        loop {
            let layout = layouts.borrow_and_update().clone();
            let is_at_rest = self.advance(catalog, layout).await;
            self.report("split", is_at_rest.clone().map(drop));
            match is_at_rest {
                Ok(true) if layouts.changed().await.is_err() => return,
                Ok(_) => {}
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Returns true when there is nothing more to do for this layout.
    async fn advance(&self, catalog: &Catalog, layout: Option<Layout>) -> Result<bool, Error> {
        if let Some(layout) = layout.filter(|it| it.map().next().other_half().shard == self.number) {
            // A recovery of the metadata may have forgotten a split that the index records.
            let is_wanted = layout.wanted > layout.map().count;
            if is_wanted || split::is_switched(&self.contents.index, layout.map().next()).await? {
                return self.split(catalog, layout).await.map(|()| true);
            }
        }
        self.contents.index.run(split::prune).await
    }

    async fn split(&self, catalog: &Catalog, mut layout: Layout) -> Result<(), Error> {
        let share = layout.map().next();
        let store = catalog.handle.store();
        let volume = self.index_of(share, &layout, &store).await?;
        if !split::is_switched(&self.contents.index, share).await? {
            tracing::info!("shard {} is being split into shard {}", self.number, share.shard);
            self.contents
                .index
                .run(move |index| {
                    index.put(keys::child(share.shard), &volume.0);
                    Ok(())
                })
                .await?;
            layout.indexes.push(volume);
            let child = Rc::new(Self::open(&self.local, &store, &layout, share.shard).await?);
            self.child.replace(Some(Rc::clone(&child)));
            let outcome = Split::new(&self.contents, &child.contents, share).run().await;
            child.close_own().await;
            self.child.take();
            outcome?;
        }
        Ok(catalog.add_shard(share, volume).await?)
    }

    /// The index volume of a new shard, which an earlier attempt may have created.
    async fn index_of(&self, child: Share, layout: &Layout, store: &Store) -> Result<VolumeId, Error> {
        let cluster = &self.local.cluster;
        let name = layout.index_name(child.shard);
        if split::is_switched(&self.contents.index, child).await?
            && let Some(id) = self.contents.index.run(move |index| index.get(&keys::child(child.shard))).await?
        {
            recovered::take_back(cluster, VolumeId(id), name.clone(), index::VOLUME_SIZE).await?;
        }
        match cluster.volume(&name).await {
            // Once it has keys, an empty one must not take its place.
            Err(error) if error.is_not_found() && !split::is_switched(&self.contents.index, child).await? => {}
            found => return Ok(found?.volume),
        }
        let settings = store.get::<Scheme>(SCHEME).await?.map(|it| it.value.replicated()).unwrap_or_default();
        Ok(create_volume(cluster, name, index::VOLUME_SIZE, layout.template.clone(), settings).await?)
    }
}
