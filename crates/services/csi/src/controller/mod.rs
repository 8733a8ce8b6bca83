//! The Controller service. Every call is idempotent, and runs to its end even if the caller stops waiting.

mod admission;
mod capacity;
mod create;
mod deletion;
mod directories;
mod directory_snapshots;
mod directory_trash;
mod groups;
mod listing;
mod parameters;
mod size;
mod snapshots;

pub use parameters::ParseSettings;

use crate::busy::Busy;
use crate::names::{self, required};
use crate::proto::*;
use crate::publication::Access;
use crate::rpc::{Identity, Router};
use crate::{Error, Result, capability, presence, publication};
use cairn_admin::volumes;
use cairn_service::{Handle, Local, Store};
use cairn_wire::mds::VolumeInfo;
use prost::Message;
use std::sync::Arc;
use tokio::net::UnixListener;
use tonic::Code;

/// How the controller is configured.
#[derive(Clone, Debug)]
pub struct Settings {
    pub identity: Identity,
    /// Reads the parameters of a class.
    pub parse: ParseSettings,
    /// The absolute path of the directory in which file volumes are created.
    pub files_dir: String,
}

/// Serves the Identity, Controller and GroupController services until `stop` completes.
///
/// # Errors
/// When the gRPC server fails.
pub async fn serve(
    handle: Handle,
    settings: Settings,
    listener: UnixListener,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    use controller_rpc::*;
    let mut router = Router::with_identity(&settings.identity);
    let capabilities = GetCapabilitiesResponse::of(&[
        CREATE_DELETE_VOLUME,
        PUBLISH_UNPUBLISH_VOLUME,
        GET_CAPACITY,
        CREATE_DELETE_SNAPSHOT,
        LIST_SNAPSHOTS,
        CLONE_VOLUME,
        PUBLISH_READONLY,
        EXPAND_VOLUME,
        MODIFY_VOLUME,
    ]);
    router.add_constant("Controller/ControllerGetCapabilities", capabilities);
    let of_groups = GetCapabilitiesResponse::of(&[group_rpc::CREATE_DELETE_GET_VOLUME_GROUP_SNAPSHOT]);
    router.add_constant("GroupController/GroupControllerGetCapabilities", of_groups);
    let mut routes = Routes { router, handle, busy: Busy::default(), settings: Arc::new(settings) };
    routes.add("Identity/Probe", Controller::probe);
    routes.add("Controller/CreateVolume", Controller::create_volume);
    routes.add("Controller/DeleteVolume", Controller::delete_volume);
    routes.add("Controller/ControllerPublishVolume", Controller::publish);
    routes.add("Controller/ControllerUnpublishVolume", Controller::unpublish);
    routes.add("Controller/ValidateVolumeCapabilities", Controller::validate);
    routes.add("Controller/ControllerExpandVolume", Controller::expand);
    routes.add("Controller/ControllerModifyVolume", Controller::modify);
    routes.add("Controller/CreateSnapshot", Controller::create_snapshot);
    routes.add("Controller/DeleteSnapshot", Controller::delete_snapshot);
    routes.add("Controller/ListSnapshots", Controller::list_snapshots);
    routes.add("Controller/GetCapacity", Controller::capacity);
    routes.add("GroupController/CreateVolumeGroupSnapshot", Controller::create_group_snapshot);
    routes.add("GroupController/GetVolumeGroupSnapshot", Controller::get_group_snapshot);
    routes.add("GroupController/DeleteVolumeGroupSnapshot", Controller::delete_group_snapshot);
    let Routes { router, handle, busy, settings } = routes;
    tokio::select! {
        biased;
        served = router.serve(listener, stop) => served,
        never = expire_directories(&handle, &busy, &settings) => never,
    }
}

async fn expire_directories(handle: &Handle, busy: &Busy, settings: &Arc<Settings>) -> ! {
    loop {
        let store = handle.store();
        let busy = busy.clone();
        let settings = Arc::clone(settings);
        let expire = async move |local: Local| Controller { local, store, busy, settings }.expire_directories().await;
        if let Err(error) = handle.run(expire).await {
            tracing::warn!("could not expire the trash of file volumes: {error}");
        }
        tokio::time::sleep(directory_trash::EXPIRY_PERIOD).await;
    }
}

struct Routes {
    router: Router,
    handle: Handle,
    busy: Busy,
    settings: Arc<Settings>,
}

impl Routes {
    /// Adds a method that runs on the client's thread.
    fn add<Q, R, M>(&mut self, name: &'static str, method: M)
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        M: AsyncFn(&Controller, Q) -> Result<R> + Copy + Send + Sync + 'static,
    {
        let handle = self.handle.clone();
        let busy = self.busy.clone();
        let settings = Arc::clone(&self.settings);
        self.router.add(name, move |request: Q| {
            let store = handle.store();
            let busy = busy.clone();
            let settings = Arc::clone(&settings);
            handle.run(async move |local: Local| method(&Controller { local, store, busy, settings }, request).await)
        });
    }
}

struct Controller {
    local: Local,
    store: Store,
    busy: Busy,
    settings: Arc<Settings>,
}

impl Controller {
    async fn probe(&self, (): ()) -> Result<ProbeResponse> {
        Ok(ProbeResponse { ready: Some(self.local.client.is_served()) })
    }

