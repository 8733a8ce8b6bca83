//! Who may lease the data volume of a layer, and what follows when a lease comes back.

use crate::command::{Answer, Recipient};
use crate::handlers::LayerHandler;
use crate::layers::{self, arrivals, files, merge, receive};
use crate::nodes::sessions::Sessions;
use crate::storage::record::Inode;
use crate::storage::versioned::DataRole;
use crate::stripes::{self, pruning};
use crate::tx::Tx;
use crate::volume::{catalog, leases, locks};
use cairn_types::{ClientId, Epoch, InodeId, VolumeId};
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::layers::LayerState;
use cairn_wire::mds::{InodeKind, LeaseMode, MdsError, MdsReply, Push};

impl LayerHandler<'_> {
    pub(super) fn layer_acquire(&mut self, client: ClientId, data: VolumeId, mode: LeaseMode) -> Answer {
        let holds_head = |volume| has_lease_of_head(self.tx, &self.sessions, client, volume);
        let is_plain_file = layers::role(self.tx, data).is_none()
            && layers::extras(self.tx, data).head.is_none()
            && files::file_inode(self.tx, data).is_ok();
        let first_layer = (is_plain_file && mode == LeaseMode::Exclusive)
            .then(|| files::first_layer(self.tx, &self.fleet, data))
            .transpose()?;
        let mut merge = None;
        let (allowed, is_frozen) = match layers::role(self.tx, data) {
            None if first_layer.is_some() => (true, false),
            None => {
                (catalog::block_volume(self.tx, data).is_ok() && layers::extras(self.tx, data).head.is_none(), false)
            }
            Some(DataRole::NextHead(volume)) => (holds_head(volume), false),
            Some(DataRole::Shard(of, _)) if pruning::may_prune(self.tx, &self.sessions, client, of) => {
                (mode == LeaseMode::Exclusive, false)
            }
            Some(role @ (DataRole::Draft | DataRole::Shard(..))) => (
                mode == LeaseMode::Exclusive && stripes::repair::may_fill(self.tx, &self.sessions, client, data, role),
                false,
            ),
            Some(DataRole::Layer(id)) => match layers::layer(self.tx, id)? {
                layer if layer.state == LayerState::Head => (true, false),
                layer if layer.state == LayerState::Closing => (holds_head(layer.volume), false),
                layer if layer.state == LayerState::Receiving => {
                    (receive::receiver(self.tx, id) == Some(client), false)
                }
                layer if layer.state.cursor().is_some() => {
                    (mode == LeaseMode::Exclusive && arrivals::is_filler(self.tx, &self.sessions, client, id), true)
                }
                layer => {
                    merge = super::merge::merge_target(self.tx, &self.sessions, client, &layer)
                        .map(|parent| (parent, layer.clone()));
                    let may_write = merge.is_some()
                        || merge::may_rewrite(self.tx, &self.sessions, client, id, &layer)
                        || super::live_merge::may_write(self.tx, &self.sessions, client, id)
                        || pruning::may_write(self.tx, &self.sessions, client, id, &layer)
                        || crate::damage::listing::lacks_header(self.tx, &self.fleet, &self.upkeep, data);
                    (mode == LeaseMode::Exclusive && may_write, true)
                }
            },
        };
        if !allowed {
            // The caller reads the chain again.
            return Err(MdsError::NotFound(format!("{data} as a writable layer")));
        }
        if let Some((id, file)) = files::file_of_head(self.tx, data)
            .filter(|(id, _)| layers::role(self.tx, VolumeId::of_inode(*id)).is_none())
        {
            // It was bare when its holder opened it.
            leases::refuse_if_held(self.tx, &self.sessions, Some(client), VolumeId::of_inode(id), &file.lease)?;
        }
        let mut answer = self.leases().lease_acquire(client, data, mode)?;
        if let Some((id, head)) = first_layer {
            self.set_head(id, head);
        }
        if let Some(((id, parent), child)) = merge {
            super::merge::adopt_blocks(self, id, parent, &child);
        }
        self.note_data_past_eof(data);
        if let (true, MdsReply::Lease(grant)) = (is_frozen, &mut answer) {
            // Readers tolerate one epoch above the one they know, because revoking an agent fences with that epoch.
            let mut inode = layers::data_inode(self.tx, &self.sessions, data);
            inode.lease.epoch = Epoch(inode.lease.epoch.0 + 1);
            grant.epoch = inode.lease.epoch;
            crate::projects::end_if_handed_over(self.tx, data);
            self.tx.put_inode(InodeId(data.0), &inode);
        }
        Ok(answer)
    }

    /// A lease on `data` was given back.
    pub(crate) fn layer_released(&mut self, data: VolumeId, inode: &Inode) {
        let Some(DataRole::Layer(id)) = layers::role(self.tx, data) else {
            return;
        };
        let mut layer = layers::layer(self.tx, id).expect("a role names a layer that exists");
        match layer.state {
            LayerState::Closing if !inode.lease.unclean => {
                layer.state = LayerState::Frozen;
                self.set_layer(id, Some(&layer));
                self.stripes().seal_if_encoded(layer.volume);
                self.reconsider(Some(id), false);
                self.reconsider(layer.parent, false);
            }
            LayerState::Head if layer.parent.is_none() => self.thaw_if_uncut(id, &layer),
            LayerState::Head => self.reconsider(layer.parent, false),
            _ => {}
        }
    }

    /// Makes the holders of a volume read its chain again. A holder that has closed it gives its lease back.
    pub(crate) fn notify_holders(&mut self, volume: VolumeId) {
        let data = layers::head_data(self.tx, volume);
        for holder in layers::data_inode(self.tx, &self.sessions, data).lease.holders() {
            self.tx.push(Recipient::Session(holder), Push::LeaseRecall { volume: data, wanted: LeaseMode::Exclusive });
        }
    }

    /// Refuses while a volume is open or a snapshot of it is being taken.
    pub(crate) fn refuse_if_in_use(&mut self, volume: VolumeId) -> Result<(), MdsError> {
        let data = layers::head_data(self.tx, volume);
        let inode = layers::data_inode(self.tx, &self.sessions, data);
        leases::refuse_if_held(self.tx, &self.sessions, None, data, &inode.lease).map_err(|error| match error {
            MdsError::Held { holder, alive, .. } => MdsError::Held { volume, holder, alive },
            other => other,
        })?;
        locks::refuse_if_reader_is_aside(self.tx, &self.sessions, volume)?;
        match layers::extras(self.tx, volume).cut {
            Some(_) => Err(MdsError::Refused(format!(
                "a snapshot of {} is being taken; try again",
                crate::safeguards::label(self.tx, volume)
            ))),
            None => Ok(()),
        }
    }
}

