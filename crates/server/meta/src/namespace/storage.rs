//! The encoding, the compression and the encryption key of files and directories, and how new inodes inherit them.
//!
//! They are kept in the inode's [`VolumeExtras`](crate::storage::versioned::VolumeExtras), except that the key of a
//! file with layers is in their marker.

use crate::command::Answer;
use crate::handlers::NamespaceHandler;
use crate::layers;
use crate::namespace::tree;
use crate::packs;
use crate::state::{errno, posix, truncated};
use crate::storage::record::{Inode, Policy};
use crate::stripes::compression;
use crate::tx::Tx;
use crate::volume::details;
use cairn_types::{InodeId, Timestamp, VolumeId};
use cairn_wire::mds::compression::{COMPRESSION, Compression};
use cairn_wire::mds::encryption::{Encryption, KEY_TAG, KeyId};
use cairn_wire::mds::stripes::Encoding;
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, RenameMode};

impl NamespaceHandler<'_> {
    pub(crate) fn encrypt_new_file(&mut self, file: VolumeId, policy: Policy, key: KeyId) {
        let marker = encryption_for(self.tx, file, key).marker();
        self.layers().new_file_root(file, policy, marker);
    }

    /// Gives a new inode the project, encoding and key of its directory. Returns true for an encrypted file.
    pub(super) fn inherit_storage(&mut self, parent: InodeId, id: InodeId, inode: &Inode) -> bool {
        crate::projects::trees::inherit(self.tx, parent, id);
        let extras = layers::extras(self.tx, VolumeId::of_inode(parent));
        let volume = VolumeId::of_inode(id);
        let key = extras.tags.get(KEY_TAG).and_then(|key| KeyId::parse(key));
        if key.is_none() && extras.encoding.is_none() {
            return false;
        }
        // The change feed examines its kind.
        self.tx.put_inode(id, inode);
        match inode.kind {
            InodeKind::Directory => self.layers().change_extras(volume, |own| *own = extras),
            InodeKind::File => {
                self.layers().change_extras(volume, |own| own.encoding = extras.encoding);
                match key {
                    Some(key) if packs::may_be_bare(self.tx) => self.packs().make_bare(id, key),
                    Some(key) => self.encrypt_new_file(volume, inode.policy, key),
                    None => {}
                }
                return key.is_some();
            }
            _ => {}
        }
        false
    }

    /// Sets the attributes of a file or directory in a cluster that has layers.
    pub(crate) fn storage_set(
        &mut self,
        id: InodeId,
        inode: Inode,
        pairs: &[(String, String)],
        now: Timestamp,
    ) -> Answer {
        let volume = VolumeId::of_inode(id);
        let mut policy = inode.policy;
        let mut extras = layers::extras(self.tx, volume);
        let pairs = pairs.iter().map(|(key, value)| (key.strip_prefix('/').unwrap_or(key), value));
        if ["replicas", "encoding"].iter().all(|name| pairs.clone().any(|(key, _)| key == *name)) {
            return Err(MdsError::Invalid("give either replicas or encoding, not both".into()));
        }
        let (mut scheme, old_compression) = Encoding::attributes(extras.encoding);
        let mut asked = None;
        for (name, value) in pairs {
            match name {
                "encoding" => {
                    let encoding =
                        truncated(value).parse::<Encoding>().map_err(|error| MdsError::Invalid(error.to_string()))?;
                    policy.set_redundancy(encoding.redundancy());
                    scheme = Some(encoding);
                }
                COMPRESSION => {
                    compression::check_level(self.tx)?;
                    asked = Some(value.parse::<Compression>().map_err(MdsError::Invalid)?);
                }
                "encryption" => match wanted_key(self.tx, id, &inode, value)? {
                    Some(key) if inode.kind == InodeKind::Directory => {
                        extras.tags.insert(KEY_TAG.to_owned(), key.to_string());
                    }
                    Some(_) => {}
                    None => extras.tags.clear(),
                },
                _ => {
                    policy.set(name, &truncated(value))?;
                    scheme.take_if(|_| name == "replicas");
                }
            }
        }
        let is_encrypted =
            extras.tags.contains_key(KEY_TAG) || (inode.kind == InodeKind::File && key_of(self.tx, id).is_some());
        let compression = compression::choose(asked, old_compression, is_encrypted)?;
        extras.encoding = Encoding::of_layers(scheme, policy.replicas, compression);
        self.stripes().change_volume(volume, inode, policy, extras, now)?;
        Ok(MdsReply::Done)
    }
}

