//! The event log.

use crate::http::page::{Order, cursor};
use crate::prelude::*;
use cairn_admin::access::Role;
use cairn_admin::events::{self, Event};
use cairn_wire::mds::{ClusterEvent, Severity};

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
    /// Default: `desc`, newest first.
    #[param(inline)]
    order: Option<Order>,
}

impl EventQuery {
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
    let (found, mut audits, next) = app
        .run(async move |local| {
            let (found, next) =
                events::search(&local.client, from, newest_first, limit, |it| query.matches(it)).await?;
            events::audits(&local.client, &found).await.map(|audits| (found, audits, next))
        })
        .await?;
    let shown = |mut event: ClusterEvent| {
        let mut audit = audits.remove(&event.number);
        if caller.role < Role::Admin && events::is_audit(&event) {
            events::names::hide_keys(&mut event.text, audit.as_mut());
        }
        if caller.role < Role::Operator && events::is_audit(&event) {
            events::names::hide_files(&mut event.text, audit.as_mut());
        }
        Event::new(event, audit)
    };
    let items = found.into_iter().map(shown).collect();
    Ok(Json(Page { items, next_cursor: next.map(|number| cursor(&number)), total: None }))
}
