//! What `metadata recover` does to the records of replications and mirrors. The data of their volumes is newer than a
//! backup, and their roles may have changed since. So each volume is marked and locked, and the bridge asks the peers.

use crate::mirror::records::{PAIRS, Pair};
use crate::replication::{OUTGOING, Outgoing};
use crate::tracked::{self, RECOVERED, Role, Tracked};
use cairn_admin::locks::Mark;
use cairn_service::Record;
use cairn_types::VolumeId;
use cairn_wire::envelope::{self, EnvelopeError};
use cairn_wire::mds::volume_keys::lock_key;
use std::collections::BTreeMap;

/// Keys of the services' table with their values.
pub type Table = BTreeMap<String, Vec<u8>>;

/// The changes to a recovered table.
#[derive(Debug, Default)]
pub struct Marks {
    /// The keys to write.
    pub written: Table,
    /// The keys whose values are no records of this release or an earlier one.
    pub unreadable: Vec<(String, EnvelopeError)>,
}

impl Marks {
    /// `table` has the keys below [`crate::PREFIX`]. `may_lack_data` tells the volumes that may not be whole.
    pub fn of(table: &Table, may_lack_data: impl Fn(VolumeId) -> bool) -> Self {
        let mut marks = Self::default();
        for old in marks.read::<Pair>(table, PAIRS) {
            let side = old.side.recovered();
            let may_lack_data = old.may_lack_data || may_lack_data(old.volume());
            let new = Pair { side, may_lack_data, released: None, has_common_point: false, ..old };
            marks.put(new.keys().pair, &Pair { is_switching: false, is_urgent: false, ..new });
        }
        let known = marks.read::<Tracked>(table, tracked::PREFIX);
        let is_filled =
            |it: &&Tracked| matches!(it.role, Role::Replica { .. } | Role::Remote { is_arriving: true, .. });
        for copy in known.iter().filter(is_filled) {
            marks.lock(copy.clone());
        }
        for out in marks.read::<Outgoing>(table, OUTGOING) {
            // A volume has no record before its first failover.
            let primary = match known.iter().find(|it| it.volume == out.volume) {
                Some(it) if matches!(it.role, Role::Primary | Role::Switching { .. }) => it.clone(),
                None if !table.contains_key(&tracked::key(out.id())) => {
                    Tracked::new(out.id(), out.global_id.clone(), out.name.clone())
                }
                _ => continue,
            };
            marks.lock(primary);
            marks.put(out.key(), &Outgoing { error: Some(RECOVERED.to_owned()), ..out });
        }
        marks
    }

    fn read<T: Record>(&mut self, table: &Table, prefix: &str) -> Vec<T> {
        let mut records = Vec::new();
        for (key, value) in table.iter().filter(|(key, _)| key.starts_with(prefix)) {
            match envelope::decode(value, T::VERSION) {
                Ok(record) => records.push(record),
                Err(error) => self.unreadable.push((key.clone(), error)),
            }
        }
        records
    }

    fn put<T: Record>(&mut self, key: String, record: &T) {
        self.written.insert(key, envelope::encode(T::VERSION, record));
    }

    /// A handover of the backup may have ended long ago, and must not unlock the peer now.
    fn lock(&mut self, old: Tracked) {
        self.put(lock_key(old.id()), &Mark {});
        self.put(tracked::key(old.id()), &Tracked { is_recovered: true, handover: None, successor: None, ..old });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::{Origin, Schedule};

    fn volume(id: u64) -> Tracked {
        Tracked::new(VolumeId(id), format!("a.{id}"), "vm".to_owned())
    }

    fn written<T: Record>(marks: &Marks, key: &str) -> T {
        envelope::decode(&marks.written[key], T::VERSION).unwrap()
    }

    #[test]
    fn a_recovered_side_has_no_round_and_may_not_serve() {
        for is_home in [false, true] {
            let mut pair = Pair::new(&volume(5), "id".to_owned(), "peer".to_owned(), is_home, None);
            let mut backup = Marks::default();
            pair.side.round = Some(3);
            pair.is_switching = true;
            backup.put(pair.keys().pair, &pair);
            let new: Pair = written(&Marks::of(&backup.written, |_| false), &pair.keys().pair);
            assert_eq!((new.side.is_primary(), new.side.may_serve(), new.may_rejoin()), (is_home, false, is_home));
            assert_eq!((new.side.round, new.is_switching, new.is_half_copied()), (None, false, !is_home));
        }
    }

    #[test]
    fn a_primary_that_may_lack_data_does_not_rejoin_after_a_second_recovery_either() {
        let pair = Pair::new(&volume(5), "id".to_owned(), "peer".to_owned(), true, None);
        let mut backup = Marks::default();
        backup.put(pair.keys().pair, &pair);
        let first = Marks::of(&backup.written, |volume| volume == pair.volume());
        for marks in [&first, &Marks::of(&first.written, |_| false)] {
            assert!(!written::<Pair>(marks, &pair.keys().pair).may_rejoin());
        }
    }

    #[test]
    fn a_replicated_primary_is_locked_with_or_without_a_record_and_no_other_is() {
        let mut backup = Marks::default();
        let replica = Tracked { role: Role::Replica { peer: "f0".to_owned() }, ..volume(3) };
        for tracked in [Tracked { generation: Some(7), ..volume(2) }, replica, volume(4)] {
            backup.put(tracked::key(tracked.id()), &tracked);
        }
        for out in [1, 2, 3].map(|id| Outgoing::new(&volume(id), "f0", Schedule::default(), Origin::Volume)) {
            backup.put(out.key(), &out);
        }
        let marks = Marks::of(&backup.written, |_| false);
        let is_locked = |id| marks.written.contains_key(&lock_key(VolumeId(id)));
        assert_eq!([1, 2, 3, 4].map(is_locked), [true, true, true, false]);
        let new = [1, 2, 3].map(|id| written::<Tracked>(&marks, &tracked::key(VolumeId(id))));
        assert_eq!(new.each_ref().map(Tracked::is_unconfirmed_primary), [true, true, false]);
        assert!(new[2].is_recovered && new[1].generation == Some(7) && marks.unreadable.is_empty());
    }
}
