//! Searches the audit log. Design: `docs/design/management.md`.
//!
//! An [index](super::index) or a scan of the log proposes candidates. Each is then read and checked as its reader would
//! see it, so a name that is hidden from a role finds nothing for that role.

use super::Audit;
use super::terms::{self, Terms};
use crate::access::Role;
use crate::events::{self, names};
use crate::{Error, Result};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_service::Record;
use cairn_types::Timestamp;
use cairn_wire::mds::ClusterEvent;
use cairn_wire::prose_fallback;
use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};

/// Most candidates that one page examines.
pub(super) const CANDIDATES_MAX: usize = 500;
/// Candidates that are read at a time.
const BATCH_SIZE: usize = 25;

/// An event, with its fact if it is an audit event that has one.
pub type Entry = (ClusterEvent, Option<Audit>);

/// What an audit event must match. An absent field matches all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// A name that the request gives, in full.
    pub object: Option<String>,
    /// The user, with or without a prefix such as `cli:`.
    pub user: Option<String>,
    /// A result of [`parse_action`].
    pub action: Option<String>,
    /// The earliest time.
    pub since: Option<Timestamp>,
    /// The first time that is too late.
    pub until: Option<Timestamp>,
}

/// The request for one page of a search.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Search {
    /// What to look for.
    pub filter: Filter,
    /// The number of the event beyond which the page begins.
    pub from: Option<u64>,
    /// The direction.
    pub newest_first: bool,
}

/// The events that may match a search, in its order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidates {
    /// Their numbers.
    pub numbers: Vec<u64>,
    /// The number beyond which there may be more.
    pub next: Option<u64>,
}

impl Record for Search {}
impl Record for Candidates {}

/// The action that a verb stands for.
pub fn parse_action(verb: &str) -> Result<String> {
    let unknown = || {
        let known = Vec::from_iter(terms::actions()).join(", ");
        Error::Invalid(format!("`{verb}` is not an action; these are: {known}"))
    };
    terms::action_of(&verb.to_ascii_lowercase()).map(str::to_owned).ok_or_else(unknown)
}

/// A user's name without a prefix such as `cli:`.
pub(super) fn bare_name(user: &str) -> &str {
    user.rsplit_once(':').map_or(user, |(_, name)| name)
}

/// The names under which an event is found: its user's, and that of the person behind `sudo` or a plug-in.
pub(super) fn user_names(audit: &Audit) -> impl Iterator<Item = &str> {
    let requester = audit.origin.split_once(" for ").filter(|_| audit.user.starts_with("cli:"));
    std::iter::once(bare_name(&audit.user)).chain(requester.and_then(|(_, rest)| rest.split(' ').next()))
}

/// What an audit event records. An old one has only its text.
pub(super) fn recorded(event: &ClusterEvent, audit: Option<&Audit>) -> Option<Audit> {
    audit.cloned().or_else(|| prose_fallback::audit(&event.text))
}

impl Filter {
    /// True when it selects nothing out.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn covers(&self, time: Timestamp) -> bool {
        self.since.is_none_or(|since| since <= time) && self.until.is_none_or(|until| time < until)
    }

    /// A cheap test that needs no fact. Only a name with special characters is spelled differently in the text.
    fn may_match(&self, event: &ClusterEvent) -> bool {
        let is_plain = |name: &str| name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        let is_absent = |name: &String| is_plain(name.as_str()) && !event.text.contains(name.as_str());
        events::is_audit(event)
            && self.covers(Timestamp::from_nanos(event.wall_ns))
            && !self.object.iter().chain(&self.user).any(is_absent)
    }

    fn matches(&self, event: &ClusterEvent, audit: Option<&Audit>) -> bool {
        let Some(audit) = recorded(event, audit).filter(|_| events::is_audit(event)) else { return false };
        let terms = Terms::of(&audit);
        self.covers(Timestamp::from_nanos(event.wall_ns))
            && self.user.as_deref().is_none_or(|user| user == audit.user || user_names(&audit).any(|it| it == user))
            && self.action.as_deref().is_none_or(|action| action == terms.action)
            && self.object.as_ref().is_none_or(|object| terms.objects.contains(object))
    }

    fn shown_if_matching(&self, mut event: ClusterEvent, mut audit: Option<Audit>, role: Role) -> Option<Entry> {
        names::hide_from(role, &mut event, audit.as_mut());
        (self.is_empty() || self.matches(&event, audit.as_ref())).then_some((event, audit))
    }
}

/// Those of `found` that match, as `role` may see them.
#[boxed]
pub async fn select(client: &LocalClient, filter: &Filter, found: Vec<ClusterEvent>, role: Role) -> Result<Vec<Entry>> {
    let mut audits = events::audits(client, &found).await?;
    let mut entries = Vec::new();
    for event in found {
        let audit = audits.remove(&event.number);
        entries.extend(filter.shown_if_matching(event, audit, role));
    }
    Ok(entries)
}

