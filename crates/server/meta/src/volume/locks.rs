//! Locks and aliases of block volumes, which services set as keys of their table. Format: `docs/formats/bridge.md`.
//!
//! Only the keys matter here, never their values. A cluster below level 3 has no such keys.

use crate::state::Meta;
use crate::storage::kv::Kv;
use crate::storage::versioned::DataRole;
use cairn_types::{ClientId, GlobalId, VolumeId};
use cairn_wire::mds::layers::LayerState;
use cairn_wire::mds::services::{Entry, ServiceReply, ServiceRequest};
use cairn_wire::mds::{MdsError, MdsReply};

/// Aliases of one global id that are looked at. All but one name deleted volumes.
const ALIASES_MAX: u32 = 64;

impl<K: Kv> Meta<K> {
    fn service_entries(&self, request: ServiceRequest) -> Vec<Entry> {
        match self.service_query(&request) {
            Ok(MdsReply::Service(ServiceReply::Entries { entries, .. })) => entries,
            _ => Vec::new(),
        }
    }

    /// Refuses a locked volume to all but the client that maintains it and agents that run a job.
    pub(crate) fn refuse_if_locked(&self, client: ClientId, volume: VolumeId) -> Result<(), MdsError> {
        let get = |prefix: &str| self.service_entries(ServiceRequest::Get { key: format!("{prefix}/{}", volume.0) });
        if get("volume-lock").is_empty()
            || get("volume-unlock").iter().any(|entry| entry.owner == Some(client))
            || self.unfinished_jobs().any(|job| job.info.owner == Some(client))
        {
            return Ok(());
        }
        Err(MdsError::Refused(format!(
            "{volume} is locked: it is a replica, a side of a mirror or a policy's copy, or stands for a volume of \
             another cluster. Its snapshots can be read and cloned; see `cairn replication list` and \
             `cairn export list`"
        )))
    }

    /// True for a side of a mirror. It is locked so that nobody writes to one side only, but it takes snapshots.
    pub(crate) fn is_mirrored(&self, volume: VolumeId) -> bool {
        !self.service_entries(ServiceRequest::Get { key: format!("volume-mirror/{}", volume.0) }).is_empty()
    }

    /// The same for the data volume of a lease. Only the head of a volume is covered.
    pub(crate) fn refuse_if_head_is_locked(&self, client: ClientId, data: VolumeId) -> Result<(), MdsError> {
        match self.role(data) {
            None => self.refuse_if_locked(client, data),
            Some(DataRole::Layer(id)) => match self.layer(id) {
                Ok(layer) if layer.state == LayerState::Head => self.refuse_if_locked(client, layer.volume),
                _ => Ok(()),
            },
            Some(_) => Ok(()),
        }
    }

    /// The volume that came from another cluster with this global id.
    pub(crate) fn volume_by_alias(&self, text: &str) -> Option<MdsReply> {
        let prefix = format!("volume-alias/{}/", GlobalId::parse(text)?);
        let request = ServiceRequest::List { prefix: prefix.clone(), after: String::new(), limit: ALIASES_MAX };
        self.service_entries(request).iter().find_map(|entry| {
            let volume = VolumeId(entry.key.strip_prefix(&prefix)?.parse().ok()?);
            Some(MdsReply::Volume(self.volume_info(volume, &self.block_volume(volume).ok()?)))
        })
    }
}