/// Refuses a caller that would see only one layer of a volume.
pub(crate) fn refuse_if_layered(tx: &Tx, volume: VolumeId) -> Result<(), MdsError> {
    let inode = leases::volume_inode(tx, volume)?;
    files::refuse_if_layered_file(tx, volume, &inode)?;
    if inode.kind == InodeKind::Volume && layers::extras(tx, volume).encoding.is_some() {
        return Err(MdsError::Refused(format!(
            "{volume} is erasure-coded or compressed, and this program cannot read layers: open it through \
             cairn-export, or with `cairn nbd serve`"
        )));
    }
    if inode.kind == InodeKind::Volume
        && layers::head(tx, volume).is_some_and(|(_, head)| Encryption::of_marker(&head.marker).is_some())
    {
        return Err(MdsError::Refused(format!(
            "{volume} is encrypted, and this program cannot decrypt it: open it through cairn-export, or with \
             `cairn nbd serve`"
        )));
    }
    let is_layer = inode.is_hidden() && !cairn_wire::mds::archive::is_archive(volume);
    if inode.kind == InodeKind::Volume && (is_layer || layers::extras(tx, volume).head.is_some()) {
        return Err(MdsError::Refused(format!(
            "{volume} has snapshots or is a clone, and this program cannot read layers: open it through \
             cairn-export, or with `cairn nbd serve`"
        )));
    }
    Ok(())
}

fn has_lease_of_head(tx: &Tx, sessions: &Sessions, client: ClientId, volume: VolumeId) -> bool {
    let is_held = || {
        layers::data_inode(tx, sessions, layers::head_data(tx, volume)).lease.holders().any(|holder| holder == client)
    };
    files::layer_owner(tx, volume).is_ok() && is_held()
}
