//! Exports: volumes and snapshots that a peer may attach.

use crate::net::link::IfBusy;
use crate::net::message::{Description, Purpose, Request};
use crate::peers;
use crate::site::{Site, optional};
use crate::tracked::{self, Role};
use cairn_admin::{Error, Result, sectors};
use cairn_layers::admin::Target;
use cairn_macros::boxed;
pub(crate) use cairn_records::exports::{Export, PREFIX, key};
use cairn_service::{Batch, Store};
use cairn_types::{GlobalId, VolumeId};
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) async fn all(store: &Store) -> Result<Vec<Export>> {
    Ok(store.list(PREFIX).await?.into_iter().map(|stored| stored.value).collect())
}

/// An export to or from a peer.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PeerExport {
    /// The name of the volume or snapshot in this cluster.
    pub name: String,
    /// Its id in all clusters.
    pub global_id: String,
    /// `out` if the data is in this cluster, `in` if it is in the peer.
    pub direction: &'static str,
    /// The other cluster.
    pub peer: String,
    /// True when it cannot be written through this export.
    pub read_only: bool,
    /// True while the volume moves along this export.
    pub moving: bool,
}

/// An export to create.
#[derive(Clone, Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPeerExport {
    /// A volume, or a snapshot as `VOLUME@NAME`.
    pub name: String,
    /// The peer.
    pub to: String,
    /// Does not let the peer write. A snapshot is always read-only.
    #[serde(default)]
    pub read_only: bool,
}

fn show(export: Export, peer: String) -> PeerExport {
    let Export { name, global_id, read_only, is_for_move, .. } = export;
    PeerExport { name, global_id, direction: "out", peer, read_only, moving: is_for_move }
}

/// Lets a peer attach a volume or snapshot. It appears there as a volume of the same name.
#[boxed]
pub async fn create(site: &Site, new: NewPeerExport) -> Result<PeerExport> {
    let peer = site.peer_named(&new.to).await?;
    let (export, size) = match site.cluster.resolve(&new.name).await? {
        Target::Volume(info) => {
            let tracked = site.primary(&info.volume.0.to_string()).await?;
            crate::moves::refuse_if_moving(site, &tracked).await?;
            (Export::of(&tracked, &peer.fingerprint, new.read_only), info.size)
        }
        Target::Snapshot(snapshot) => {
            cairn_admin::snapshots::finish(&site.cluster, &snapshot).await?;
            let export = Export {
                peer: peer.fingerprint.clone(),
                global_id: GlobalId { cluster: site.id(), id: snapshot.layer.0 }.to_string(),
                name: format!("{}@{}", snapshot.volume_name, snapshot.label.name),
                volume: snapshot.volume.0,
                layer: Some(snapshot.layer.0),
                read_only: true,
                is_for_move: false,
            };
            (export, snapshot.size)
        }
    };
    if !export.read_only && site.store.get::<Export>(&export.key()).await?.is_some_and(|old| old.value.read_only) {
        let advice = "delete that export to make a writable one";
        return Err(cairn_admin::Error::Exists(format!(
            "{} is exported read-only to {} already; {advice}",
            export.name, peer.name
        )));
    }
    let global_id = export.global_id.clone();
    let name = export.name.clone();
    let settings = Settings::default();
    // A move may later fill the volume that stands for this one.
    let encryption = site.cluster.encryption(export.chain_of()).await?.filter(|_| export.layer.is_none());
    let sector_size = sectors::of(&site.cluster, VolumeId(export.volume)).await?;
    let tags = sector_size.into_iter().map(|size| (sectors::TAG.to_owned(), size.to_owned())).collect();
    let volume = Description {
        global_id,
        name,
        size,
        template: None,
        settings,
        qos: Default::default(),
        is_compressed: false,
        tags,
        is_home: true,
        encryption,
        succession: None,
    };
    let purpose = Purpose::Export { read_only: export.read_only };
    site.connect_with(&peer, IfBusy::Wait).await?.call(&Request::Prepare { volume, purpose }).await?;
    site.store.commit(Batch::new().put(export.key(), &export)).await?;
    Ok(show(export, peer.name))
}

/// The exports of this cluster and those to it, by name.
#[boxed]
pub async fn list(site: &Site) -> Result<Vec<PeerExport>> {
    let peers = peers::all(&site.store).await?;
    let mut found = Vec::new();
    for mut export in all(&site.store).await? {
        let Some(info) = optional(site.info(VolumeId(export.volume)).await)? else { continue };
        export.name = if export.layer.is_some() { export.name } else { info.name };
        let peer = peers::name_of(&peers, &export.peer);
        found.push(show(export, peer));
    }
    for tracked in tracked::all(&site.store).await? {
        let Role::Remote { peer, read_only, is_arriving } = &tracked.role else { continue };
        let Some(info) = optional(site.info(tracked.id()).await)? else { continue };
        let name = info.name;
        let peer = peers::name_of(&peers, peer);
        let read_only = *read_only;
        let moving = *is_arriving;
        found.push(PeerExport { name, global_id: tracked.global_id, direction: "in", peer, read_only, moving });
    }
    found.sort_by(|a, b| (&a.name, &a.peer).cmp(&(&b.name, &b.peer)));
    Ok(found)
}

/// Withdraws the exports of a volume or snapshot at once, also from clients that use them. Returns notes for the user.
#[boxed]
pub async fn delete(site: &Site, name: &str, to: Option<&str>) -> Result<Vec<String>> {
    let target = optional(site.cluster.resolve(name).await)?.map(|target| target.chain_of());
    let mut exports = all(&site.store).await?;
    exports.retain(|it| target.map_or(it.name == name, |target| target == it.chain_of()) || it.global_id == name);
    if let Some(to) = to {
        let peer = site.peer_named(to).await?;
        exports.retain(|export| export.peer == peer.fingerprint);
    }
    if exports.is_empty() {
        return Err(Error::NotFound(format!("this cluster has no such export of `{name}`")));
    }
    if let Some(ChainOf::Volume(volume)) = target {
        crate::moves::refuse_if_moving(site, &site.tracked_by_id(volume).await?).await?;
    }
    site.store.commit(exports.iter().fold(Batch::new(), |batch, export| batch.delete(export.key()))).await?;
    let mut notes = Vec::new();
    for Export { peer, global_id, .. } in exports {
        if let Ok(peer) = site.peer(&peer).await {
            notes.extend(site.notify(&peer, Request::Withdraw { global_id, is_exported: false }).await);
        }
    }
    Ok(notes)
}
