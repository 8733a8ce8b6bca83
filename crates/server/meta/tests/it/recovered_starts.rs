//! After a recovery, a store serves either the old metadata servers or the new ones, and never both.

use crate::recover::{listing, options};
use crate::support::{World, addr};
use cairn_meta::recover::{FoundStart, Listing, recover};
use cairn_types::{ClientId, CsId};
use cairn_wire::mds::{CsProfile, Lineage, Location, MdsReply, MdsRequest};

const CS: CsId = CsId(1025);

/// Metadata that know the third start of the store as its last.
fn group() -> World {
    let found = Listing { start: Some(FoundStart { generation: 3, nonce: 3 }), ..listing(CS) };
    World::resume(recover(&options(), &[found], None).unwrap().0, options().wall_ns)
}

/// Registers a start, whose number is also its nonce. Returns the reason for a rejection.
fn start(world: &mut World, number: u64) -> Option<String> {
    let Listing { store, host, capacity, repository, .. } = listing(CS);
    let location = Location { host, ..Location::default() };
    let server = CsProfile { cs: Some(CS), store, addr: addr(1025), location, tier: 0, capacity, repository };
    let lineage =
        Lineage { generation: number, previous: number - 1, nonce: number, boot: 2 * number + 1, recovered: 9 };
    match world.call(ClientId(0), MdsRequest::CsJoin { server, lineage }).unwrap() {
        MdsReply::CsTurnedAway { reason } => Some(reason),
        _ => None,
    }
}

#[test]
fn a_store_that_another_group_has_admitted_since_its_scan_is_rejected() {
    let [mut first, mut second] = [group(), group()];
    assert_eq!(start(&mut first, 4), None);
    let reason = start(&mut second, 5).expect("its replicas may differ from its listing");
    assert!(reason.contains("scan and recover again"), "{reason}");
    assert_eq!(start(&mut first, 5), None);
}
