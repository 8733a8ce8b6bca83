//! The record of the shards that splits have added. Operators raise the number wanted, and the owner of the next shard
//! to split carries it out; see `shard/split.rs`.

use crate::catalog::{Catalog, LAYOUT, Layout, Purge, SHARDS_MAX, purges_of};
use crate::shard_map::Share;
use cairn_service::{Batch, Error, Record, Store};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use serde::{Deserialize, Serialize};

pub(crate) const SPLITS: &str = "s3/splits";

#[derive(Serialize, Deserialize)]
pub(crate) struct Splits {
    wanted: u16,
    /// The index volumes of the shards after those of the layout.
    indexes: Vec<VolumeId>,
}

impl Record for Splits {}

impl Splits {
    fn of(layout: &Layout) -> Self {
        Self { wanted: layout.wanted, indexes: layout.indexes[layout.map().first.into()..].to_vec() }
    }
}

/// The layout with all shards; none before the first bucket was created.
pub(crate) async fn read_layout(store: &Store) -> Result<Option<Layout>, Error> {
    let Some(mut layout) = store.get::<Layout>(LAYOUT).await?.map(|it| it.value) else { return Ok(None) };
    let none = Splits { wanted: layout.indexes.len() as u16, indexes: Vec::new() };
    let splits = store.get::<Splits>(SPLITS).await?.map_or(none, |it| it.value);
    layout.added = splits.indexes.len() as u16;
    layout.wanted = splits.wanted;
    layout.indexes.extend(splits.indexes);
    Ok(Some(layout))
}

impl Catalog {
    async fn existing_layout(&self) -> Result<Layout, Error> {
        let refusal = "the store has no shards yet; the first bucket creates as many as `cairn s3 serve --shards` says";
        Ok(self.layout().await?.ok_or_else(|| MdsError::Refused(refusal.into()))?)
    }

    /// Has the gateways split shards until there are `wanted`. Shards never merge, and a split that has begun goes on.
    pub async fn set_shards(&self, wanted: u16) -> Result<(), Error> {
        if !(1..=SHARDS_MAX).contains(&wanted) {
            return Err(MdsError::Invalid(format!("a store has 1 to {SHARDS_MAX} shards, not {wanted}")).into());
        }
        let plan = move |_| async move {
            let layout = self.existing_layout().await?;
            let least = layout.wanted.min(layout.map().count + 1);
            if wanted < least {
                let refusal = format!("shards cannot be merged, so the store needs at least {least}, not {wanted}");
                return Err(Error::from(MdsError::Refused(refusal)));
            }
            let batch = self.audit.clone().put(SPLITS, &Splits { wanted, ..Splits::of(&layout) });
            Ok(((wanted != layout.wanted).then_some(batch), ()))
        };
        self.change(plan).await
    }

    /// Adds the shard that a split has made, unless it is known already.
    pub(crate) async fn add_shard(&self, child: Share, index: VolumeId) -> Result<(), Error> {
        let plan = move |_| async move {
            let layout = self.existing_layout().await?;
            let store = self.handle.store();
            if layout.map().next() != child {
                return Ok::<_, Error>((None, ()));
            }
            // It may have objects of the buckets that its parent has yet to empty. Deleting another one meanwhile
            // changes the generation.
            for some in store.list::<Purge>(&purges_of(child.other_half().shard)).await?.chunks(TRANSACTION_ITEMS_MAX) {
                let key = |purge: &Purge| format!("{}{:016x}", purges_of(child.shard), purge.bucket);
                store.commit(some.iter().fold(Batch::new(), |batch, it| batch.put(key(&it.value), &it.value))).await?;
            }
            let mut splits = Splits::of(&layout);
            splits.indexes.push(index);
            splits.wanted = splits.wanted.max(child.shard + 1);
            Ok((Some(Batch::new().put(SPLITS, &splits)), ()))
        };
        self.change(plan).await
    }
}
