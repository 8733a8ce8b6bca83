//! Reading the event log.

pub mod names;

use crate::Result;
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_wire::mds::ask;
use cairn_wire::mds::facts::{Audit, AuditRequest, EventFact};
use cairn_wire::mds::{ClusterEvent, Severity};
use cairn_wire::prose_fallback;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

/// Audit event: a user made a change.
pub const AUDIT_DONE: &str = "API-1001";
/// Audit event: a user requested a change that failed, and may have taken effect in whole or in part.
pub const AUDIT_UNCERTAIN: &str = "API-1002";
/// Audit event: a user requested a change that its arguments or the state of the cluster did not allow.
pub const AUDIT_REFUSED: &str = "API-1003";
/// Audit event: a login failed, or a caller asked for what its role or its tag does not allow.
pub const AUDIT_DENIED: &str = "API-1004";

const PAGE_SIZE: u32 = 1000;
/// Most events that one search examines.
const SCAN_MAX: u64 = 100_000;

/// An entry of the event log.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Event {
    /// Its number, from 1. Audit events outlast the others, so the oldest numbers have gaps.
    pub number: u64,
    /// Its time in nanoseconds since 1970.
    pub wall_ns: u64,
    /// The subsystem: the first part of the code.
    pub sys: String,
    /// `info`, `warning` or `error`.
    pub severity: &'static str,
    /// Its code, such as `MDS-1001`.
    pub code: String,
    /// What happened.
    pub text: String,
    /// For an audit event, who made the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// For an audit event, what its text says. An old event may have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditFields>,
}

/// What a user asked for, and how it ended. Fields that do not apply to its kind are empty.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct AuditFields {
    /// `command`, `http` or `login`.
    pub kind: &'static str,
    /// From where, and with which token, for people.
    pub origin: String,
    /// The words of a command after `cairn`, each quoted for a shell.
    pub words: Vec<String>,
    /// The method of a request.
    pub method: String,
    /// Its path with the query.
    pub target: String,
    /// Its body, a JSON object. A long one lacks its end.
    pub body: String,
    /// The name of the volume that it addressed by its id.
    pub volume: Option<String>,
    /// Why it did not succeed, or an effect that the request does not show, for people.
    pub outcome: String,
}

impl From<Audit> for AuditFields {
    fn from(Audit { origin, request, outcome, .. }: Audit) -> Self {
        let common = Self { origin, outcome, ..Self::default() };
        match request {
            AuditRequest::Command { words } => Self { kind: "command", words, ..common },
            AuditRequest::Http { method, target, body, volume } => {
                Self { kind: "http", method, target, body, volume, ..common }
            }
            AuditRequest::Login => Self { kind: "login", ..common },
        }
    }
}

impl Event {
    /// An event with its entry in [`audits`], if it has one.
    pub fn new(event: ClusterEvent, audit: Option<Audit>) -> Self {
        let user = match &audit {
            Some(audit) => Some(audit.user.clone()),
            None => is_audit(&event).then(|| prose_fallback::audit_user(&event.text).to_owned()),
        };
        let ClusterEvent { number, wall_ns, severity, code, text } = event;
        let sys = code.split('-').next().unwrap_or_default().to_owned();
        let audit = audit.map(AuditFields::from);
        Self { number, wall_ns, sys, severity: severity_word(severity), code, text, user, audit }
    }
}

/// The name of a severity.
pub fn severity_word(severity: Severity) -> &'static str {
    match severity {
        Severity::Info => "info",
        Severity::Warning => "warning",
        Severity::Error => "error",
    }
}

/// True for an audit event.
pub fn is_audit(event: &ClusterEvent) -> bool {
    [AUDIT_DONE, AUDIT_UNCERTAIN, AUDIT_REFUSED, AUDIT_DENIED].contains(&event.code.as_str())
}

/// At most `limit` events with numbers above `after`, oldest first.
#[boxed]
pub async fn after(client: &LocalClient, after: u64, limit: u32) -> Result<Vec<ClusterEvent>> {
    Ok(client.ask(ask::Events { after, limit }).await?)
}

/// The event with this number, unless it has left the log.
#[boxed]
pub async fn get(client: &LocalClient, number: u64) -> Result<Option<ClusterEvent>> {
    Ok(after(client, number.saturating_sub(1), 1).await?.pop().filter(|event| event.number == number))
}