    /// The block volume with this id, unless its claim was deleted.
    async fn volume(&self, id: &str) -> Result<VolumeInfo> {
        let info = self.local.cluster.volume(required("the volume id", id)?).await?;
        let missing = |error| Error::new(Code::NotFound, format!("volume {id} does not exist any more: {error}"));
        cairn_admin::trash::check_outside(&info.name).map_err(missing)?;
        if self.is_retired(&info).await? {
            return Err(Error::new(Code::NotFound, format!("volume {id} does not exist; only its snapshots are left")));
        }
        Ok(info)
    }

    /// Checks that a volume of either kind exists.
    async fn require(&self, id: &str) -> Result<()> {
        match names::directory(id) {
            Some(path) => self.directory(path).await.map(drop),
            None => self.volume(id).await.map(drop),
        }
    }

    async fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<()> {
        let id = required("the volume id", &request.volume_id)?;
        let _claim = self.busy.claim("volume", id)?;
        match names::directory(id) {
            Some(path) => self.delete_directory(id, path).await,
            None => self.delete_block_volume(id).await,
        }
    }

    /// All handles that name a block volume, its number first.
    async fn aliases(&self, id: &str) -> Result<Vec<String>> {
        if names::directory(id).is_some() {
            return Ok(Vec::new());
        }
        let info = self.local.cluster.volume(id).await?;
        let global_id = cairn_admin::volumes::get(&self.local, info.volume).await?.global_id;
        Ok(vec![info.volume.0.to_string(), info.name, global_id])
    }

    async fn publish(&self, request: ControllerPublishVolumeRequest) -> Result<()> {
        let id = required("the volume id", &request.volume_id)?;
        let node = required("the node id", &request.node_id)?;
        let capability = capability::check_for(id, request.volume_capability.as_ref())?;
        let _claim = self.busy.claim("volume", id)?;
        self.require(id).await?;
        presence::require_node(&self.local, &self.store, node).await?;
        let multi_writer = capability.is_multi_writer() || names::directory(id).is_some();
        let read_only = request.readonly || capability.is_read_only();
        let shared = capability.is_shared();
        let access = Access { read_only, shared, multi_writer };
        let handles = self.aliases(id).await?;
        // Requests under two handles must not both pass the check.
        let _claim_of_all = handles.first().map(|number| self.busy.claim("publication", number)).transpose()?;
        publication::check_aliases(&self.store, id, &handles, access).await?;
        publication::publish(&self.store, id, node, access).await?;
        tracing::info!("published volume {id} to node {node}");
        Ok(())
    }

    async fn unpublish(&self, request: ControllerUnpublishVolumeRequest) -> Result<()> {
        let id = required("the volume id", &request.volume_id)?;
        let node = Some(request.node_id.as_str()).filter(|node| !node.is_empty());
        let _claim = self.busy.claim("volume", id)?;
        publication::unpublish(&self.local.client, &self.store, id, node).await
    }

    async fn validate(&self, request: ValidateVolumeCapabilitiesRequest) -> Result<ValidateVolumeCapabilitiesResponse> {
        let volume_capabilities = request.volume_capabilities;
        if volume_capabilities.is_empty() {
            return Err(Error::invalid("the volume capabilities are missing"));
        }
        self.require(&request.volume_id).await?;
        let refusal =
            volume_capabilities.iter().find_map(|it| capability::check_for(&request.volume_id, Some(it)).err());
        Ok(ValidateVolumeCapabilitiesResponse {
            confirmed: refusal.is_none().then_some(Confirmed { volume_capabilities }),
            message: refusal.map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    async fn expand(&self, request: ControllerExpandVolumeRequest) -> Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.as_ref().ok_or_else(|| Error::invalid("the capacity range is missing"))?;
        let range = size::Range::new(Some(range))?;
        let _claim = self.busy.claim("volume", &request.volume_id)?;
        if let Some(path) = names::directory(&request.volume_id) {
            let capacity_bytes = self.expand_directory(path, range).await? as i64;
            return Ok(ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: false });
        }
        let info = self.volume(&request.volume_id).await?;
        let size = range.at_least(info.size)?;
        if size > info.size {
            volumes::grow(&self.local.cluster, info.volume, size).await.map_err(|error| match Error::from(error) {
                // After that code the resizer insists on this size, even when the claim is corrected.
                error if error.code() == Code::ResourceExhausted => Error::new(Code::OutOfRange, error.to_string()),
                error => error,
            })?;
            tracing::info!("grew volume {} to {size} bytes", info.name);
        }
        // A raw block device must learn its new size, too.
        Ok(ControllerExpandVolumeResponse { capacity_bytes: size as i64, node_expansion_required: true })
    }

    async fn modify(&self, request: ControllerModifyVolumeRequest) -> Result<()> {
        let _claim = self.busy.claim("volume", &request.volume_id)?;
        if let Some(path) = names::directory(&request.volume_id) {
            return self.modify_directory(path, parameters::words(&request.mutable_parameters)).await;
        }
        let info = self.volume(&request.volume_id).await?;
        let change = self.change(&parameters::words(&request.mutable_parameters)).await?;
        Ok(volumes::set(&self.local.cluster, info.volume, change).await?)
    }
}