/// The master key of an encrypted file or directory.
pub(crate) fn key_of(tx: &Tx, id: InodeId) -> Option<KeyId> {
    let extras = layers::extras(tx, VolumeId::of_inode(id));
    match extras.head {
        Some(head) => Some(Encryption::of_marker(&layers::layer(tx, head).ok()?.marker)?.key),
        None => KeyId::parse(extras.tags.get(KEY_TAG)?),
    }
}

/// The salt needs only to be unique, and no inode number is used twice.
pub(crate) fn encryption_for(tx: &Tx, file: VolumeId, key: KeyId) -> Encryption {
    let mut salt = details::global_id(tx, file.0).cluster.0;
    salt[8..].copy_from_slice(&file.0.to_le_bytes());
    Encryption { key, salt }
}

/// False when an inode would bring plaintext, or another key, into an encrypted directory.
pub(super) fn may_enter(tx: &Tx, id: InodeId, directory: InodeId) -> bool {
    let has_key = || tx.inode(id).is_ok_and(|inode| matches!(inode.kind, InodeKind::File | InodeKind::Directory));
    key_of(tx, directory).is_none_or(|key| key_of(tx, id) == Some(key) || !has_key())
}

/// Refuses to link or move such an inode there. On `EXDEV`, mv(1) copies it.
pub(crate) fn refuse_if_unencrypted(tx: &Tx, request: &MdsRequest) -> Result<(), MdsError> {
    let may_move = |from: InodeId, name: &[u8], to: InodeId| {
        from == to
            || key_of(tx, to).is_none()
            || tree::entry(tx, from, name).is_none_or(|entry| may_enter(tx, entry.inode, to))
    };
    let is_allowed = match request {
        MdsRequest::Link { inode, parent, .. } => may_enter(tx, *inode, *parent),
        MdsRequest::Rename { parent, name, new_parent, new_name, mode } => {
            may_move(*parent, name, *new_parent)
                && (*mode != RenameMode::Exchange || may_move(*new_parent, new_name, *parent))
        }
        _ => true,
    };
    if is_allowed { Ok(()) } else { Err(posix(errno::EXDEV)) }
}

/// The attributes that an inode has beside its policy.
pub(crate) fn storage_pairs(tx: &Tx, id: InodeId, inode: &Inode) -> Vec<(String, String)> {
    if inode.kind == InodeKind::Volume {
        return Vec::new();
    }
    let (scheme, compression) = Encoding::attributes(layers::extras(tx, VolumeId::of_inode(id)).encoding);
    let all = [
        ("encoding", scheme.map(|scheme| scheme.to_string())),
        (COMPRESSION, compression.is_on().then(|| compression.to_string())),
        ("encryption", key_of(tx, id).map(|key| key.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// The key that `value` names, if the inode may have it.
fn wanted_key(tx: &Tx, id: InodeId, inode: &Inode, value: &str) -> Result<Option<KeyId>, MdsError> {
    let malformed = || MdsError::Invalid(format!("`{}` is neither the id of a key nor `none`", truncated(value)));
    let key = (value != "none").then(|| KeyId::parse(value).ok_or_else(malformed)).transpose()?;
    let refusal = match inode.kind {
        _ if key == key_of(tx, id) => return Ok(key),
        InodeKind::Directory if inode.size > 0 => {
            "encryption can be changed only on an empty directory; create one, and copy the files into it"
        }
        InodeKind::Directory if id != InodeId::ROOT && key_of(tx, inode.parent).is_some() => {
            "a directory keeps the key of the encrypted directory that it is in"
        }
        InodeKind::Directory => return Ok(key),
        _ => "a file gets its encryption from the directory in which it is created",
    };
    Err(MdsError::Refused(refusal.into()))
}
