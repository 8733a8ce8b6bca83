//! The rules of SPC-4, section 5.13, and of NVMe 1.4, section 8.8.

use super::Attention::*;
use super::Command::*;
use super::Kind::*;
use super::*;

const KINDS: [Kind; 6] = [
    WriteExclusive,
    ExclusiveAccess,
    WriteExclusiveRegistrantsOnly,
    ExclusiveAccessRegistrantsOnly,
    WriteExclusiveAllRegistrants,
    ExclusiveAccessAllRegistrants,
];
const STRANGER: u16 = 9;

fn nexus(port: u16) -> Nexus {
    Nexus { initiator: "host".into(), port }
}

/// Applies a command, and checks that a refusal changes nothing.
fn apply(state: &mut Reservations, port: u16, command: Command) -> Result<Vec<(u16, Attention)>, Refusal> {
    let before = state.clone();
    let outcome = state.apply(&nexus(port), command);
    assert!(outcome.is_ok() || *state == before, "{command:?}");
    outcome.map(|told| told.into_iter().map(|(nexus, attention)| (nexus.port, attention)).collect())
}

/// Initiators 1 and 2 have the key 10, and 3 has 30. Initiator 1 holds the reservation.
fn reserved(kind: Option<Kind>) -> Reservations {
    let mut state = Reservations::default();
    for (port, new_key) in [(1, 10), (2, 10), (3, 30)] {
        apply(&mut state, port, Register { key: Some(0), new_key }).unwrap();
    }
    if let Some(kind) = kind {
        apply(&mut state, 1, Reserve { key: 10, kind }).unwrap();
    }
    state
}

fn registered(state: &Reservations) -> Vec<u16> {
    state.registrations.iter().map(|it| it.nexus.port).collect()
}

#[test]
fn each_type_admits_the_initiators_that_the_standard_lists() {
    // The holder, another registrant and a stranger.
    let table = ["rw r- r-", "rw -- --", "rw rw r-", "rw rw --", "rw rw r-", "rw rw --"];
    for (kind, expected) in KINDS.into_iter().zip(table) {
        let state = reserved(Some(kind));
        let flag = |port, is_write, letter| if state.allows(&nexus(port), is_write) { letter } else { '-' };
        let found = [1, 2, STRANGER].map(|port| String::from_iter([flag(port, false, 'r'), flag(port, true, 'w')]));
        assert_eq!(found.join(" "), expected, "{kind:?}");
    }
}

#[test]
fn a_command_needs_the_key_of_its_sender() {
    let mut state = reserved(Some(WriteExclusive));
    let kind = WriteExclusive;
    for (port, key) in [(1, 30), (1, 0), (STRANGER, 10)] {
        for command in [
            Register { key: Some(key), new_key: 5 },
            Replace { key: Some(key), new_key: None },
            Reserve { key, kind },
            Release { key, kind },
            Clear { key },
            Preempt { key, victim: 30, kind },
        ] {
            assert_eq!(apply(&mut state, port, command), Err(Refusal::Conflict), "{port} {command:?}");
        }
    }
    apply(&mut state, 1, Register { key: None, new_key: 11 }).unwrap();
    assert!(state.is_held_by(&nexus(1)) && state.key_of(&nexus(1)) == Some(11));
}

#[test]
fn only_the_holder_reserves_again_or_releases_and_the_generation_stays() {
    for kind in KINDS {
        let mut state = reserved(Some(kind));
        let other = if kind == KINDS[0] { KINDS[1] } else { KINDS[0] };
        assert_eq!(apply(&mut state, 1, Reserve { key: 10, kind }), Ok(vec![]));
        assert_eq!(apply(&mut state, 1, Reserve { key: 10, kind: other }), Err(Refusal::Conflict));
        assert_eq!(apply(&mut state, 3, Reserve { key: 30, kind }).is_ok(), kind.is_all_registrants());
        assert_eq!(apply(&mut state, 1, Release { key: 10, kind: other }), Err(Refusal::InvalidRelease));
        let mut by_other = state.clone();
        apply(&mut by_other, 3, Release { key: 30, kind }).unwrap();
        assert_eq!(by_other.reservation.is_none(), kind.is_all_registrants());
        let told =
            if kind.admits_registrants() { vec![(2, ReservationReleased), (3, ReservationReleased)] } else { vec![] };
        assert_eq!(apply(&mut state, 1, Release { key: 10, kind }), Ok(told));
        assert_eq!(state, reserved(None));
    }
}

#[test]
fn a_reservation_ends_when_its_last_holder_unregisters() {
    let leave = Register { key: None, new_key: 0 };
    let mut state = reserved(Some(WriteExclusiveRegistrantsOnly));
    assert_eq!(apply(&mut state, 2, leave), Ok(vec![]));
    assert_eq!(apply(&mut state, 1, leave), Ok(vec![(3, ReservationReleased)]));
    assert_eq!(state.reservation, None);
    let mut state = reserved(Some(ExclusiveAccessAllRegistrants));
    for port in [1, 2, 3] {
        assert!(state.is_held_by(&nexus(3)));
        assert_eq!(apply(&mut state, port, leave), Ok(vec![]));
        assert!(!state.is_held_by(&nexus(1)));
    }
    assert_eq!((state.reservation, state.generation), (None, 6));
}

