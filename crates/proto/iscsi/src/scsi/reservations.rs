//! The encoding of PERSISTENT RESERVE IN and OUT (SPC-4, sections 6.15 and 6.16), RESERVE and RELEASE (SPC-2).

use super::operations::{
    CLEAR, READ_KEYS, READ_RESERVATION, REGISTER, REGISTER_AND_IGNORE_EXISTING_KEY, RELEASE, REPORT_CAPABILITIES,
    RESERVE, SERVICE_ACTION_MASK,
};
use super::{Action, Command, Outcome, Plan, Sense, big_endian, padded_name, with_length};

// The 3RDPTY, LONGID and EXTENT bits of RESERVE and RELEASE.
const THIRD_PARTY_OR_EXTENT: u8 = 0x13;

const PARAMETERS_SIZE: u32 = 24;
/// The flags SPEC_I_PT and ALL_TG_PT, which are not supported.
const SPECIFY_PORTS: u8 = 0x08;
const ALL_TARGET_PORTS: u8 = 0x04;
/// RESERVE(6) is handled compatibly; the state persists, always; all six types; reading commands pass write exclusion.
const CAPABILITIES: [u8; 8] = [0, 8, 0x11, 0xb1, 0xea, 0x01, 0, 0];

/// The type of a persistent reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationType {
    WriteExclusive = 1,
    ExclusiveAccess = 3,
    WriteExclusiveRegistrantsOnly = 5,
    ExclusiveAccessRegistrantsOnly = 6,
    WriteExclusiveAllRegistrants = 7,
    ExclusiveAccessAllRegistrants = 8,
}

/// A command that changes reservations. `key` is the key under which the sender claims to be registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReserveOut {
    /// Without `key`, REGISTER AND IGNORE EXISTING KEY.
    Register {
        key: Option<u64>,
        new_key: u64,
    },
    Reserve {
        key: u64,
        kind: ReservationType,
    },
    Release {
        key: u64,
        kind: ReservationType,
    },
    Clear {
        key: u64,
    },
    /// Also PREEMPT AND ABORT: a preempted initiator's waiting commands end with a unit attention in either case.
    Preempt {
        key: u64,
        victim: u64,
        kind: ReservationType,
    },
    LegacyReserve,
    LegacyRelease,
}

/// A registered I_T nexus.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registrant {
    pub key: u64,
    /// The name of the initiator port.
    pub initiator: String,
    /// The relative target port.
    pub port: u16,
    /// It holds the reservation.
    pub is_holder: bool,
}

/// What PERSISTENT RESERVE IN reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservationState {
    /// The PRGENERATION field of SPC-4.
    pub generation: u32,
    pub registrants: Vec<Registrant>,
    /// The type of the reservation, if there is one.
    pub kind: Option<ReservationType>,
}

/// A PERSISTENT RESERVE IN command.
#[derive(Clone, Copy, Debug)]
pub struct ReserveIn {
    action: u8,
    allocation: u32,
}

impl ReserveIn {
    pub(super) fn decode(command: &Command) -> Self {
        Self { action: command.cdb[1] & SERVICE_ACTION_MASK, allocation: command.field(7, 2) }
    }

    /// Encodes the parameter data that the service action asks for.
    pub fn answer(self, state: &ReservationState) -> Outcome {
        let body: Vec<u8> = match self.action {
            READ_KEYS => state.registrants.iter().flat_map(|it| it.key.to_be_bytes()).collect(),
            READ_RESERVATION => state.kind.map(|kind| reservation(state, kind)).unwrap_or_default(),
            REPORT_CAPABILITIES => return Outcome::parameters(&CAPABILITIES, self.allocation),
            _ => state.registrants.iter().flat_map(|it| full_status(it, state.kind)).collect(),
        };
        Outcome::parameters(&[&state.generation.to_be_bytes()[..], &with_length(&body)].concat(), self.allocation)
    }
}

fn reservation(state: &ReservationState, kind: ReservationType) -> Vec<u8> {
    use ReservationType::{ExclusiveAccessAllRegistrants, WriteExclusiveAllRegistrants};
    let is_shared = matches!(kind, WriteExclusiveAllRegistrants | ExclusiveAccessAllRegistrants);
    let key = state.registrants.iter().find(|it| it.is_holder && !is_shared).map_or(0, |it| it.key);
    [key.to_be_bytes(), [0, 0, 0, 0, 0, kind as u8, 0, 0]].concat()
}

fn full_status(registrant: &Registrant, kind: Option<ReservationType>) -> Vec<u8> {
    const ISCSI_INITIATOR_PORT: u8 = 0x45;
    let mut name = padded_name(&registrant.initiator);
    name.resize(name.len().max(20), 0);
    let transport_id = [&[ISCSI_INITIATOR_PORT, 0][..], &(name.len() as u16).to_be_bytes(), &name].concat();
    let kind = kind.filter(|_| registrant.is_holder).map_or(0, |kind| kind as u8);
    let flags = [0, 0, 0, 0, u8::from(registrant.is_holder), kind, 0, 0, 0, 0];
    [&registrant.key.to_be_bytes()[..], &flags, &registrant.port.to_be_bytes(), &with_length(&transport_id)].concat()
}

pub(super) fn reserve_out(command: &Command) -> Result<Plan, Sense> {
    use ReservationType::*;
    let action = command.cdb[1] & SERVICE_ACTION_MASK;
    let size = command.field(5, 4);
    let list = command.parameter_list(PARAMETERS_SIZE)?;
    if list[20] & SPECIFY_PORTS != 0
        || (matches!(action, REGISTER | REGISTER_AND_IGNORE_EXISTING_KEY) && list[20] & ALL_TARGET_PORTS != 0)
    {
        return Err(Sense::INVALID_FIELD_IN_PARAMETER_LIST);
    }
    if size != PARAMETERS_SIZE {
        return Err(Sense::PARAMETER_LIST_LENGTH_ERROR);
    }
    let key = big_endian(&list[..8]);
    let other_key = big_endian(&list[8..16]);
    // The scope in the upper bits must be zero: the logical unit.
    let kind = match command.cdb[2] {
        1 => Ok(WriteExclusive),
        3 => Ok(ExclusiveAccess),
        5 => Ok(WriteExclusiveRegistrantsOnly),
        6 => Ok(ExclusiveAccessRegistrantsOnly),
        7 => Ok(WriteExclusiveAllRegistrants),
        8 => Ok(ExclusiveAccessAllRegistrants),
        _ => Err(Sense::invalid_field(2)),
    };
    let request = match action {
        REGISTER | REGISTER_AND_IGNORE_EXISTING_KEY => {
            ReserveOut::Register { key: (action == REGISTER).then_some(key), new_key: other_key }
        }
        RESERVE => ReserveOut::Reserve { key, kind: kind? },
        RELEASE => ReserveOut::Release { key, kind: kind? },
        CLEAR => ReserveOut::Clear { key },
        _ => ReserveOut::Preempt { key, victim: other_key, kind: kind? },
    };
    Ok(Plan { action: Action::ReserveOut(request), size })
}

/// Third-party reservations and extents are not supported.
pub(super) fn legacy(command: &Command, request: ReserveOut) -> Result<Plan, Sense> {
    if command.cdb[1] & THIRD_PARTY_OR_EXTENT != 0 {
        Err(Sense::invalid_field(1))
    } else {
        Ok(Action::ReserveOut(request).into())
    }
}
