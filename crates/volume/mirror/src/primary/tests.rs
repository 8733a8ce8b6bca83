//! Events in, effects out. The simulator runs whole pairs.

mod link;

use super::*;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockReply};

const NOW: Instant = Instant(1);
const REGION: u64 = 8192;

/// The first words of the pending effects, such as `Local` and `Save`.
fn effects(mirror: &mut Mirror) -> Vec<String> {
    let name = |effect: Effect| format!("{effect:?}").split('(').next().unwrap().to_owned();
    std::iter::from_fn(|| mirror.next_effect()).map(name).collect()
}

fn in_sync(witness: Option<&str>) -> Mirror {
    let mut mirror = Mirror::new(NOW, 4 * REGION, REGION, Log::default());
    mirror.linked(NOW, &DirtyMap::default(), witness.map(str::to_owned));
    while let Some(effect) = mirror.next_effect() {
        match effect {
            Effect::Local(id, _) => mirror.local_done(NOW, id, Ok(BlockReply::Done)),
            Effect::Remote(id, _) => mirror.remote_done(NOW, id, Ok(BlockReply::Done)),
            Effect::Save(_) => mirror.saved(NOW),
            Effect::Heartbeat(sent) => mirror.heartbeat_answered(NOW, sent),
            Effect::Announce(round, _) => mirror.announced(round),
            other => panic!("{other:?}"),
        }
    }
    assert!(mirror.is_settled());
    mirror
}

fn write(offset: u64) -> BlockOp {
    BlockOp::Write { offset, data: Buf::zeroed(4096), fua: false }
}

#[test]
fn only_the_first_write_to_a_region_waits_for_the_log_and_both_sides_run_at_once() {
    let mut mirror = in_sync(Some("w"));
    mirror.submit(NOW, write(0));
    assert_eq!(effects(&mut mirror), ["Save"]);
    mirror.saved(NOW);
    assert_eq!(effects(&mut mirror), ["Remote", "Local"]);
    mirror.submit(NOW, write(4096));
    assert_eq!(effects(&mut mirror), ["Remote", "Local"]);
    mirror.submit(NOW, BlockOp::Read { offset: REGION, len: 1 });
    assert_eq!(effects(&mut mirror), ["Local"]);
}

#[test]
fn a_write_that_the_secondary_missed_waits_for_the_witness_only_if_there_is_one() {
    for witness in [Some("w"), None] {
        let mut mirror = in_sync(witness);
        let id = mirror.submit(NOW, write(0));
        mirror.saved(NOW);
        mirror.local_done(NOW, id, Ok(BlockReply::Done));
        mirror.unlink(NOW, "cut");
        assert_eq!(effects(&mut mirror).contains(&"Done".to_owned()), witness.is_none());
        assert_eq!(mirror.wanted_revocation(), None);
        mirror.saved(NOW);
        assert_eq!(mirror.wanted_revocation(), witness.map(|name| (1, name)));
        mirror.revoked(NOW, 1);
        assert_eq!(effects(&mut mirror).contains(&"Done".to_owned()), witness.is_some());
        assert_eq!(mirror.pending_size(), REGION);
    }
}

#[test]
fn a_compare_and_write_reaches_the_secondary_only_after_it_has_matched() {
    for (result, expected) in [(Ok(BlockReply::Done), "Remote"), (Err(BlockError::Miscompare { offset: 0 }), "Done")] {
        let mut mirror = in_sync(Some("w"));
        let data = Buf::zeroed(512);
        let id = mirror.submit(NOW, BlockOp::CompareAndWrite { offset: 0, compare: data.clone(), data, fua: false });
        mirror.saved(NOW);
        assert_eq!(effects(&mut mirror), ["Save", "Local"]);
        mirror.local_done(NOW, id, result);
        assert_eq!(effects(&mut mirror), [expected]);
    }
}

#[test]
fn only_a_wait_for_the_own_cluster_counts_as_stuck() {
    let mut mirror = in_sync(Some("w"));
    let later = NOW + Duration::from_secs(5);
    let id = mirror.submit(NOW, write(0));
    mirror.saved(NOW);
    assert!(!mirror.is_stuck(NOW) && mirror.is_stuck(later));
    mirror.local_done(NOW, id, Ok(BlockReply::Done));
    assert!(!mirror.is_stuck(later));
}
