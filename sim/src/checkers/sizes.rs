//! Sizes of volumes: what a client takes for the size of a volume that it has open is one that the volume had, or may
//! have had, since the client asked for its lease. Of the last change it need not have heard yet.

use super::shadow::{Broken, Invariant};
use std::collections::BTreeMap;

/// The sizes of each volume, with the time until which it may have had them.
#[derive(Default)]
pub struct Sizes(BTreeMap<u64, Vec<(u64, u64)>>);

impl Sizes {
    /// Somebody asks for another size: from now on the volume may have it.
    pub fn may_become(&mut self, volume: u64, size: u64) {
        self.0.entry(volume).or_default().push((size, u64::MAX));
    }

    /// This is its size, and nobody is changing it.
    pub fn is(&mut self, now: u64, volume: u64, size: u64) {
        let sizes = self.0.entry(volume).or_default();
        for other in sizes.iter_mut().filter(|other| other.1 == u64::MAX && other.0 != size) {
            other.1 = now;
        }
        if !sizes.contains(&(size, u64::MAX)) {
            sizes.push((size, u64::MAX));
        }
    }

    /// A client that asked for its lease at `since` takes this for the size.
    ///
    /// # Errors
    /// When the volume did not have it since.
    pub fn known(&self, since: u64, volume: u64, client: usize, size: u64) -> Result<(), Broken> {
        let sizes: &[(u64, u64)] = self.0.get(&volume).map_or(&[], Vec::as_slice);
        if sizes.iter().any(|(had, until)| *had == size && *until >= since) {
            return Ok(());
        }
        let detail = format!(
            "client {client} asked for volume {volume} at {since} and takes it for {size} bytes; (size, until): {sizes:?}"
        );
        Err(Broken { invariant: Invariant::Volumes, detail })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_may_have_missed_the_last_change_and_no_more() {
        let mut sizes = Sizes::default();
        sizes.is(1, 7, 100);
        sizes.may_become(7, 50);
        let known = |sizes: &Sizes, since, size| sizes.known(since, 7, 0, size).is_ok();
        assert!(known(&sizes, 9, 100) && known(&sizes, 9, 50), "nobody knows yet which it is");
        sizes.is(10, 7, 50);
        assert!(known(&sizes, 9, 100), "it had the volume before the change");
        assert!(!known(&sizes, 11, 100), "that was over when it asked");
        assert!(known(&sizes, 11, 50));
        sizes.may_become(7, 80);
        sizes.is(20, 7, 50);
        assert!(!known(&sizes, 21, 80), "nothing came of it");
        assert!(sizes.known(0, 8, 0, 50).is_err(), "another volume");
    }
}
