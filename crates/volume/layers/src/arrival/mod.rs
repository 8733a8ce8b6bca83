//! Fills an arriving layer from its source, and answers the reads of what is still missing. Design:
//! `docs/design/arrivals.md`.
//!
//! A [`Filler`] can be dropped at any point. The next one goes on at the cursor that was committed last.

mod content;
mod copy;
mod pace;

pub use copy::Filler;

use crate::{Cluster, Error};
use cairn_env::Buf;
use cairn_env::block::Extent;
use cairn_types::{LayerId, VolumeId};
use cairn_wire::mds::arrivals::{ArrivalInfo, Plan};
use cairn_wire::mds::ask;
use futures::future::LocalBoxFuture;
use std::ops::Range;

/// The content of an arriving layer. It never changes. All ranges are bytes in whole blocks, within its size.
pub trait Source {
    /// Its size in bytes, in whole blocks.
    fn size(&self) -> u64;
    /// True when the blocks of an encrypted volume come as ciphertext.
    fn is_ciphertext(&self) -> bool {
        false
    }
    /// The smallest read that the copy should make, in bytes.
    fn read_size_min(&self) -> u64 {
        64 << 10
    }
    /// The ranges within 2 GiB that hold data, or zeros, ascending. What is not listed is as in the layer's parent.
    fn extents(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Vec<Extent>, Error>>;
    /// The whole content of at most 1 MiB. After any error but [`cairn_env::block::BlockError::Damaged`], the source is
    /// reopened.
    fn read(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Buf, Error>>;
}

/// What a new arriving layer becomes in its volume.
#[derive(Clone, Debug)]
pub enum Place {
    /// The content of a volume that is empty.
    Root,
    /// The content of the volume, over this snapshot of it.
    Over(LayerId),
    /// A further snapshot with this name, over this one. The volume stays as it is.
    Beside(LayerId, String),
}

impl Cluster {
    /// Makes a layer of `size` bytes that waits for a filler.
    ///
    /// # Errors
    /// [`Error::Mds`].
    pub async fn begin_arrival(&self, volume: VolumeId, place: Place, size: u64, plan: Plan) -> Result<LayerId, Error> {
        let (base, snapshot) = match place {
            Place::Root => (None, None),
            Place::Over(base) => (Some(base), None),
            Place::Beside(base, name) => (Some(base), Some(name)),
        };
        let marker = self.backend().random_marker();
        Ok(self.ask(ask::layers::arrivals::Begin { volume, base, size, marker, snapshot, plan }).await?.layer)
    }

    /// All arriving layers, oldest first.
    ///
    /// # Errors
    /// [`Error::Mds`].
    #[cairn_macros::boxed]
    pub async fn arrivals(&self) -> Result<Vec<ArrivalInfo>, Error> {
        let mut all = Vec::<ArrivalInfo>::new();
        loop {
            let after = all.last().map_or(LayerId(0), |last| last.layer);
            let page = self.ask(ask::layers::arrivals::List { after }).await?;
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }
}