#[test]
fn preempting_the_holder_removes_all_its_paths_and_takes_the_reservation() {
    let mut state = reserved(Some(WriteExclusiveRegistrantsOnly));
    apply(&mut state, 4, Add { new_key: 40 }).unwrap();
    let told = apply(&mut state, 3, Preempt { key: 30, victim: 10, kind: ExclusiveAccess });
    assert_eq!(told, Ok(vec![(1, RegistrationPreempted), (2, RegistrationPreempted), (4, ReservationReleased)]));
    assert_eq!(state.reservation, Some(Reservation { kind: ExclusiveAccess, holder: nexus(3) }));
    assert_eq!((registered(&state), state.generation), (vec![3, 4], 5));

    // The holder changes the type by preempting itself, and stays registered.
    let mut state = reserved(Some(WriteExclusive));
    apply(&mut state, 1, Preempt { key: 10, victim: 10, kind: ExclusiveAccess }).unwrap();
    assert!(state.is_held_by(&nexus(1)) && registered(&state) == [1, 3] && !state.allows(&nexus(3), false));
}

#[test]
fn preempting_another_key_removes_only_registrations() {
    for kind in [None, Some(WriteExclusive), Some(WriteExclusiveAllRegistrants)] {
        let mut state = reserved(kind);
        let preempt = |victim| Preempt { key: 10, victim, kind: ExclusiveAccess };
        assert_eq!(apply(&mut state, 2, preempt(77)), Err(Refusal::Conflict));
        assert_eq!(apply(&mut state, 2, preempt(30)), Ok(vec![(3, RegistrationPreempted)]));
        assert_eq!(state.reservation, reserved(kind).reservation);
    }
}

#[test]
fn the_key_zero_preempts_only_a_reservation_of_all_registrants() {
    let preempt = Preempt { key: 30, victim: 0, kind: WriteExclusive };
    assert_eq!(apply(&mut reserved(Some(ExclusiveAccess)), 3, preempt), Err(Refusal::InvalidKey));
    let mut state = reserved(Some(ExclusiveAccessAllRegistrants));
    assert_eq!(apply(&mut state, 3, preempt), Ok(vec![(1, RegistrationPreempted), (2, RegistrationPreempted)]));
    assert!(state.is_held_by(&nexus(3)) && registered(&state) == [3]);
}

#[test]
fn clear_removes_everything_and_a_reset_nothing() {
    let mut state = reserved(Some(ExclusiveAccess));
    let told = state.apply(&nexus(STRANGER), Reset).unwrap();
    assert_eq!((reset_port(&told[0].0), reset_port(&nexus(1))), (Some(STRANGER), None));
    assert_eq!(state, reserved(Some(ExclusiveAccess)));
    assert_eq!(apply(&mut state, 3, Clear { key: 30 }), Ok(vec![(1, ReservationPreempted), (2, ReservationPreempted)]));
    assert_eq!(state, Reservations { generation: 4, ..Reservations::default() });
}

#[test]
fn nvme_registers_once_and_may_use_the_key_zero() {
    let mut state = Reservations::default();
    assert_eq!(apply(&mut state, 1, Replace { key: None, new_key: Some(1) }), Err(Refusal::Conflict));
    apply(&mut state, 1, Add { new_key: 0 }).unwrap();
    apply(&mut state, 1, Add { new_key: 0 }).unwrap();
    assert_eq!(apply(&mut state, 1, Add { new_key: 1 }), Err(Refusal::Conflict));
    apply(&mut state, 1, Reserve { key: 0, kind: WriteExclusive }).unwrap();
    apply(&mut state, 1, Replace { key: Some(0), new_key: None }).unwrap();
    assert!(state.registrations.is_empty() && state.reservation.is_none());
    (0..REGISTRATIONS_MAX as u16).for_each(|port| drop(apply(&mut state, port, Add { new_key: 1 }).unwrap()));
    assert_eq!(apply(&mut state, 999, Add { new_key: 1 }), Err(Refusal::TooMany));
}

#[test]
fn legacy_and_persistent_reservations_exclude_each_other() {
    let mut state = Reservations::default();
    apply(&mut state, 1, LegacyReserve).unwrap();
    assert_eq!(apply(&mut state, 2, LegacyReserve), Err(Refusal::Conflict));
    assert_eq!(apply(&mut state, 1, Add { new_key: 1 }), Err(Refusal::Conflict));
    apply(&mut state, 2, LegacyRelease).unwrap();
    assert!(state.allows(&nexus(1), true) && !state.allows(&nexus(2), false));
    for (port, command) in [(1, LegacyRelease), (2, Reset)] {
        let mut state = state.clone();
        apply(&mut state, port, command).unwrap();
        assert_eq!(state, Reservations::default());
    }
    assert_eq!(apply(&mut reserved(None), 1, LegacyReserve), Err(Refusal::Conflict));
    let mut state = reserved(Some(WriteExclusiveRegistrantsOnly));
    assert_eq!(apply(&mut state, STRANGER, LegacyReserve), Err(Refusal::Conflict));
    apply(&mut state, 3, LegacyReserve).unwrap();
    assert_eq!(state.legacy_holder, None);
}
