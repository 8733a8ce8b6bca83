//! The Controller service. Every call is idempotent, and runs to its end even if the caller stops waiting.

mod create;
mod parameters;
mod size;
mod snapshots;

pub use parameters::ParseSettings;

use crate::busy::Busy;
use crate::error::if_found;
use crate::names::{self, required};
use crate::proto::*;
use crate::rpc::Router;
use crate::{Error, Result, capability, publication};
use cairn_admin::volumes;
use cairn_service::{Handle, Local, Store};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::jobs::AGENT_PURPOSE;
use prost::Message;
use tokio::net::UnixListener;
use tonic::Code;

/// Serves the Identity and Controller services until `stop` completes.
///
/// # Errors
/// When the gRPC server fails.
pub async fn serve(
    handle: Handle,
    parse_settings: ParseSettings,
    listener: UnixListener,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    use controller_rpc::*;
    let mut router = Router::with_identity();
    let capabilities = GetCapabilitiesResponse::of(&[
        CREATE_DELETE_VOLUME,
        PUBLISH_UNPUBLISH_VOLUME,
        CREATE_DELETE_SNAPSHOT,
        CLONE_VOLUME,
        PUBLISH_READONLY,
        EXPAND_VOLUME,
        MODIFY_VOLUME,
    ]);
    router.add_constant("Controller/ControllerGetCapabilities", capabilities);
    let mut routes = Routes { router, handle, busy: Busy::default(), parse_settings };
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
    routes.router.serve(listener, stop).await
}

struct Routes {
    router: Router,
    handle: Handle,
    busy: Busy,
    parse_settings: ParseSettings,
}

impl Routes {
    /// Adds a method that runs on the client's thread.
    fn add<Q, R, M>(&mut self, name: &'static str, method: M)
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
        M: AsyncFn(&Controller, Q) -> Result<R> + Copy + Send + Sync + 'static,
    {
        let (handle, busy, parse_settings) = (self.handle.clone(), self.busy.clone(), self.parse_settings);
        self.router.add(name, move |request: Q| {
            let (store, busy) = (handle.store(), busy.clone());
            handle.run(async move |local: Local| {
                method(&Controller { local, store, busy, parse_settings }, request).await
            })
        });
    }
}

struct Controller {
    local: Local,
    store: Store,
    busy: Busy,
    parse_settings: ParseSettings,
}

impl Controller {
    async fn probe(&self, (): ()) -> Result<ProbeResponse> {
        Ok(ProbeResponse { ready: Some(self.local.client.is_served()) })
    }

    async fn volume(&self, id: &str) -> Result<VolumeInfo> {
        Ok(self.local.cluster.volume(required("the volume id", id)?).await?)
    }

    async fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<()> {
        let id = &request.volume_id;
        let _claim = self.busy.claim("volume", id)?;
        let Some(info) = if_found(self.volume(id).await)? else { return Ok(()) };
        let name = &info.name;
        if !volumes::get(&self.local, info.volume).await?.tags.contains_key(names::REQUEST_TAG) {
            return Err(Error::refused(format!("volume {name} was not created by this driver, so it is not deleted")));
        }
        if let Some(node) = publication::any_node(&self.store, id).await? {
            return Err(Error::refused(format!("volume {name} is published to node {node}")));
        }
        let snapshots = volumes::plan_delete(&self.local.cluster, &info, true, "").await?;
        if let Some(kept) =
            snapshots.iter().map(|snapshot| &snapshot.label.name).find(|name| !names::is_automatic(name))
        {
            return Err(Error::refused(format!("volume {name} has the snapshot {kept}, which must be deleted first")));
        }
        match if_found(volumes::delete(&self.local, &info, &snapshots).await) {
            // The merge of a deleted snapshot holds or freezes the volume for a moment.
            Err(error) if error.code() == Code::FailedPrecondition && !self.has_user(id).await? => {
                return Err(Error::new(Code::Aborted, error.to_string()));
            }
            other => other?,
        };
        tracing::info!("deleted volume {name}");
        Ok(())
    }

    /// True when a client other than an agent has the volume open for writing.
    async fn has_user(&self, id: &str) -> Result<bool> {
        let Some((holder, _)) = if_found(self.volume(id).await)?.and_then(|info| info.holder) else { return Ok(false) };
        let stat = cairn_admin::cluster::stat(&self.local.client).await?;
        Ok(stat.clients.iter().any(|it| it.client == holder && it.purpose != AGENT_PURPOSE))
    }

    async fn publish(&self, request: ControllerPublishVolumeRequest) -> Result<()> {
        let (id, node) = (&request.volume_id, required("the node id", &request.node_id)?);
        let capability = capability::check(request.volume_capability.as_ref())?;
        let _claim = self.busy.claim("volume", id)?;
        let info = self.volume(id).await?;
        let read_only = request.readonly || capability.is_read_only();
        publication::publish(&self.store, id, node, read_only, capability.is_shared()).await?;
        tracing::info!("published volume {} to node {node}", info.name);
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
        self.volume(&request.volume_id).await?;
        let refusal = volume_capabilities.iter().find_map(|capability| capability::check(Some(capability)).err());
        Ok(ValidateVolumeCapabilitiesResponse {
            confirmed: refusal.is_none().then_some(Confirmed { volume_capabilities }),
            message: refusal.map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    async fn expand(&self, request: ControllerExpandVolumeRequest) -> Result<ControllerExpandVolumeResponse> {
        let range = request.capacity_range.as_ref().ok_or_else(|| Error::invalid("the capacity range is missing"))?;
        let range = size::Range::new(Some(range))?;
        let _claim = self.busy.claim("volume", &request.volume_id)?;
        let info = self.volume(&request.volume_id).await?;
        let size = range.at_least(info.size)?;
        if size > info.size {
            volumes::grow(&self.local.cluster, info.volume, size).await?;
            tracing::info!("grew volume {} to {size} bytes", info.name);
        }
        // A raw block device must learn its new size, too.
        Ok(ControllerExpandVolumeResponse { capacity_bytes: size as i64, node_expansion_required: true })
    }

    async fn modify(&self, request: ControllerModifyVolumeRequest) -> Result<()> {
        let _claim = self.busy.claim("volume", &request.volume_id)?;
        let info = self.volume(&request.volume_id).await?;
        let change = self.change(&parameters::words(&request.mutable_parameters)).await?;
        Ok(volumes::set(&self.local.cluster, info.volume, change).await?)
    }
}
