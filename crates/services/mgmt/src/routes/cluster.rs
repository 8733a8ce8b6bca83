//! The summary of the cluster, its hosts, its metadata servers and its clients.

use crate::prelude::*;
use cairn_admin::cluster::{self, Client, Host, MetadataServer};
use cairn_admin::health::Verdict;
use cairn_hosts::disk_tasks::{self, HostSteps, NewMetadataServer};
use cairn_types::{ClientId, MdsId};
use cairn_wire::mds::CsState;
use std::collections::{BTreeMap, BTreeSet};

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(get_cluster = Nothing))
        .routes(routes!(get_cluster_health = Nothing))
        .routes(routes!(list_hosts = Nothing))
        .routes(routes!(add_metadata_server = Nothing, list_metadata_servers = Nothing))
        .routes(routes!(remove_metadata_server = Nothing))
        .routes(routes!(list_clients = Nothing))
        .routes(routes!(revoke_client = Nothing))
}

/// The summary of the cluster.
#[derive(Serialize, ToSchema)]
struct Cluster {
    name: String,
    id: String,
    /// `healthy`, `degraded`, `blocked`, `failed` or `unknown`.
    health: &'static str,
    /// Why automatic repair is suspended, if it is.
    copying_waits: Option<String>,
    /// Raw bytes of all chunk servers.
    capacity: u64,
    /// Raw bytes in use.
    used: u64,
    /// Raw bytes that are free on the chunk servers that are up.
    #[schema(required = false)]
    free: u64,
    /// Bytes that users can still write with the default replicas and failure domain.
    allocatable: u64,
    /// The same for an empty cluster.
    allocatable_capacity: u64,
    /// The sum of the sizes of all volumes, in bytes.
    provisioned: u64,
    /// The same without the volumes of the S3 store and of the trash.
    #[schema(required = false)]
    provisioned_listed: u64,
    /// Number of files and directories.
    inodes: u64,
    /// Number of volumes, without those of the S3 store and of the trash.
    volumes: usize,
    counts: ClusterCounts,
    /// Number of chunks in each state, and their `total`.
    chunks: BTreeMap<String, u64>,
    /// `OK`, `WARN` or `ERR` for each state of chunks.
    chunk_verdicts: BTreeMap<String, String>,
    stripes: cluster::Stripes,
}

/// The number of members. Dropped chunk servers do not count.
#[derive(Serialize, ToSchema)]
struct ClusterCounts {
    hosts: usize,
    servers: usize,
    /// Chunk servers that are active or draining.
    servers_up: usize,
    metadata_servers: usize,
    /// Metadata servers that answer the leader.
    metadata_servers_up: usize,
    clients: usize,
}

/// The outcome of a revocation.
#[derive(Serialize, ToSchema)]
struct Revoked {
    /// Chunk servers that could not be reached, and so have not fenced the client.
    unreachable_servers: Vec<u32>,
}

/// Shows health, space and counts.
#[utoipa::path(get, path = "/cluster", tag = "cluster", responses((status = 200, body = Cluster)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_cluster(_: Viewer, app: App) -> ApiResult<Json<Cluster>> {
    app.cache.catch_up().await?;
    let (stat, space) = app.cache.stat_and_space().await?;
    let servers = || stat.cs.iter().filter(|cs| cs.state != CsState::Dropped);
    let counts = ClusterCounts {
        hosts: servers().map(|cs| cs.location.host).collect::<BTreeSet<_>>().len(),
        servers: servers().count(),
        servers_up: servers().filter(|cs| cs.state.serves()).count(),
        metadata_servers: stat.mds.len(),
        metadata_servers_up: stat.mds.iter().filter(|mds| !stat.mds_silent.contains(&mds.mds)).count(),
        clients: stat.clients.len(),
    };
    let states = cluster::chunk_states(&stat);
    let volumes = app.cache.volumes();
    let chunks = states.iter().map(|(name, count, _)| (*name, *count)).chain([("total", stat.chunks.total)]);
    Ok(Json(Cluster {
        name: stat.name.clone(),
        id: stat.cluster.to_string(),
        health: cluster::health_word(&stat),
        copying_waits: stat.brake.clone(),
        capacity: stat.capacity,
        used: stat.used,
        free: cluster::free_bytes(&stat),
        stripes: space.stripes.into(),
        allocatable: space.free,
        allocatable_capacity: space.capacity,
        provisioned: volumes.provisioned(),
        provisioned_listed: volumes.listed_size(),
        inodes: stat.inodes,
        volumes: volumes.listed_count(),
        counts,
        chunks: chunks.map(|(name, count)| (name.to_owned(), count)).collect(),
        chunk_verdicts: states.iter().map(|(name, _, verdict)| (name.to_string(), verdict.to_string())).collect(),
    }))
}

