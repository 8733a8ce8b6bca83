//! Files with layers: their leases, sizes and deletion. Design: `docs/design/file-layers.md`.
//!
//! The inode keeps the size of the file. The size of the head is the file's *capacity*, which only grows.

use super::reply;
use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::layers::{self, cut};
use crate::namespace;
use crate::nodes::fleet::Fleet;
use crate::nodes::sessions::Sessions;
use crate::state::Meta;
use crate::storage::keys;
use crate::storage::record::{Inode, Policy};
use crate::storage::versioned::{CutMember, DataRole, Layer, VolumeExtras};
use crate::stripes;
use crate::tx::Tx;
use crate::volume::{catalog, chunks, leases};
use cairn_types::{BLOCK_SIZE_U64, ClientId, InodeId, LayerId, VolumeId};
use cairn_wire::mds::compression::COMPRESSED_FILE_SIZE_MIN;
use cairn_wire::mds::encryption::Encryption;
use cairn_wire::mds::file_layers::{FileLayerRequest, FileLayers, SEALED_FILE_SIZE_MIN};
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, LayerReply, LayerState, Marker};
use cairn_wire::mds::small_files::is_pack;
use cairn_wire::mds::{InodeKind, LIST_MAX, MdsError, MdsReply};

/// The capacity of a file is a multiple of this.
pub(crate) const CAPACITY_STEP: u64 = 256 << 20;
/// What the marker of an unencrypted file has in these bytes, so that a recovery does not take it for a block volume.
const FILE_TAG: [u8; 8] = *b"CAIRNFL\x01";
const FILE_TAG_BYTES: std::ops::Range<usize> = 16..24;

/// The marker for the first layer of a volume or a file.
pub(super) fn tag_marker(tx: &Tx, owner: VolumeId, mut marker: Marker) -> Marker {
    if tx.level() >= crate::recover::FILES_LEVEL && is_file(tx, InodeId(owner.0)) {
        marker[FILE_TAG_BYTES].copy_from_slice(&FILE_TAG);
    }
    marker
}

/// True for a marker that only the chain of a file can have.
pub(crate) fn is_file_marker(tx: &Tx, marker: &Marker) -> bool {
    let Some(Encryption { key, salt }) = Encryption::of_marker(marker) else {
        return marker[FILE_TAG_BYTES] == FILE_TAG;
    };
    // The salt of a block volume is random, and that of a file begins with the id of the cluster.
    salt[..8] == namespace::storage::encryption_for(tx, VolumeId(0), key).salt[..8]
}

/// A capacity that covers `end` and leaves space to grow.
pub(crate) fn capacity_for(end: u64) -> u64 {
    let end = end.clamp(1, LAYERED_SIZE_MAX);
    (end + end / 8).next_multiple_of(CAPACITY_STEP).min(LAYERED_SIZE_MAX)
}

/// The size of a layer that holds a file of `size` bytes.
pub(crate) fn whole_blocks(size: u64) -> u64 {
    size.max(1).next_multiple_of(BLOCK_SIZE_U64)
}

fn too_large(file: VolumeId) -> MdsError {
    MdsError::Refused(format!("{} extends beyond 1 PiB, the limit for clones and encoding", InodeId(file.0)))
}

impl Meta {
    /// True for a regular file that can be opened.
    pub fn is_file(&self, id: InodeId) -> bool {
        is_file(&self.tx, id)
    }
}