/// Up to `limit` matches, and the number from which the search continues. Without `indexed` it scans the log.
#[boxed]
pub async fn page(
    client: &LocalClient,
    search: &Search,
    indexed: Option<Candidates>,
    limit: usize,
    role: Role,
) -> Result<(Vec<Entry>, Option<u64>)> {
    let Candidates { numbers, next } = match indexed {
        Some(candidates) => candidates,
        None => scan(client, search, role).await?,
    };
    let mut entries = Vec::new();
    for batch in numbers.chunks(BATCH_SIZE) {
        let reads = futures::stream::iter(batch.iter().copied()).map(|number| events::get(client, number));
        let found: Vec<Option<ClusterEvent>> = reads.buffered(BATCH_SIZE).try_collect().await?;
        entries.extend(select(client, &search.filter, found.into_iter().flatten().collect(), role).await?);
        if entries.len() > limit {
            entries.truncate(limit);
            let last = entries.last().map(|(event, _)| event.number);
            return Ok((entries, last));
        }
    }
    Ok((entries, next))
}

async fn scan(client: &LocalClient, search: &Search, role: Role) -> Result<Candidates> {
    // The cursor depends on the number of candidates, so a hidden name must not make one.
    let may_match = |event: &ClusterEvent| {
        search.filter.may_match(event) && {
            let mut shown = event.clone();
            names::hide_from(role, &mut shown, None);
            search.filter.may_match(&shown)
        }
    };
    let (found, next) = events::search(client, search.from, search.newest_first, CANDIDATES_MAX, may_match).await?;
    Ok(Candidates { numbers: found.iter().map(|event| event.number).collect(), next })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::audit::AuditRequest;
    use cairn_wire::mds::Severity;

    /// The event of a command, at the second of its number.
    pub(in crate::audit) fn entry(number: u64, user: &str, line: &str) -> (ClusterEvent, Audit) {
        let words = line.split(' ').map(str::to_owned).collect();
        let audit = Audit::new(user, "on a", AuditRequest::Command { words });
        let wall_ns = Timestamp::from_secs(number).as_nanos();
        let code = events::AUDIT_DONE.to_owned();
        (ClusterEvent { number, wall_ns, severity: Severity::Info, code, text: audit.to_string() }, audit)
    }

    /// Empty texts match all.
    pub(in crate::audit) fn filter(object: &str, user: &str, action: &str) -> Filter {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Filter { object: given(object), user: given(user), action: given(action), ..Filter::default() }
    }

    #[test]
    fn an_event_must_match_every_field_with_or_without_its_fact() {
        let (event, audit) = entry(10, "cli:root", "volume delete vm1 --yes");
        let between = |since, until| Filter {
            since: Some(Timestamp::from_secs(since)),
            until: Some(Timestamp::from_secs(until)),
            ..Filter::default()
        };
        for (filter, expected) in [
            (filter("vm1", "root", "delete"), true),
            (filter("", "cli:root", ""), true),
            (filter("vm", "", ""), false),
            (filter("vm1", "sso:root", ""), false),
            (filter("vm1", "root", "create"), false),
            (between(10, 11), true),
            (between(9, 10), false),
        ] {
            assert_eq!([filter.matches(&event, Some(&audit)), filter.matches(&event, None)], [expected; 2]);
            assert!(!expected || filter.may_match(&event), "{filter:?}");
        }
    }

    #[test]
    fn a_command_is_found_under_the_user_of_sudo() {
        let (event, mut audit) = entry(10, "cli:root", "volume delete vm1 --yes");
        audit.origin = "on a for bob from 10.0.0.7".to_owned();
        let is_found = |user| filter("", user, "").matches(&event, Some(&audit));
        assert_eq!(["root", "bob", "a"].map(is_found), [true, true, false]);
    }

    #[test]
    fn a_name_that_is_hidden_from_a_role_finds_nothing_for_it() {
        let finds = |role| {
            let (event, audit) = entry(1, "ann", "directory delete /hr/layoffs");
            filter("/hr/layoffs", "", "").shown_if_matching(event, Some(audit), role).is_some()
        };
        assert_eq!([Role::Viewer, Role::Operator].map(finds), [false, true]);
    }

    #[test]
    fn a_verb_stands_for_its_action_and_an_unknown_one_is_refused() {
        assert_eq!(parse_action("Remove").unwrap(), "delete");
        assert!(parse_action("polish").unwrap_err().to_string().contains("create, set, delete"));
    }

    #[test]
    fn stored_records_are_read() {
        let json = r#"{"filter":{"object":"vm1","user":null,"action":"delete","since":5,"until":null},
            "from":9,"newest_first":true}"#;
        let search: Search = serde_json::from_str(json).unwrap();
        assert_eq!(search.filter, Filter { since: Some(Timestamp::from_nanos(5)), ..filter("vm1", "", "delete") });
        let candidates: Candidates = serde_json::from_str(r#"{"numbers":[8,3],"next":3}"#).unwrap();
        assert_eq!(candidates, Candidates { numbers: vec![8, 3], next: Some(3) });
    }
}
