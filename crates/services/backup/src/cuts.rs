//! Divides volumes into the groups that are cut at one instant each.

use cairn_wire::mds::layers::CUT_MEMBERS_MAX;
use std::collections::BTreeMap;

/// Takes each volume with its machine. The disks of a machine stay together, unless they are too many for one cut.
pub(crate) fn divide<T: Clone>(volumes: impl IntoIterator<Item = (T, Option<String>)>) -> Vec<Vec<T>> {
    let mut machines = BTreeMap::<_, Vec<T>>::new();
    let mut cuts = Vec::<Vec<T>>::new();
    for (index, (volume, machine)) in volumes.into_iter().enumerate() {
        machines.entry(machine.ok_or(index)).or_default().push(volume);
    }
    for disks in machines.values().flat_map(|disks| disks.chunks(CUT_MEMBERS_MAX)) {
        match cuts.last_mut().filter(|last| last.len() + disks.len() <= CUT_MEMBERS_MAX) {
            Some(last) => last.extend_from_slice(disks),
            None => cuts.push(disks.to_vec()),
        }
    }
    cuts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_volumes_is_cut_and_no_machine_is_split_that_fits() {
        let machine = |volume: usize| (volume < 150).then(|| (volume % 50).to_string());
        let cuts = divide((0..200).map(|volume| (volume, machine(volume))));
        assert_eq!(Vec::from_iter(cuts.iter().map(Vec::len)), [63, 63, 64, 10]);
        let cut_of = |volume: usize| cuts.iter().position(|cut| cut.contains(&volume)).unwrap();
        assert!((50..150).all(|volume| cut_of(volume) == cut_of(volume % 50)));
        let large = divide((0..65).map(|volume| (volume, Some("one".to_owned()))));
        assert_eq!(Vec::from_iter(large.iter().map(Vec::len)), [64, 1]);
    }
}