/// The stored facts of these events, which are in the order of their numbers. Old events have none.
#[boxed]
pub async fn facts(client: &LocalClient, events: &[ClusterEvent]) -> Result<BTreeMap<u64, EventFact>> {
    let mut all = BTreeMap::new();
    let Some((first, last)) = events.first().zip(events.last()) else { return Ok(all) };
    let mut after = first.number.saturating_sub(1);
    while after < last.number {
        let ask::Page { items: facts, is_last: end } = client.ask(ask::services::EventFacts { after }).await?;
        let read = facts.last().filter(|_| !end).map_or(last.number, |(number, _)| *number);
        after = events.iter().find(|event| event.number > read).map_or(last.number, |next| next.number - 1);
        let is_wanted = |number: &u64| events.binary_search_by_key(number, |event| event.number).is_ok();
        all.extend(facts.into_iter().filter(|(number, _)| is_wanted(number)));
    }
    Ok(all)
}

/// The stored facts of the audit events among these, by the number of the event.
#[boxed]
pub async fn audits(client: &LocalClient, events: &[ClusterEvent]) -> Result<BTreeMap<u64, Audit>> {
    let mut audited: Vec<ClusterEvent> = events.iter().filter(|event| is_audit(event)).cloned().collect();
    audited.sort_by_key(|event| event.number);
    let audit = |(number, fact): (u64, EventFact)| match fact {
        EventFact::Audit(audit) => Some((number, *audit)),
        _ => None,
    };
    Ok(facts(client, &audited).await?.into_iter().filter_map(audit).collect())
}

/// The number of the newest event, found by bisection.
#[boxed]
pub async fn newest_number(client: &LocalClient) -> Result<u64> {
    let mut known = 0_u64;
    let mut step = u64::from(PAGE_SIZE);
    loop {
        match after(client, known.saturating_add(step), 1).await?.pop() {
            Some(event) => {
                known = event.number;
                step = step.saturating_mul(2);
            }
            None if step > u64::from(PAGE_SIZE) => step /= 2,
            None => return Ok(after(client, known, PAGE_SIZE).await?.pop().map_or(known, |event| event.number)),
        }
    }
}

/// The events right before the number `end`, newest first; none at the start of the log.
///
/// The log can be read only forward, and its old part has gaps. `span` estimates how many event numbers fill a page,
/// and is adjusted after each read.
async fn before(client: &LocalClient, mut end: u64, span: &mut u64) -> Result<Vec<ClusterEvent>> {
    while end > 1 {
        let start = (end - 1).saturating_sub(*span);
        let mut page = after(client, start, PAGE_SIZE).await?;
        if page.get(PAGE_SIZE as usize - 1).is_some_and(|last| last.number < end - 1) {
            *span /= 2;
            continue;
        }
        page.retain(|event| event.number < end);
        if page.len() < PAGE_SIZE as usize / 4 {
            *span = span.saturating_mul(2);
        }
        if !page.is_empty() {
            page.reverse();
            return Ok(page);
        }
        end = start + 1;
    }
    Ok(Vec::new())
}

/// Up to `limit` wanted events beyond the number `from`, and the number from which the search continues, if it does.
pub async fn search(
    client: &LocalClient,
    from: Option<u64>,
    newest_first: bool,
    limit: usize,
    is_wanted: impl Fn(&ClusterEvent) -> bool,
) -> Result<(Vec<ClusterEvent>, Option<u64>)> {
    let mut position = match from {
        Some(from) => from,
        None if newest_first => newest_number(client).await? + 1,
        None => 0,
    };
    let mut found = Vec::new();
    let mut span = u64::from(PAGE_SIZE);
    for _ in 0..SCAN_MAX / u64::from(PAGE_SIZE) {
        let page = if newest_first {
            before(client, position, &mut span).await?
        } else {
            after(client, position, PAGE_SIZE).await?
        };
        if page.is_empty() {
            return Ok((found, None));
        }
        for event in page {
            let number = event.number;
            if is_wanted(&event) {
                if found.len() == limit {
                    return Ok((found, Some(position)));
                }
                found.push(event);
            }
            position = number;
        }
    }
    Ok((found, Some(position)))
}
