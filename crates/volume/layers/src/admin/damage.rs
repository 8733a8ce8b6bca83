//! Gives a layer whose header chunk is lost a new one.

use crate::open_layer::OpenLayer;
use crate::{Cluster, Error};
use cairn_env::block::BlockOp;
use cairn_macros::boxed;
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::damage::Loss;
use cairn_wire::mds::layers::{ChainOf, LAYER_HEADER_OFFSET};
use cairn_wire::mds::{LeaseMode, MdsError};

impl Cluster {
    /// Empties what is lost behind the data of a layer, and writes its header again unless it is sealed. Whiteouts
    /// that were there are gone, so what they hid shows again.
    #[boxed]
    pub async fn reset_header(&self, loss: &Loss) -> Result<(), Error> {
        let of = loss.layer.filter(|_| loss.is_frozen).map_or(ChainOf::Volume(loss.owner), ChainOf::Layer);
        let chain = self.chain(of).await?;
        let info = chain.layers.iter().find(|info| info.data == loss.place.0);
        if info.is_none_or(|info| info.held) {
            return Err(MdsError::Refused("it is in use; stop what has it open".to_owned()).into());
        }
        let layer = OpenLayer::open(self, loss.place.0, LeaseMode::Exclusive).await?;
        layer.join_chain(None);
        for &(offset, len) in loss.ranges.iter().filter(|range| range.0 >= LAYER_HEADER_OFFSET) {
            layer.run(BlockOp::WriteZeroes { offset, len, fua: true }).await?;
        }
        if let Some((info, marker)) = info.zip(chain.marker).filter(|_| !loss.is_sealed) {
            layer.write_header(LayerHeader::of(info, marker)).await?;
        }
        layer.run(BlockOp::Flush).await?;
        layer.release().await;
        Ok(())
    }
}
