//! A plain layer below an encrypted clone. It reads as if the clone had stored it, so that nothing above needs to know.

use crate::blocks::{self, Stored, marker_block};
use crate::volume::cipher::transform;
use crate::{Cluster, Error};
use cairn_cipher::Xts;
use cairn_env::Buf;
use cairn_types::BLOCK_SIZE;
use cairn_wire::mds::layers::PlainOrigin;
use std::cell::OnceCell;
use std::rc::Rc;

pub(super) struct Conversion {
    origin: PlainOrigin,
    /// The marker blocks of the layer and of the clone.
    markers: [Buf; 2],
    cipher: OnceCell<Rc<Xts>>,
}

impl Conversion {
    pub(super) fn new(origin: PlainOrigin) -> Self {
        let markers = [origin.marker, origin.encryption.marker()].each_ref().map(marker_block);
        Self { origin, markers, cipher: OnceCell::new() }
    }

    /// Encrypts the stored blocks from `first` on, and gives written zeros the marker of the clone.
    pub(super) async fn apply(&self, cluster: &Cluster, first: u64, stored: &Buf) -> Result<Buf, Error> {
        let cipher = match self.cipher.get() {
            Some(cipher) => cipher,
            None => {
                let opened = cluster.backend().cipher(self.origin.encryption).await?;
                self.cipher.get_or_init(|| opened)
            }
        };
        let [own, clones] = &self.markers;
        let mut converted = transform(cluster.backend().workers(), cipher, Xts::encrypt, first, stored);
        for (plain, block) in stored.chunks_exact(BLOCK_SIZE).zip(converted.chunks_exact_mut(BLOCK_SIZE)) {
            if blocks::classify(plain, Some(own)) == Stored::Zeroed {
                block.copy_from_slice(clones);
            }
        }
        Ok(converted.freeze())
    }
}
