//! The clocks of the hosts, and whether anything may expire. Guide: `docs/guide/network.md`.

use crate::{Error, Local, Result};
use cairn_macros::boxed;
use cairn_records::hosts::Renames;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::clocks::{ClockRequest, ClockStatus};
use serde::Serialize;
use utoipa::ToSchema;

/// What the metadata leader knows of the clocks.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ClockReport {
    /// The time of a majority of the metadata servers, in nanoseconds since 1970. Absent if no majority agrees.
    pub agreed_ns: Option<u64>,
    /// All clocks have stepped, which holds all expiry.
    pub has_stepped: bool,
    /// By how much. Negative for a step back.
    pub step_seconds: Option<i64>,
    /// How much longer that hold lasts, unless an operator confirms the time.
    pub hold_seconds: Option<u64>,
    /// Why nothing expires on any host, if that is so.
    pub hold: Option<String>,
    /// The hosts whose clocks are more than 3 minutes off. Nothing expires by their clocks.
    pub wrong: Vec<WrongClock>,
}

/// A host whose clock is wrong.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct WrongClock {
    /// Its name, or the address of a metadata server.
    pub host: String,
    /// How far its clock is ahead. Negative if it is behind.
    pub offset_seconds: i64,
}

#[boxed]
pub async fn report(local: &Local) -> Result<ClockReport> {
    let mut status = local.clock().await?.status();
    if !status.wrong.is_empty() {
        let renames = Renames::read(&local.client).await;
        renames.apply_to_names(status.wrong.iter_mut().map(|clock| &mut clock.host).collect());
    }
    Ok(describe(status))
}

fn describe(status: ClockStatus) -> ClockReport {
    let hold = status.expiry_time(status.believed_ns).err();
    let wrong =
        status.wrong.into_iter().map(|clock| WrongClock { host: clock.host, offset_seconds: clock.offset_seconds });
    ClockReport {
        agreed_ns: status.agreed_ns,
        has_stepped: status.step.is_some(),
        step_seconds: status.step.map(|step| step.seconds),
        hold_seconds: status.step.map(|step| step.hold_seconds).filter(|seconds| *seconds != u64::MAX),
        hold: hold.map(|hold| hold.to_string()),
        wrong: wrong.collect(),
    }
}

/// Confirms the agreed time, which resumes expiry after a clock step. Everything overdue by that time is then deleted.
#[boxed]
pub async fn confirm(local: &Local) -> Result<()> {
    if local.clock().await?.status().agreed_ns.is_none() {
        let why = "no majority of the metadata servers agrees on the time; correct their clocks first";
        return Err(Error::Refused(why.to_owned()));
    }
    local.client.call(MdsRequest::Clock(ClockRequest::Confirm)).await?;
    Ok(())
}

/// An offset in its largest unit, as in `3 years ahead`.
pub fn describe_offset(seconds: i64) -> String {
    const UNITS: [(&str, u64); 4] = [("year", 365 * 86_400), ("day", 86_400), ("hour", 3600), ("minute", 60)];
    let size = seconds.unsigned_abs();
    let (unit, length) = UNITS.into_iter().find(|(_, length)| size >= 2 * length).unwrap_or(("second", 1));
    let direction = if seconds < 0 { "behind" } else { "ahead" };
    format!("{} {unit}s {direction}", (size + length / 2) / length)
}
