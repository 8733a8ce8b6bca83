//! Translates between NVMe's reservations and those of a unit.

use cairn_nvme_proto::io::{self, Registrant, ReservationCommand, ReservationType};
use cairn_nvme_proto::{Reply, ReservationEvent};
use cairn_target::Nexus;
use cairn_target::reservations::{Attention, Command, Kind, Reservations};

const KINDS: [(ReservationType, Kind); 6] = [
    (ReservationType::WriteExclusive, Kind::WriteExclusive),
    (ReservationType::ExclusiveAccess, Kind::ExclusiveAccess),
    (ReservationType::WriteExclusiveRegistrantsOnly, Kind::WriteExclusiveRegistrantsOnly),
    (ReservationType::ExclusiveAccessRegistrantsOnly, Kind::ExclusiveAccessRegistrantsOnly),
    (ReservationType::WriteExclusiveAllRegistrants, Kind::WriteExclusiveAllRegistrants),
    (ReservationType::ExclusiveAccessAllRegistrants, Kind::ExclusiveAccessAllRegistrants),
];

/// A registration belongs to a host, through all its controllers and ports. This form is stored.
pub(crate) fn nexus(host_id: [u8; 16]) -> Nexus {
    Nexus { initiator: format!("{:032x}", u128::from_be_bytes(host_id)), port: 0 }
}

/// Zero for a registrant of another protocol.
fn host_id(nexus: &Nexus) -> [u8; 16] {
    u128::from_str_radix(&nexus.initiator, 16).unwrap_or(0).to_be_bytes()
}

pub(crate) fn command(command: ReservationCommand) -> Command {
    let of = |kind| KINDS.iter().find(|pair| pair.0 == kind).expect("every type is listed").1;
    match command {
        ReservationCommand::Register { new_key } => Command::Add { new_key },
        ReservationCommand::Unregister { key } => Command::Replace { key, new_key: None },
        ReservationCommand::Replace { key, new_key } => Command::Replace { key, new_key: Some(new_key) },
        ReservationCommand::Acquire { key, kind } => Command::Reserve { key, kind: of(kind) },
        ReservationCommand::Preempt { key, victim, kind } => Command::Preempt { key, victim, kind: of(kind) },
        ReservationCommand::Release { key, kind } => Command::Release { key, kind: of(kind) },
        ReservationCommand::Clear { key } => Command::Clear { key },
    }
}

pub(crate) fn event(attention: Attention) -> ReservationEvent {
    match attention {
        Attention::ReservationReleased => ReservationEvent::ReservationReleased,
        Attention::ReservationPreempted => ReservationEvent::ReservationPreempted,
        Attention::RegistrationPreempted => ReservationEvent::RegistrationPreempted,
    }
}

pub(crate) fn report(state: &Reservations, size: usize) -> Reply {
    let kind = state.reservation.as_ref().and_then(|held| KINDS.iter().find(|pair| pair.1 == held.kind));
    let registrants = state.registrations.iter().map(|it| Registrant {
        host_id: host_id(&it.nexus),
        key: it.key,
        is_holder: state.is_held_by(&it.nexus),
    });
    io::reservation_report(state.generation, kind.map(|pair| pair.0), &registrants.collect::<Vec<_>>(), size)
}