/// Shows the health of the cluster with its reason, the volumes at risk and the next step.
#[utoipa::path(get, path = "/cluster/health", tag = "cluster", responses((status = 200, body = Verdict)))]
async fn get_cluster_health(_: Viewer, app: App) -> ApiResult<Json<Verdict>> {
    app.cache.verdict().await.map(Json)
}

/// Lists the hosts that have chunk servers, by name.
#[utoipa::path(get, path = "/hosts", tag = "cluster", params(PageQuery), responses((status = 200, body = Page<Host>)))]
async fn list_hosts(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Host>>> {
    let stat = app.cache.stat().await?;
    page.of(cluster::hosts(&stat), |host| (host.name.clone(), host.id.clone())).map(Json)
}

/// Lists the metadata servers.
#[utoipa::path(get, path = "/metadata-servers", tag = "servers", params(PageQuery),
    responses((status = 200, body = Page<MetadataServer>)))]
async fn list_metadata_servers(
    _: Viewer,
    app: App,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<MetadataServer>>> {
    let stat = app.cache.stat().await?;
    page.of(stat.mds.iter().map(|mds| MetadataServer::new(&stat, mds)).collect(), |mds| mds.id).map(Json)
}

/// Has a host add a metadata server, unless it has one. It answers when the server votes.
#[utoipa::path(post, path = "/metadata-servers", tag = "servers", request_body = NewMetadataServer,
    responses((status = 200, body = HostSteps)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("add", "a metadata server").records("host little_space port")))))]
async fn add_metadata_server(_: Admin, app: App, Json(new): Json<NewMetadataServer>) -> ApiResult<Json<HostSteps>> {
    app.run(async move |local| disk_tasks::add_metadata_server(&local, new).await).await.map(Json)
}

/// Removes a metadata server, and answers when it has left. It is refused if the others would have no quorum.
#[utoipa::path(delete, path = "/metadata-servers/{id}", tag = "servers", params(("id" = u64, Path)),
    responses((status = 204)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("remove", "metadata server $1")))))]
async fn remove_metadata_server(_: Admin, app: App, Path(id): Path<u64>) -> ApiResult<StatusCode> {
    app.run(async move |local| cairn_admin::metadata_servers::remove(&local.client, MdsId(id)).await).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the client sessions.
#[utoipa::path(get, path = "/clients", tag = "clients", params(PageQuery), responses((status = 200, body = Page<Client>)))]
async fn list_clients(_: Viewer, app: App, Query(page): Query<PageQuery>) -> ApiResult<Json<Page<Client>>> {
    page.of(app.cache.stat().await?.clients.iter().map(Client::from).collect(), |client| client.id).map(Json)
}

/// Ends a client's session by force, fences the client, and waits until its leases are released.
#[utoipa::path(delete, path = "/clients/{id}", tag = "clients", params(("id" = u64, Path)),
    responses((status = 200, body = Revoked)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("revoke", "client $1")))))]
async fn revoke_client(_: Admin, app: App, Path(id): Path<u64>) -> ApiResult<Json<Revoked>> {
    let servers =
        app.run(async move |local| cairn_admin::clients::revoke(&local.client, ClientId(id), || {}).await).await?;
    Ok(Json(Revoked { unreachable_servers: servers.iter().map(|cs| cs.0).collect() }))
}
