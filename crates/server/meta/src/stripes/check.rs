//! The tables of erasure coding checked against each other, for [`Meta::check`].

use super::health::occupied;
use super::{group_id, group_key};
use crate::layers;
use crate::nodes::fleet::Fleet;
use crate::redundancy::upkeep::Upkeep;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::versioned::{DataRole, Sealed, decode_row};
use crate::stripes;
use crate::tx::Tx;
use cairn_types::VolumeId;
use cairn_wire::mds::stripes::StripeCounts;

impl Meta {
    /// Describes two shards of one group that share a failure domain, if there are any. That can be only after the
    /// location of a server was changed. It reads all groups.
    pub fn shards_in_one_domain(&self) -> Option<String> {
        self.tx.kv().scan_table(keys::GROUP, usize::MAX).iter().find_map(|(key, _)| {
            let group = super::health::load_group(&self.tx, group_id(key))?;
            let pairs = group.members.iter().flat_map(|a| group.members.iter().map(move |b| (a, b)));
            pairs.filter(|(a, b)| a.position < b.position).find_map(|(a, b)| {
                let neighbors = super::health::neighbors(&self.tx, &self.fleet, &group.sealed, occupied(&a.chunk));
                let cs = occupied(&b.chunk).find(|cs| neighbors.contains(cs) && !self.fleet.servers[cs].dropped)?;
                Some(format!(
                    "shards {} and {} of {:?} share the domain of {cs}",
                    a.position,
                    b.position,
                    group_id(key)
                ))
            })
        })
    }
}

pub(crate) fn check_stripes(tx: &Tx, fleet: &Fleet, upkeep: &Upkeep) {
    let table = |table: u8| tx.kv().scan_table(table, usize::MAX);
    let mut counts = StripeCounts::default();
    let mut members = 0;
    let mut unhealthy = Vec::new();
    for (key, value) in table(keys::SEALED) {
        let data = VolumeId(keys::number(&key, 1));
        let sealed = decode_row::<Sealed>(&value);
        let info = sealed.info;
        let counted = super::pruning::counted(tx, data, &sealed);
        counts.data_size += counted.data_size();
        counts.raw_size += counted.raw_size();
        let is_retired = tx.kv().contains(&keys::one(keys::RETIRED, data.0));
        assert_eq!(layers::role(tx, data).is_none(), is_retired, "the groups of {data} are freed when it has no use");
        assert!(
            is_retired || (0..info.groups).all(|number| stripes::group(tx, (data, number)).is_some()),
            "I9: groups of {data}"
        );
    }
    let compressed = table(keys::SEALED).into_iter().map(|(key, _)| VolumeId(keys::number(&key, 1)));
    let compressed = super::compression::sum(compressed.map(|data| super::compression::of_layer(tx, data)));
    assert_eq!(super::compression::of_cluster(tx), compressed, "I8: sums of compressed layers");
    for (key, _) in table(keys::PRUNED) {
        assert!(stripes::sealed(tx, VolumeId(keys::number(&key, 1))).is_some(), "a pruned layer is not sealed");
    }
    let is_sweeping = !table(keys::SWEEP).is_empty();
    for id in table(keys::GROUP).iter().map(|(key, _)| group_id(key)) {
        let group = super::health::load_group(tx, id).expect("a group has its layer");
        group.record.tally(&mut counts, 1);
        members += group.members.len();
        unhealthy.extend(group.record.needs_attention().then(|| (group_key(keys::UNHEALTHY, id).to_vec(), vec![])));
        assert!(
            is_sweeping || super::health::health_of(tx, fleet, upkeep, &group) == group.record.health,
            "I8: health of group {id:?}"
        );
        for member in &group.members {
            assert_eq!(layers::role(tx, member.volume), Some(DataRole::Shard(id.0, id.1)), "role of {}", member.volume);
        }
    }
    let is_shard = |(_, value): &&(Vec<u8>, Vec<u8>)| matches!(decode_row(value), DataRole::Shard(..));
    assert_eq!(table(keys::DATA_ROLE).iter().filter(is_shard).count(), members, "shards outside any group");
    assert_eq!(table(keys::UNHEALTHY), unhealthy, "index of unhealthy groups");
    assert_eq!(stripes::stripe_counts(tx), counts, "I8: sums of sealed layers");
}
