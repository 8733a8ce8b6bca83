//! What exports a volume, and what protects it. Targets, clients and policies name other volumes, so a tag-limited
//! token does not reach these routes.

use super::volumes::{VolumePath, with_volume};
use crate::prelude::*;
use cairn_admin::dependents::{self, Dependent};
use cairn_backup::policies::BackupPolicyInfo;
use cairn_bridge::mirror::{self, Mirror};
use cairn_bridge::replication::{self, Replication};
use cairn_iscsi::config::TargetInfo;
use cairn_nvme::config::Subsystem;
use cairn_policy::PolicyInfo;
use cairn_types::ClientId;
use cairn_wire::mds::SessionInfo;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(get_volume_exports = Nothing)).routes(routes!(get_volume_protection = Nothing))
}

/// What offers a volume or uses it.
#[derive(Default, Serialize, ToSchema)]
struct VolumeExports {
    /// The iSCSI targets, each with only the LUN of this volume.
    iscsi: Vec<TargetInfo>,
    /// The NVMe subsystems, each with only the namespaces of this volume.
    nvme: Vec<Subsystem>,
    /// The client that has it open for writing, and other NBD and vhost-user servers that were started with its name.
    clients: Vec<VolumeClient>,
    /// Hosts, Kubernetes nodes, HA resources and peers.
    consumers: Vec<VolumeConsumer>,
}

/// A client that serves a volume.
#[derive(Serialize, ToSchema)]
struct VolumeClient {
    id: u64,
    /// Name of its host.
    host: String,
    /// What it is, such as `nbd vm1`.
    purpose: String,
    /// True when it has the volume open for writing.
    holder: bool,
}

/// Something else that is set up to use a volume.
#[derive(Serialize, ToSchema)]
struct VolumeConsumer {
    /// `attachment`, `kubernetes`, `ha` or `peer`.
    kind: &'static str,
    /// Name of the host, the node, the resource or the peer.
    name: String,
    /// What follows `volume NAME` in a sentence.
    description: String,
}

/// The policies and the copies in other clusters that a volume has.
#[derive(Serialize, ToSchema)]
struct VolumeProtection {
    /// The first of `snapshot_policies`.
    snapshot_policy: Option<PolicyInfo>,
    /// The policies that take its snapshots.
    snapshot_policies: Vec<PolicyInfo>,
    /// The policies that back it up.
    backup_policies: Vec<BackupPolicyInfo>,
    replications: Vec<Replication>,
    mirrors: Vec<Mirror>,
}

/// Shows what exports a volume, and to whom.
#[utoipa::path(get, path = "/volumes/{volume}/exports", tag = "volumes", params(VolumePath),
    responses((status = 200, body = VolumeExports)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_volume_exports(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<Json<VolumeExports>> {
    let found = with_volume(&app, &caller.scope, path.volume, async |local, info| {
        Ok((dependents::of(&local.cluster, &info).await?, info))
    });
    let (all, info) = found.await?;
    let mut exports = VolumeExports::default();
    let mut holder = info.holder.map(|(client, _)| client);
    for dependent in all {
        let description = dependent.describe();
        let mut add =
            |kind, name| exports.consumers.push(VolumeConsumer { kind, name, description: description.clone() });
        match dependent {
            Dependent::Lun { target, .. } => {
                let mut target = cairn_iscsi::config::target(&app.handle, &target, false).await?;
                target.luns.retain(|lun| lun.volume_id == info.volume.0);
                exports.iscsi.push(target);
            }
            Dependent::Namespace { subsystem, .. } => {
                let mut subsystem = cairn_nvme::config::get(&app.handle, &subsystem).await?;
                subsystem.namespaces.retain(|namespace| namespace.volume_id == info.volume.0);
                exports.nvme.push(subsystem);
            }
            Dependent::Attachment { host, .. } | Dependent::Guest { host, .. } => add("attachment", host),
            Dependent::Publication { node, .. } => add("kubernetes", node),
            Dependent::HaResource { name, .. } => add("ha", name),
            Dependent::Export { peer } => add("peer", peer),
            Dependent::Forwarder(client) => holder = holder.or(Some(client)),
            Dependent::S3 | Dependent::Mirror { .. } | Dependent::Original | Dependent::Hidden(_) => {}
        }
    }
    exports.nvme.dedup_by(|a, b| a.name == b.name);
    let stat = app.cache.stat().await?;
    let serving = cairn_admin::clients::serving(&app.store, &stat.clients, &info).await?;
    exports.clients = clients(&stat.clients, &serving, holder);
    Ok(Json(exports))
}

fn clients(sessions: &[SessionInfo], serving: &[ClientId], holder: Option<ClientId>) -> Vec<VolumeClient> {
    let describe = |session: &SessionInfo| VolumeClient {
        id: session.client.0,
        host: session.host_name.clone(),
        purpose: session.purpose.clone(),
        holder: holder == Some(session.client),
    };
    sessions.iter().filter(|it| holder == Some(it.client) || serving.contains(&it.client)).map(describe).collect()
}

/// Shows the snapshot policies, the backup policies, the replications and the mirror of a volume.
#[utoipa::path(get, path = "/volumes/{volume}/protection", tag = "volumes", params(VolumePath),
    responses((status = 200, body = VolumeProtection)),
    extensions(("x-cairn" = json!(Rules::NONE.for_members()))))]
async fn get_volume_protection(
    Viewer(caller): Viewer,
    app: App,
    Path(path): Path<VolumePath>,
) -> ApiResult<Json<VolumeProtection>> {
    let store = app.store.clone();
    let found = with_volume(&app, &caller.scope, path.volume, async move |local, info| {
        let details = local.cluster.details(&[info.volume]).await?.remove(0);
        Ok((info.volume.0, details, cairn_policy::is_exempt(&store, &info).await?))
    });
    let (id, details, is_exempt) = found.await?;
    let policies = cairn_policy::list(&app.store).await?;
    let applying = cairn_policy::applying(&policies, &details).into_iter().filter(|_| !is_exempt);
    let info_of = |policy: &cairn_policy::Policy| policies.iter().find(|info| info.policy.name == policy.name).cloned();
    let snapshot_policies = Vec::from_iter(applying.filter_map(info_of));
    let mut protection = VolumeProtection {
        snapshot_policy: snapshot_policies.first().cloned(),
        snapshot_policies,
        backup_policies: cairn_backup::policies::list(&app.store).await?,
        replications: replication::list(&app.store).await?,
        mirrors: mirror::list(&app.store).await?,
    };
    protection.backup_policies.retain(|it| !is_exempt && it.policy.selects(&details));
    protection.replications.retain(|it| it.volume_id == id);
    protection.mirrors.retain(|it| it.volume_id == id);
    Ok(Json(protection))
}
