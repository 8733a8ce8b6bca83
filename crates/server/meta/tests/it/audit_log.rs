//! Audit events have bounds of their own.

use crate::jobs::Operator;
use crate::support::{SECOND, World};
use cairn_types::Level;
use cairn_wire::mds::services::{NewEvent, ServiceRequest, Transaction};
use cairn_wire::mds::*;

const CHANGE: &str = "API-1001";
const DENIED: &str = "API-1004";
const ROUTINE: &str = "MDS-6002";

fn start(world: &mut World, level: Level) -> Operator<'_> {
    let mut operator = Operator::at(level, world);
    set(&mut operator, "mds.events.kept", 100);
    operator
}

fn set(operator: &mut Operator<'_>, key: &str, value: u64) {
    operator.call(MdsRequest::ConfigSet { pairs: vec![(key.to_owned(), value.to_string())] });
}

fn add(operator: &mut Operator<'_>, code: &str, count: usize) {
    for _ in 0..count {
        let events = vec![NewEvent { severity: Severity::Info, code: code.to_owned(), text: String::new() }];
        operator.call(MdsRequest::Service(ServiceRequest::Commit(Transaction { events, ..Transaction::default() })));
    }
    operator.world.tick(SECOND);
}

fn count(operator: &mut Operator<'_>, code: &str) -> usize {
    let MdsReply::Events(events) = operator.call(MdsRequest::Events { after: 0, limit: 4096 }) else { panic!() };
    events.iter().filter(|event| event.code == code).count()
}

#[test]
fn audit_events_outlast_routine_ones_and_a_wrong_clock_and_expire_with_the_running_time() {
    let mut world = World::new();
    let mut operator = start(&mut world, Level(5));
    add(&mut operator, CHANGE, 1);
    operator.raise(Level(6));
    set(&mut operator, "mds.audit.retention", 3600);
    add(&mut operator, CHANGE, 1);
    add(&mut operator, ROUTINE, 500);
    operator.world.tick(365 * 86_400 * SECOND);
    assert!(count(&mut operator, ROUTINE) <= 100);
    for (seconds, kept) in [(3500, 2), (100, 0)] {
        for _ in 0..seconds / 10 {
            operator.world.tick(10 * SECOND);
        }
        assert_eq!(count(&mut operator, CHANGE), kept);
    }
}

#[test]
fn failed_logins_push_out_no_change_and_a_full_audit_log_says_so() {
    let mut world = World::new();
    let mut operator = start(&mut world, Level(6));
    set(&mut operator, "mds.audit.kept", 1000);
    add(&mut operator, CHANGE, 1000);
    assert_eq!(count(&mut operator, "MDS-1080"), 0);
    add(&mut operator, DENIED, 500);
    assert_eq!([CHANGE, DENIED, "MDS-1080"].map(|code| count(&mut operator, code)), [1000, 100, 1]);
    add(&mut operator, CHANGE, 10);
    assert_eq!([CHANGE, "MDS-1080"].map(|code| count(&mut operator, code)), [1000, 1]);
}
