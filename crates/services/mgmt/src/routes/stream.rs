//! The stream of changes, as server-sent events.
//!
//! The id of an event is a position in the change feed up to which the subscriber has been told everything. Positions
//! are log indexes, so a subscriber resumes on any instance. An event may be repeated after that, but is never skipped.

use super::volumes::with_volume;
use crate::cache::notice::{self, Distinct, Notice, Notices, TOPICS};
use crate::prelude::*;
use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use cairn_admin::access::Scope;
use cairn_types::VolumeId;
use cairn_wire::mds::ask;
use futures::StreamExt;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::{Receiver, error::RecvError};

const KEEP_ALIVE_PERIOD: Duration = Duration::from_secs(15);
/// A subscriber that has missed more distinct changes is told to resynchronize.
const REPLAY_MAX: usize = 4096;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(stream_events = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct StreamQuery {
    /// Topics separated by commas: cluster, servers, clients, volumes, snapshots, templates, jobs, events, config,
    /// alerts, users, exports. Default: all.
    topic: Option<String>,
    /// Only the changes of this volume, of its snapshots and of its flatten jobs.
    volume: Option<String>,
    /// As the header `Last-Event-ID`, which takes precedence.
    last_event_id: Option<u64>,
}

struct Subscriber {
    app: App,
    topics: Vec<&'static str>,
    volume: Option<VolumeId>,
    scope: Scope,
    /// The id of the last event that was sent.
    position: u64,
    notices: Receiver<Arc<Notices>>,
}

impl Subscriber {
    fn wants(&self, notice: &Notice) -> bool {
        self.topics.contains(&notice.topic) && self.volume.is_none_or(|volume| notice.volume == Some(volume))
    }

    fn may_see(&self, notice: &Notice) -> bool {
        let is_own = || notice.states.iter().flatten().any(|volume| volume.is_in(&self.scope));
        !self.scope.is_limited() || notice.topic == "templates" || is_own()
    }

    fn event(&mut self, text: &mut String, id: u64, topic: &str, data: &str) {
        self.position = id;
        let _ = write!(text, "id: {id}\nevent: {topic}\ndata: {data}\n\n");
    }

    fn summary(&mut self, text: &mut String) {
        if self.topics.contains(&"cluster") && self.volume.is_none() && !self.scope.is_limited() {
            self.event(text, self.position, "cluster", "{}");
        }
    }

    fn changes(&mut self, text: &mut String, notices: &[Notice]) {
        let is_due = |it: &&Notice| it.index >= self.position && self.wants(it) && self.may_see(it);
        let due: Vec<&Notice> = notices.iter().filter(is_due).collect();
        for (at, notice) in due.iter().enumerate() {
            // The position passes a command only with the last of its events.
            let is_last = due.get(at + 1).is_none_or(|next| next.index > notice.index);
            self.event(
                text,
                notice.index.saturating_sub(u64::from(!is_last)).max(self.position),
                notice.topic,
                &notice.data,
            );
        }
    }

    /// The changes after the subscriber's position up to `end`, unless they are no longer known.
    async fn missed(&self, end: u64) -> Option<Vec<Notice>> {
        let mut after = self.position;
        let mut distinct = Distinct::new();
        while after != end {
            let page = self.app.handle.ask(ask::services::Changes { after: Some(after) }).await.ok()?;
            let ask::services::FeedPage { position, changes, missed: false } = page else { return None };
            distinct
                .extend(changes.into_iter().filter(|(index, _)| *index <= end).map(|(index, change)| (change, index)));
            after = position.min(end);
            if distinct.len() > REPLAY_MAX {
                return None;
            }
        }
        let lookup = self.app.run(async move |local| Ok((notice::job_volumes(&local, &distinct).await?, distinct)));
        let (jobs, distinct) = lookup.await.ok()?;
        Some(notice::notices(&distinct, &self.app.cache.volumes(), &Default::default(), &jobs))
    }

    async fn resume(&mut self, text: &mut String, end: u64) {
        let Some(missed) = self.missed(end).await else { return self.event(text, end, "resync", "{}") };
        let start = self.position;
        // A volume that a tag-limited token cannot see now may have been one of its own before.
        if missed.iter().any(|it| matches!(it.topic, "volumes" | "snapshots") && self.wants(it) && !self.may_see(it)) {
            self.event(text, start, "resync", "{}");
        }
        self.changes(text, &missed);
        self.position = self.position.max(end);
        self.summary(text);
    }

    /// The next piece of the stream.
    async fn next(&mut self) -> Option<String> {
        let mut text = String::new();
        let deadline = tokio::time::Instant::now() + KEEP_ALIVE_PERIOD;
        while text.is_empty() {
            match tokio::time::timeout_at(deadline, self.notices.recv()).await {
                Ok(Ok(notices)) => match &*notices {
                    Notices::Changes(notices) => self.changes(&mut text, notices),
                    Notices::Summary => self.summary(&mut text),
                    Notices::Missed(position) => self.event(&mut text, *position, "resync", "{}"),
                },
                Ok(Err(RecvError::Lagged(_))) => {
                    let position;
                    (position, self.notices) = self.app.cache.subscribe();
                    self.event(&mut text, position, "resync", "{}");
                }
                Ok(Err(RecvError::Closed)) => return None,
                Err(_) => text.push_str(": keep-alive\n\n"),
            }
        }
        Some(text)
    }
}

fn topics(list: Option<&str>) -> ApiResult<Vec<&'static str>> {
    let Some(list) = list.filter(|list| !list.is_empty()) else { return Ok(TOPICS.to_vec()) };
    let find = |name: &str| {
        let unknown = || Problem::invalid(format!("there is no topic `{name}`; choose from {}", TOPICS.join(", ")));
        TOPICS.into_iter().find(|topic| *topic == name.trim()).ok_or_else(unknown)
    };
    list.split(',').map(find).collect()
}

