//! Brings reads back to the fast replica of a hybrid chunk.

use super::Servers;
use crate::io::Io;

impl Servers {
    /// Opens the link to `other` if it is on a higher tier than the server that a read has `chosen`. Reads go only to
    /// servers with a link, and without writes nothing else would open it.
    pub(crate) fn preconnect_if_faster(&mut self, io: &mut Io<'_>, other: u32, chosen: u32) {
        if self.servers[other as usize].tier > self.servers[chosen as usize].tier {
            self.preconnect(io, other);
        }
    }
}
