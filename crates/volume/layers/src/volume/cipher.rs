//! Encryption of a volume's blocks on their way to and from its layers. Design: `docs/design/security.md`.
//!
//! Layers hold ciphertext, so jobs and streams copy blocks without the key.

use super::{Shared, Volume};
use crate::{Cluster, Error};
use cairn_cipher::Xts;
use cairn_client::Workers;
use cairn_env::{Buf, BufMut};
use cairn_types::BLOCK_SIZE;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::ChainOf;
use std::rc::Rc;

const _: () = assert!(cairn_cipher::UNIT_SIZE == BLOCK_SIZE);

/// Blocks that one thread takes at a time.
const PIECE_BLOCKS: usize = 16;

impl Cluster {
    /// Opens a volume, or a snapshot, which is always read-only and needs no lease. A volume that another client holds
    /// is waited for as [`cairn_client::ClientCore::open`] does.
    ///
    /// # Errors
    /// [`Error::Open`] when the lease is not granted, [`Error::Mds`] when there is no such volume or snapshot, or when
    /// it is encrypted and this host does not have its key.
    pub async fn open(&self, of: ChainOf, read_only: bool) -> Result<Volume, Error> {
        self.unlock(self.open_for_io(of, read_only).await?).await
    }

    /// Gives an encrypted volume its cipher.
    pub(super) async fn unlock(&self, volume: Volume) -> Result<Volume, Error> {
        let Some(encryption) = volume.encryption() else { return Ok(volume) };
        match self.backend().cipher(encryption).await {
            Ok(cipher) => volume.with_cipher(Some(cipher)),
            Err(error) => {
                // Nothing was written through it.
                let _ = volume.close().await;
                Err(error)
            }
        }
    }

    /// As [`Cluster::open`], for copying: an encrypted volume is read and written as ciphertext, in whole blocks.
    ///
    /// # Errors
    /// As [`Cluster::open`], except that no key is needed.
    pub async fn open_stored(&self, of: ChainOf, read_only: bool) -> Result<Volume, Error> {
        let volume = self.open_for_io(of, read_only).await?;
        if volume.encryption().is_some() { volume.with_cipher(None) } else { Ok(volume) }
    }

    /// The encryption of a volume or snapshot.
    ///
    /// # Errors
    /// [`Error::Mds`].
    pub async fn encryption(&self, of: ChainOf) -> Result<Option<Encryption>, Error> {
        Ok(self.chain(of).await?.marker.and_then(|marker| Encryption::of_marker(&marker)))
    }
}

impl Volume {
    pub fn encryption(&self) -> Option<Encryption> {
        Encryption::of_marker(self.0.shared.view.borrow().marker.as_ref()?)
    }

    /// The opens of a volume in one client share their state, so all see either plaintext or ciphertext.
    fn with_cipher(self, cipher: Option<Rc<Xts>>) -> Result<Self, Error> {
        let decrypts = cipher.is_some();
        if self.0.shared.cipher.get_or_init(|| cipher).is_some() != decrypts {
            return Err(Error::Failed("the encrypted volume is being copied and used at once; try again".to_owned()));
        }
        Ok(self)
    }
}

impl Shared {
    /// Turns whole blocks, from block `first` on, into what is stored.
    pub(super) fn encrypt(&self, first: u64, data: Buf) -> Buf {
        let Some(Some(cipher)) = self.cipher.get() else { return data };
        transform(self.cluster.backend().workers(), cipher, Xts::encrypt, first, &data).freeze()
    }

    /// The inverse of [`Shared::encrypt`], for consecutive pieces of whole blocks.
    pub(super) fn decrypt(&self, mut first: u64, pieces: &mut [Buf]) {
        let Some(Some(cipher)) = self.cipher.get() else { return };
        for piece in pieces {
            *piece = transform(self.cluster.backend().workers(), cipher, Xts::decrypt, first, piece).freeze();
            first += (piece.len() / BLOCK_SIZE) as u64;
        }
    }
}

/// Either [`Xts::encrypt`] or [`Xts::decrypt`].
type Direction = fn(&Xts, u64, &[u8], &mut [u8]);

/// Applies the cipher to whole blocks, from block `first` on.
pub(crate) fn transform(workers: Workers, cipher: &Xts, direction: Direction, first: u64, input: &[u8]) -> BufMut {
    let mut output = BufMut::recycled(input.len());
    let pieces = input.chunks(PIECE_BLOCKS * BLOCK_SIZE).zip(output.chunks_mut(PIECE_BLOCKS * BLOCK_SIZE));
    workers.for_each(pieces.enumerate(), |(index, (input, output))| {
        direction(cipher, first + (index * PIECE_BLOCKS) as u64, input, output);
    });
    output
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    #[test]
    fn workers_give_the_ciphertext_of_one_thread_and_read_it_back() {
        let cipher = Xts::new(&std::array::from_fn(|index| index as u8));
        let mut plain = vec![0; 101 * BLOCK_SIZE];
        let mut stored = vec![0; 101 * BLOCK_SIZE];
        Rng::new(1).fill(&mut plain);
        plain[15 * BLOCK_SIZE..17 * BLOCK_SIZE].fill(0);
        cipher.encrypt(77, &plain, &mut stored);
        let directions: [(Direction, _, _); 2] = [(Xts::encrypt, &plain, &stored), (Xts::decrypt, &stored, &plain)];
        for (direction, input, expected) in directions {
            assert!(*transform(Workers::default(), &cipher, direction, 77, input) == **expected);
            // On a busy machine a caller may do all pieces of many jobs itself.
            let workers = Workers::new(3);
            while workers.pieces_done() < 4 {
                assert!(*transform(workers, &cipher, direction, 77, input) == **expected);
            }
        }
    }
}
