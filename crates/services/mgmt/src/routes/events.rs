//! The event log.

use crate::http::page::{Order, cursor};
use crate::prelude::*;
use cairn_admin::access::Role;
use cairn_admin::audit::index::{MAILBOX, REQUESTS};
use cairn_admin::audit::search::{self, Entry, Filter, Search};
use cairn_admin::events::{self, Event};
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty, Local};
use cairn_types::Timestamp;
use cairn_wire::mds::{ClusterEvent, Severity};
use std::sync::Arc;
use std::time::Duration;

const INDEX_PERIOD: Duration = Duration::from_secs(2);
/// Pages of events that one step adds to the index.
const INDEX_PAGES_MAX: usize = 32;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_events = Nothing))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum EventSeverity {
    Info,
    Warning,
    Error,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// Only events of this severity or a higher one.
    #[param(inline)]
    severity: Option<EventSeverity>,
    /// Only events with this code.
    code: Option<String>,
    /// True for audit events only, false for all others.
    audit: Option<bool>,
    /// Only the event with this number.
    number: Option<u64>,
    /// Only audit events that name this volume, user, bucket or other object, in full.
    object: Option<String>,
    /// Only audit events of this user. A prefix such as `cli:` may be left out.
    user: Option<String>,
    /// Only audit events with this action, such as `create`, `set` or `delete`.
    #[param(example = "delete")]
    action: Option<String>,
    /// Only audit events from this time on, in ISO 8601. Without an offset it is in UTC.
    #[param(example = "2027-01-06T14:30")]
    since: Option<String>,
    /// Only audit events before this time.
    #[param(example = "2027-01-07")]
    until: Option<String>,
    /// Default: `desc`, newest first.
    #[param(inline)]
    order: Option<Order>,
}

impl EventQuery {
    fn filter(&self) -> ApiResult<Filter> {
        let time = |text: &str| {
            Timestamp::parse(text).ok_or_else(|| Problem::invalid(format!("`{text}` is not a time of ISO 8601")))
        };
        Ok(Filter {
            object: self.object.clone(),
            user: self.user.clone(),
            action: self.action.as_deref().map(search::parse_action).transpose()?,
            since: self.since.as_deref().map(time).transpose()?,
            until: self.until.as_deref().map(time).transpose()?,
        })
    }

    fn matches(&self, event: &ClusterEvent) -> bool {
        let lowest = match self.severity {
            None | Some(EventSeverity::Info) => Severity::Info,
            Some(EventSeverity::Warning) => Severity::Warning,
            Some(EventSeverity::Error) => Severity::Error,
        };
        event.severity >= lowest
            && self.code.as_deref().is_none_or(|code| event.code.eq_ignore_ascii_case(code))
            && self.audit.is_none_or(|audit| audit == events::is_audit(event))
    }
}

/// Lists events. A page may be short, or empty, and still have a next one.
#[utoipa::path(get, path = "/events", tag = "events", params(PageQuery, EventQuery),
    responses((status = 200, body = Page<Event>)))]
async fn list_events(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
    Query(query): Query<EventQuery>,
) -> ApiResult<Json<Page<Event>>> {
    let from = page.after()?;
    let limit = page.limit()?;
    let newest_first = query.order != Some(Order::Asc);
    let search = Search { filter: query.filter()?, from, newest_first };
    let index = Arc::clone(&app.audit_index);
    let role = caller.role;
    let read = async move |local: Local| -> cairn_admin::Result<(Vec<Entry>, Option<u64>)> {
        let client = &local.client;
        let (mut entries, next) = if let Some(number) = query.number {
            let found = Vec::from_iter(events::get(client, number).await?);
            (search::select(client, &search.filter, found, role).await?, None)
        } else if search.filter.is_empty() {
            let (found, next) = events::search(client, from, newest_first, limit, |it| query.matches(it)).await?;
            (search::select(client, &search.filter, found, role).await?, next)
        } else {
            let indexed = index.candidates(client, &search, role).await?;
            search::page(client, &search, indexed, limit, role).await?
        };
        entries.retain(|(event, _)| query.matches(event));
        Ok((entries, next))
    };
    let (entries, next) = app.run(read).await?;
    let items = entries.into_iter().map(|(event, audit)| Event::new(event, audit)).collect();
    Ok(Json(Page { items, next_cursor: next.map(|number| cursor(&number)), total: None }))
}

/// Keeps the index of the audit log current, and answers the searches of commands with it.
#[boxed]
pub async fn run(app: App) {
    let indexing = Duty::new("audit-index", "could not index the audit log", Backoff::fixed(INDEX_PERIOD));
    let answering = Duty::new("audit-search", "could not search the audit log", Backoff::fixed(INDEX_PERIOD));
    let catch_up = || {
        let index = Arc::clone(&app.audit_index);
        app.handle.run(async move |local: Local| index.catch_up(&local.client, INDEX_PAGES_MAX).await)
    };
    tokio::select! {
        never = indexing.every(INDEX_PERIOD, catch_up) => never,
        never = answering.run(|| answer_searches(&app)) => never,
        () = app.stopping() => {}
    }
}

async fn answer_searches(app: &App) -> cairn_admin::Result<()> {
    let mut feed = app.handle.subscribe().await?;
    let mut inbox = MAILBOX.inbox();
    loop {
        for request in inbox.open(&app.store).await? {
            let index = Arc::clone(&app.audit_index);
            let search = request.value;
            let find = async move |local: Local| index.candidates(&local.client, &search, Role::Admin).await;
            if let Some(candidates) = app.handle.run(find).await? {
                inbox.answer(&app.store, &request.key, candidates).await?;
            }
        }
        feed.key_changed(REQUESTS).await?;
    }
}
