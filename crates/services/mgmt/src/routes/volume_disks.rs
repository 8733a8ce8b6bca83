//! The disks that hold a volume, and the volumes that a disk holds.

use super::volumes::{VolumePath, with_volume};
use crate::http::page::cursor;
use crate::prelude::*;
use cairn_admin::cluster::state_word;
use cairn_admin::health::{DiskShare, Survey, VolumeHealth};
use cairn_admin::{Local, trash};
use cairn_types::{CsId, VolumeId};
use cairn_wire::mds::ClusterStat;
use futures::StreamExt;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// After this time a search of a disk answers with what it has found.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);
/// Volumes that one page of that search examines.
const CANDIDATES_MAX: usize = 20_000;
/// Each search keeps the metadata servers busy.
static SEARCHES: Semaphore = Semaphore::const_new(2);

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_volume_disks = Nothing)).routes(routes!(list_server_volumes = Nothing))
}

/// Where a volume and its snapshots are stored, including what a clone reads from its origin.
#[derive(Serialize, ToSchema)]
struct VolumeDisks {
    health: VolumeHealth,
    /// Number of chunks and stripe groups.
    chunks: u64,
    /// Number of those that are not healthy.
    unhealthy_chunks: u64,
    /// True when not all of them were examined.
    partial: bool,
    /// The chunk servers, by id. The list is empty for a token that is limited to a tag.
    disks: Vec<VolumeDisk>,
}

/// A chunk server that holds a part of a volume.
#[derive(Serialize, ToSchema)]
struct VolumeDisk {
    id: u32,
    /// Name of its host.
    host: String,
    /// Its state, as in the list of servers.
    state: &'static str,
    share: DiskShare,
}

/// A volume of which a chunk server holds a part.
#[derive(Serialize, ToSchema)]
struct ServerVolume {
    id: u64,
    name: String,
    /// Its size in bytes.
    size: u64,
    in_trash: bool,
    health: VolumeHealth,
    share: DiskShare,
}

/// Shows the health of a volume, and the chunk servers that hold it.
#[utoipa::path(get, path = "/volumes/{volume}/disks", tag = "volumes", params(VolumePath),
    responses((status = 200, body = VolumeDisks)),
    extensions(("x-cairn" = json!(Rules::NONE.scoped().for_members()))))]
async fn get_volume_disks(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<Json<VolumeDisks>> {
    let stat = app.cache.stat().await?;
    let is_limited = caller.scope.is_limited();
    with_volume(&app, &caller.scope, path.volume, async move |local, info| {
        let census = Survey::new(&local, &stat).census(&info).await?;
        let disks = stat.cs.iter().filter(|_| !is_limited).filter_map(|cs| {
            let share = *census.disks.get(&cs.cs)?;
            Some(VolumeDisk { id: cs.cs.0, host: cs.location.host_name.clone(), state: state_word(cs.state), share })
        });
        Ok(Json(VolumeDisks {
            health: census.health,
            chunks: census.total,
            unhealthy_chunks: census.unhealthy,
            partial: census.is_partial,
            disks: disks.collect(),
        }))
    })
    .await
}

/// Lists the volumes that have data on a chunk server, by id. A page may be short, or empty, and still have a next one.
#[utoipa::path(get, path = "/servers/{id}/volumes", tag = "servers", params(("id" = u32, Path), PageQuery),
    responses((status = 200, body = Page<ServerVolume>)))]
async fn list_server_volumes(
    _: Viewer,
    app: App,
    Path(id): Path<u32>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<ServerVolume>>> {
    let limit = page.limit()?;
    let after = page.after::<u64>()?;
    let stat = app.cache.stat().await?;
    if !stat.cs.iter().any(|cs| cs.cs.0 == id) {
        return Err(Problem::not_found(format!("there is no chunk server {id}")));
    }
    app.cache.catch_up().await?;
    let _permit = SEARCHES.acquire().await;
    let candidates: Vec<VolumeId> = {
        let volumes = app.cache.volumes();
        let rest = volumes.iter().filter(|it| Some(it.info.volume.0) > after && !it.is_empty());
        rest.map(|it| it.info.volume).take(CANDIDATES_MAX + 1).collect()
    };
    let (found, next) = app.run(async move |local| search(&local, &stat, CsId(id), candidates, limit).await).await?;
    let volumes = app.cache.volumes();
    let describe = |(volume, health, share): Found| {
        let info = &volumes.get(volume)?.info;
        let name = info.name.clone();
        let in_trash = trash::contains(info);
        Some(ServerVolume { id: volume.0, name, size: info.size, in_trash, health, share })
    };
    let items = found.into_iter().filter_map(describe).collect();
    Ok(Json(Page { items, next_cursor: next.map(|volume| cursor(&volume.0)), total: None }))
}

type Found = (VolumeId, VolumeHealth, DiskShare);

/// Returns the candidates that have data on `cs`, and the last one examined if others are left.
async fn search(
    local: &Local,
    stat: &ClusterStat,
    cs: CsId,
    candidates: Vec<VolumeId>,
    limit: usize,
) -> cairn_admin::Result<(Vec<Found>, Option<VolumeId>)> {
    let survey = Survey::new(local, stat);
    let started = Instant::now();
    let count = candidates.len();
    let mut censuses = std::pin::pin!(survey.censuses(candidates).enumerate());
    let mut found = Vec::new();
    while let Some((index, (volume, census))) = censuses.next().await {
        match census {
            Ok(census) => found.extend(census.disks.get(&cs).map(|share| (volume, census.health, *share))),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
        let is_full = found.len() == limit || index + 1 == CANDIDATES_MAX || started.elapsed() > SEARCH_TIME_MAX;
        if is_full && index + 1 < count {
            return Ok((found, Some(volume)));
        }
    }
    Ok((found, None))
}