impl LayerHandler<'_> {
    pub(super) fn file_layer_call(&mut self, client: ClientId, request: FileLayerRequest) -> Answer {
        match request {
            FileLayerRequest::Get { file } => file_layers(self.tx, file),
            FileLayerRequest::HasAppends { file } => super::tails::has_appends(self.tx, file),
            FileLayerRequest::Reserve { file, end } => self.reserve(client, file, end),
            FileLayerRequest::Clone { source, parent, name, basis } => {
                self.namespace().clone_inode(client, source, parent, &name, Some(basis))
            }
        }
    }

    pub(super) fn set_head(&mut self, id: LayerId, head: Layer) {
        self.set_layer(id, Some(&head));
        self.change_extras(head.volume, |extras| extras.head = Some(id));
    }

    /// Gives an empty file a head in a data volume of its own, so that no merge makes it plain.
    pub(crate) fn new_file_root(&mut self, file: VolumeId, policy: Policy, marker: Marker) {
        let data = self.create_data(policy);
        self.set_head(LayerId(data.0), root(file, data, marker, capacity_for(0)));
    }

    fn reserve(&mut self, client: ClientId, file: VolumeId, end: u64) -> Answer {
        let inode = file_inode(self.tx, file)?;
        // The holder of a bare file keeps that lease beside the one of the head, which it takes next.
        if let Some(key) = namespace::storage::key_of(self.tx, InodeId(file.0))
            && (end, inode.lease.exclusive, layers::role(self.tx, file)) == (0, Some(client), None)
        {
            if layers::extras(self.tx, file).head.is_none() {
                self.namespace().encrypt_new_file(file, inode.policy, key);
            }
            return file_layers(self.tx, file);
        }
        if !holds_head(self.tx, &self.sessions, client, file) {
            return Err(MdsError::StaleEpoch {
                volume: file,
                current: layers::data_inode(self.tx, &self.sessions, layers::head_data(self.tx, file)).lease.epoch,
            });
        }
        let (id, mut head) = layers::head(self.tx, file).map_or_else(|| first_layer(self.tx, &self.fleet, file), Ok)?;
        if end > head.size {
            head.size = capacity_for(end);
            head.span = head.size;
        }
        self.set_head(id, head);
        file_layers(self.tx, file)
    }

    /// The lease of a data volume may have ended. If it is the head of a file without names, that file is freed.
    pub(crate) fn free_file_of_head(&mut self, data: VolumeId) {
        if let Some((id, file)) = file_of_head(self.tx, data) {
            self.namespace().free_if_orphan(id, file);
        }
    }

    /// Drops the layers and settings of a file or directory without names, handles and holders. Returns true when its
    /// inode must stay: its head is still held, or it lives on as the data volume of a layer.
    pub(crate) fn free_layers(&mut self, id: InodeId, inode: &Inode) -> bool {
        let file = VolumeId::of_inode(id);
        let VolumeExtras { head, cut, .. } = layers::extras(self.tx, file);
        let is_data = layers::role(self.tx, file).is_some();
        if head.is_some()
            && !layers::data_inode(self.tx, &self.sessions, layers::head_data(self.tx, file)).lease.is_free()
        {
            self.notify_holders(file);
            return true;
        }
        if let Some(cut) = cut {
            self.cut_abort(cut, "the file was deleted").expect("an abort is never refused");
        }
        self.change_extras(file, |extras| *extras = VolumeExtras::default());
        if is_data {
            let mut data = inode.clone();
            data.kind = InodeKind::Volume;
            data.nlink = 1;
            self.tx.globals.inodes -= 1;
            self.tx.put_inode(id, &data);
        }
        let below = head.and_then(|head| self.drop_layer(head));
        self.reconsider(below, true);
        is_data
    }

    /// Makes a file plain again that got its first layer for a cut which was then aborted, and a block volume that a
    /// live merge has left with one layer.
    pub(super) fn thaw_if_uncut(&mut self, id: LayerId, head: &Layer) {
        let is_idle = |inode: Inode| inode.lease.is_free() && !inode.lease.unclean;
        let has_live_merges = crate::redundancy::reserve::is_enabled(self.tx);
        let owner = if has_live_merges { layer_owner(self.tx, head.volume) } else { file_inode(self.tx, head.volume) };
        if head.data == head.volume && layers::extras(self.tx, head.volume).cut.is_none() && owner.is_ok_and(is_idle) {
            self.thaw(id, head);
        }
    }

    /// Keeps the layer that a cut freezes from being merged away until the cut ends, and notes the size of its file.
    pub(super) fn pin(&mut self, layer: LayerId, size: u64) {
        self.tx.put_row(&keys::one(keys::PIN, layer.0), &size);
    }

    pub(super) fn unpin(&mut self, layer: LayerId) {
        if pinned_size(self.tx, layer).is_some() {
            self.tx.delete(&keys::one(keys::PIN, layer.0));
            self.reconsider(Some(layer), false);
        }
    }
}

/// The inode of a regular file.
pub(crate) fn file_inode(tx: &Tx, file: VolumeId) -> Result<Inode, MdsError> {
    let inode = leases::volume_inode(tx, file).ok().filter(|inode| inode.kind == InodeKind::File);
    inode.ok_or_else(|| MdsError::NotFound(InodeId(file.0).to_string()))
}

pub(crate) fn is_file(tx: &Tx, id: InodeId) -> bool {
    !is_pack(VolumeId::of_inode(id)) && file_inode(tx, VolumeId::of_inode(id)).is_ok()
}

/// The inode of something that may have layers: a block volume or a file.
pub(crate) fn layer_owner(tx: &Tx, volume: VolumeId) -> Result<Inode, MdsError> {
    catalog::block_volume(tx, volume).or_else(|error| file_inode(tx, volume).map_err(|_| error))
}

/// The name of a block volume or file in jobs and events.
pub(crate) fn owner_name(tx: &Tx, volume: VolumeId) -> String {
    match layer_owner(tx, volume) {
        _ if is_pack(volume) => crate::packs::name(volume),
        Ok(inode) if inode.kind == InodeKind::File => format!("file {}", InodeId(volume.0)),
        Ok(inode) => String::from_utf8_lossy(&inode.text).into_owned(),
        Err(_) => volume.to_string(),
    }
}

/// True for a file whose content is not simply the volume with its id.
pub(crate) fn is_layered_file(tx: &Tx, id: InodeId, inode: &Inode) -> bool {
    let file = VolumeId::of_inode(id);
    inode.kind == InodeKind::File && (layers::extras(tx, file).head.is_some() || layers::role(tx, file).is_some())
}