/// Streams changes as server-sent events.
///
/// The name of an event is its topic, and its data is JSON that names what has changed. The event `resync` says that
/// changes were missed and everything must be read again.
#[utoipa::path(get, path = "/events/stream", tag = "events",
    params(StreamQuery, ("Last-Event-ID" = Option<u64>, Header, nullable = false, description = "Resumes after this id.")),
    responses((status = 200, content_type = "text/event-stream", body = String)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped()))))]
async fn stream_events(
    Viewer(caller): Viewer,
    app: App,
    headers: HeaderMap,
    Query(query): Query<StreamQuery>,
) -> ApiResult<Response> {
    let topics = topics(query.topic.as_deref())?;
    let resume = match headers.get("last-event-id").map(|id| id.to_str().ok().and_then(|id| id.parse().ok())) {
        Some(None) => return Err(Problem::invalid("Last-Event-ID is the id of an event of this stream")),
        given => given.flatten().or(query.last_event_id),
    };
    let volume = match query.volume {
        Some(name) => Some(with_volume(&app, &caller.scope, name, async |_, info| Ok(info.volume)).await?),
        None => None,
    };
    app.cache.catch_up().await?;
    let (now, notices) = app.cache.subscribe();
    let mut subscriber =
        Subscriber { app, topics, volume, scope: caller.scope, position: resume.unwrap_or(now), notices };
    let mut first = format!(": connected\nretry: 1000\nid: {}\n\n", subscriber.position);
    if resume.is_some() {
        subscriber.resume(&mut first, now).await;
    }
    let rest = futures::stream::unfold(subscriber, |mut it: Subscriber| async move { Some((it.next().await?, it)) });
    let body = futures::stream::iter([first]).chain(rest).map(Ok::<_, !>);
    // The second header keeps nginx from buffering the stream.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(body)).into_response())
}
