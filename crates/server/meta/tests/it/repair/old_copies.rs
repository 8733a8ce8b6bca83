//! An old replica whose resync fails.

use super::Cluster;
use crate::locality::raise;
use crate::support::SECOND;
use cairn_types::{CsId, Level};
use cairn_wire::mds::{CsOrder, CsState, MdsReply, MdsRequest, OrderDone, OrderKind, VolumeOptions};

const CAPACITY: u64 = 1 << 40;

/// A chunk of which one server has missed a write. That server is down.
fn with_old_copy(hosts: u8, level: Level) -> (Cluster, CsId) {
    let mut cluster = raise(Cluster::new(hosts, 1, VolumeOptions::default()), level);
    cluster.write(0);
    cluster.heal();
    let server = cluster.current(0)[0];
    cluster.silence(server, CsState::Inactive);
    cluster.write(0);
    (cluster, server)
}

/// Lets `server` answer its next rebuild with an error, and returns its orders in the following minute.
fn fail_resync(cluster: &mut Cluster, server: CsId, used: u64) -> Vec<CsOrder> {
    let mut rebuild = None;
    for _ in 0..30 {
        cluster.world.tick(SECOND);
        let orders = cluster.world.heartbeat(server, CAPACITY, 1 << 30, Vec::new());
        rebuild = orders.into_iter().find(|order| matches!(order, CsOrder::Rebuild { .. }));
        if rebuild.is_some() {
            break;
        }
    }
    let Some(CsOrder::Rebuild { entry, .. }) = rebuild else { panic!("no resync is ordered") };
    let failure = OrderDone::new(entry.chunk, entry.version, OrderKind::Rebuild, Some("timed out".to_owned()));
    let mut orders = cluster.world.heartbeat(server, CAPACITY, used, vec![failure]);
    for _ in 0..60 {
        cluster.run(1);
        orders.extend(cluster.world.heartbeat(server, CAPACITY, used, Vec::new()));
        if is_deleted(&orders) {
            break;
        }
    }
    cluster.world.meta.check();
    orders
}

fn is_deleted(orders: &[CsOrder]) -> bool {
    orders.iter().any(|order| matches!(order, CsOrder::Delete { .. }))
}

#[test]
fn without_a_spare_it_is_kept_and_tried_again() {
    let (mut cluster, server) = with_old_copy(3, Level::CURRENT);
    let orders = fail_resync(&mut cluster, server, 1 << 30);
    assert!(!is_deleted(&orders), "{orders:?}");
    assert!(orders.iter().any(|order| matches!(order, CsOrder::Rebuild { .. })), "{orders:?}");
    cluster.heal();
    assert!(cluster.current(0).contains(&server));
}

#[test]
fn with_a_spare_it_is_deleted_after_its_successor_is_current() {
    let (mut cluster, server) = with_old_copy(4, Level::CURRENT);
    assert!(is_deleted(&fail_resync(&mut cluster, server, 1 << 30)));
    let current = cluster.current(0);
    assert!(current.len() == 3 && !current.contains(&server), "{current:?}");
}

#[test]
fn a_full_server_deletes_it_with_an_event() {
    let (mut cluster, server) = with_old_copy(3, Level::CURRENT);
    assert!(is_deleted(&fail_resync(&mut cluster, server, CAPACITY)));
    let Ok(MdsReply::Events(events)) = cluster.world.meta.query(&MdsRequest::Events { after: 0, limit: 1000 }) else {
        panic!("no events")
    };
    assert!(events.iter().any(|event| event.text.contains("so it deletes it")), "{events:?}");
}

/// A member of the group may still run the previous release.
#[test]
fn at_level_5_the_state_changes_as_in_release_0_4() {
    let (mut cluster, server) = with_old_copy(3, Level(5));
    assert!(is_deleted(&fail_resync(&mut cluster, server, 1 << 30)));
}
