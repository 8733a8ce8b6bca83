//! The list of volumes and the sums by tag, both from the cache.

use crate::cache::CachedVolume;
use crate::http::page::{Order, cursor};
use crate::prelude::*;
use cairn_admin::access::Scope;
use cairn_admin::settings::{has_tags, split_tag};
use cairn_admin::usage::{self, TagUsage};
use cairn_admin::volumes::{Volume, is_of_s3};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Each scan of the cache takes a core for some milliseconds, and memory in proportion to the number of volumes.
static SCANS: Semaphore = Semaphore::const_new(2);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_volumes = Nothing)).routes(routes!(list_usage = Nothing))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum VolumeSort {
    Name,
    Size,
    Created,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct VolumeQuery {
    /// Only volumes whose name contains this text, in either case.
    search: Option<String>,
    /// Only volumes that the client with this id has open for writing.
    holder: Option<u64>,
    /// With false, the volumes of the S3 store are left out unless a filter selects them.
    all: Option<bool>,
    /// Default: `name`.
    #[param(inline)]
    sort: Option<VolumeSort>,
    /// Default: `asc`.
    #[param(inline)]
    order: Option<Order>,
    /// Skips this many volumes, after the cursor if there is one.
    offset: Option<usize>,
    /// With false, `health` is left out. That saves up to a second while some chunks of the cluster lack replicas.
    health: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct UsageQuery {
    /// The key of the tag to group by.
    tag: String,
}

/// Runs `work` on a blocking thread, over the volumes within `scope`.
async fn scan<T: Send + 'static>(
    app: &App,
    scope: &Scope,
    work: impl FnOnce(Vec<Arc<CachedVolume>>) -> ApiResult<T> + Send + 'static,
) -> ApiResult<T> {
    app.cache.catch_up().await?;
    let permit = SCANS.acquire().await;
    let app = app.clone();
    let scope = scope.clone();
    let scanned = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let volumes = app.cache.volumes().iter().filter(|it| it.is_in(&scope)).cloned().collect();
        work(volumes)
    });
    scanned.await.map_err(|error| Problem::internal(error.to_string()))?
}

/// Selects a page in linear time; only the page itself is sorted.
fn select(
    mut volumes: Vec<Arc<CachedVolume>>,
    query: &VolumeQuery,
    page: &PageQuery,
) -> ApiResult<Page<Arc<CachedVolume>>> {
    fn key(sort: Option<VolumeSort>, volume: &CachedVolume) -> (u64, &str) {
        let number = match sort {
            None | Some(VolumeSort::Name) => 0,
            Some(VolumeSort::Size) => volume.info.size,
            Some(VolumeSort::Created) => volume.info.created_ns,
        };
        (number, &volume.info.name)
    }
    let order = |a: (u64, &str), b: (u64, &str)| if query.order == Some(Order::Desc) { b.cmp(&a) } else { a.cmp(&b) };
    let compare = |a: &Arc<CachedVolume>, b: &Arc<CachedVolume>| order(key(query.sort, a), key(query.sort, b));
    let limit = page.limit()?;
    let offset = query.offset.unwrap_or(0);
    let total = Some(volumes.len());
    if let Some((number, name)) = page.after::<(u64, String)>()? {
        volumes.retain(|it| order(key(query.sort, it), (number, &name)).is_gt());
    }
    if (1..volumes.len()).contains(&offset) {
        volumes.select_nth_unstable_by(offset, compare);
    }
    volumes.drain(..offset.min(volumes.len()));
    let has_more = volumes.len() > limit;
    if has_more {
        volumes.select_nth_unstable_by(limit, compare);
        volumes.truncate(limit);
    }
    volumes.sort_unstable_by(compare);
    let next_cursor = volumes.last().filter(|_| has_more).map(|last| cursor(&key(query.sort, last)));
    Ok(Page { items: volumes, next_cursor, total })
}

/// Lists volumes.
#[utoipa::path(get, path = "/volumes", tag = "volumes", responses((status = 200, body = Page<Volume>)), params(
    PageQuery, VolumeQuery,
    ("tag" = Option<Vec<String>>, Query, description = "Only volumes with this tag, as `KEY` or `KEY=VALUE`; may be repeated."),
),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_volumes(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
    Query(query): Query<VolumeQuery>,
    Query(pairs): Query<Vec<(String, String)>>,
) -> ApiResult<Json<Page<Volume>>> {
    let tags: Vec<_> =
        pairs.iter().filter(|(key, tag)| key == "tag" && !tag.is_empty()).map(|(_, tag)| split_tag(tag)).collect();
    let search = query.search.as_deref().unwrap_or_default().to_lowercase();
    let with_health = query.health != Some(false);
    let found = scan(&app, &caller.scope, move |mut volumes| {
        let with_s3 = query.all != Some(false) || !tags.is_empty() || query.holder.is_some() || search.starts_with('.');
        volumes.retain(|it| !cairn_admin::trash::contains(&it.info));
        volumes.retain(|it| with_s3 || !is_of_s3(&it.info.name));
        volumes.retain(|it| has_tags(&tags, |key| it.tag(key)));
        volumes.retain(|it| query.holder.is_none_or(|id| it.info.holder.is_some_and(|(client, _)| client.0 == id)));
        volumes.retain(|it| search.is_empty() || it.info.name.to_lowercase().contains(&search));
        select(volumes, &query, &page)
    });
    let mut found = found.await?.map(|it| it.describe(app.cache.cluster_id()));
    if with_health {
        app.cache.fill_health(&mut found.items).await;
    }
    let volumes = app.cache.volumes();
    Ok(Json(found.map(|volume| volumes.hide_origin(&caller.scope, volume))))
}

/// Sums the volumes by the value of a tag, for billing. Snapshots count with their volume.
#[utoipa::path(get, path = "/usage", tag = "volumes", params(UsageQuery, PageQuery),
    responses((status = 200, body = Page<TagUsage>)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn list_usage(
    Viewer(caller): Viewer,
    app: App,
    Query(page): Query<PageQuery>,
    Query(query): Query<UsageQuery>,
) -> ApiResult<Json<Page<TagUsage>>> {
    let summand = move |it: &Arc<CachedVolume>| (it.info.clone(), it.used, it.tag(&query.tag).map(str::to_owned));
    let volumes = scan(&app, &caller.scope, move |volumes| Ok(Vec::from_iter(volumes.iter().map(summand)))).await?;
    let sums = app.run(async move |local| Ok(usage::by_tag(&local.cluster, &volumes).await)).await?;
    page.of(sums, |sum| sum.value.clone()).map(Json)
}