/// True for a file that stays replicated whatever its encoding. One that was sealed before stays so.
pub(crate) fn is_small_file(tx: &Tx, volume: VolumeId) -> bool {
    let is_compressed = || layers::extras(tx, volume).encoding.is_some_and(|it| it.compression.is_on());
    let is_small = |size: u64| size < SEALED_FILE_SIZE_MIN && (size < COMPRESSED_FILE_SIZE_MIN || !is_compressed());
    file_inode(tx, volume).is_ok_and(|inode| is_small(inode.size))
        && layers::layers_of(tx, volume).all(|(_, layer)| stripes::sealed(tx, layer.data).is_none())
}

pub(super) fn file_layers(tx: &Tx, file: VolumeId) -> Answer {
    let inode = file_inode(tx, file)?;
    let head = layers::head(tx, file).map(|(_, head)| head);
    if head.is_none() && layers::role(tx, file).is_some() {
        let id = InodeId(file.0);
        return Err(MdsError::Refused(format!("{id} was deleted before the metadata were recovered; remove it")));
    }
    reply(LayerReply::File(FileLayers {
        head: head.as_ref().map(|head| head.data),
        has_cut: layers::extras(tx, file).cut.is_some(),
        encryption: match &head {
            Some(head) => Encryption::of_marker(&head.marker),
            None => namespace::storage::key_of(tx, InodeId(file.0))
                .map(|key| namespace::storage::encryption_for(tx, file, key)),
        },
        size: inode.size,
        capacity: head.map_or(0, |head| head.size),
        remains: inode.lease.remains,
    }))
}

/// Refuses a caller that would take the first layer of a file for its content.
pub(super) fn refuse_if_layered_file(tx: &Tx, file: VolumeId, inode: &Inode) -> Result<(), MdsError> {
    let id = InodeId(file.0);
    if is_layered_file(tx, id, inode) || (inode.kind == InodeKind::File && layers::extras(tx, file).cut.is_some()) {
        return Err(MdsError::Refused(format!(
            "{id} is cloned, erasure-coded or encrypted, and this program cannot read layers: open it through a \
             mount of a release after 0.1.0"
        )));
    }
    Ok(())
}

/// The end of a plain file or of its last chunk, whichever is higher. Its holder may not have reported its size.
pub(super) fn plain_file_end(tx: &Tx, fleet: &Fleet, file: VolumeId, inode: &Inode) -> Result<u64, MdsError> {
    let mut end = inode.size;
    while end <= LAYERED_SIZE_MAX {
        let next = end.div_ceil(inode.policy.chunk_size());
        let MdsReply::Chunks(beyond) = chunks::chunk_map(tx, fleet, file, next, LIST_MAX as u32)? else { break };
        let Some(last) = beyond.last() else { return Ok(next * inode.policy.chunk_size()) };
        end = (last.index + 1) * inode.policy.chunk_size();
    }
    Err(too_large(file))
}

/// The first layer of a plain file with a pending cut. It stays in the file's own inode.
pub(super) fn first_layer(tx: &Tx, fleet: &Fleet, file: VolumeId) -> Result<(LayerId, Layer), MdsError> {
    let ended = || MdsError::NotFound(format!("a cut of {}", InodeId(file.0)));
    let (_, CutMember { layer, marker, .. }) = cut::cut_member(tx, file).ok_or_else(ended)?;
    let size = capacity_for(plain_file_end(tx, fleet, file, &file_inode(tx, file)?)?);
    Ok((layer, root(file, file, marker, size)))
}

pub(crate) fn holds_head(tx: &Tx, sessions: &Sessions, client: ClientId, volume: VolumeId) -> bool {
    layers::data_inode(tx, sessions, layers::head_data(tx, volume)).lease.exclusive == Some(client)
}

/// Whether a file that is being truncated has layers. Its holder has then discarded what lies past the new end,
/// and no chunks are dropped.
pub(crate) fn shrinks_in_layers(
    tx: &Tx,
    sessions: &Sessions,
    client: ClientId,
    id: InodeId,
    inode: &Inode,
) -> Result<bool, MdsError> {
    let is_layered = is_layered_file(tx, id, inode);
    if is_layered && !holds_head(tx, sessions, client, VolumeId::of_inode(id)) {
        return Err(MdsError::Refused(format!("{id} has layers: only the holder of its lease can truncate it")));
    }
    Ok(is_layered)
}

/// The file whose head has this data volume.
pub(super) fn file_of_head(tx: &Tx, data: VolumeId) -> Option<(InodeId, Inode)> {
    let DataRole::Layer(id) = layers::role(tx, data)? else { return None };
    let head = layers::layer(tx, id).ok().filter(|layer| layer.state == LayerState::Head && layer.volume != data)?;
    Some((InodeId(head.volume.0), file_inode(tx, head.volume).ok()?))
}

pub(crate) fn pinned_size(tx: &Tx, layer: LayerId) -> Option<u64> {
    tx.row(&keys::one(keys::PIN, layer.0))
}

fn root(volume: VolumeId, data: VolumeId, marker: Marker, size: u64) -> Layer {
    Layer { data, volume, marker, parent: None, state: LayerState::Head, size, span: size, snapshot: None, job: None }
}
