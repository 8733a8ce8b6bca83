//! The catalog of block volumes, and the storage attributes of volumes and files.
//!
//! A block volume is a named inode outside the namespace tree. Attributes are copied at creation: a new inode takes
//! those of its directory, and a new volume those of the root. So reading them needs no path walk.

use crate::command::Answer;
use crate::handlers::VolumeHandler;
use crate::layers;
use crate::namespace;
use crate::namespace::times;
use crate::nodes::sessions::Sessions;
use crate::since;
use crate::state::{decode_record, truncated};
use crate::storage::keys;
use crate::storage::record::{Inode, Policy};
use crate::storage::versioned::{DataRole, VolumeExtras};
use crate::stripes::{self, sealing};
use crate::tx::Tx;
use crate::volume::{details, leases};
use cairn_types::{BLOCK_SIZE_U64, ClientId, GlobalId, InodeId, Redundancy, Timestamp, VolumeId, parse_size};
use cairn_wire::mds::catalog::check_name;
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use cairn_wire::mds::stripes::Encoding;
use cairn_wire::mds::{InodeKind, LIST_MAX, MdsError, MdsReply, VolumeInfo, VolumeOptions};

pub const CHUNK_SIZE_MIN: u64 = 1 << 20;
pub const CHUNK_SIZE_MAX: u64 = 256 << 20;

pub(crate) fn check_size(size: u64) -> Result<(), MdsError> {
    if size == 0 || !size.is_multiple_of(BLOCK_SIZE_U64) {
        return Err(MdsError::Invalid(format!("a volume's size is a positive multiple of {BLOCK_SIZE_U64} bytes")));
    }
    if size > crate::namespace::inodes::SIZE_MAX {
        let max = cairn_types::format_size(crate::namespace::inodes::SIZE_MAX);
        return Err(MdsError::Invalid(format!("a volume has at most {max}")));
    }
    Ok(())
}

pub(super) fn chunk_shift(size: u64) -> Result<u8, MdsError> {
    if !size.is_power_of_two() || !(CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&size) {
        return Err(MdsError::Invalid("chunk-size is a power of two from 1M to 256M".into()));
    }
    Ok(size.trailing_zeros() as u8)
}

pub(super) fn check_tier(tier: u8) -> Result<u8, MdsError> {
    if tier > crate::redundancy::placement::TIER_MAX {
        return Err(MdsError::Invalid("tier is 0 to 3".into()));
    }
    Ok(tier)
}

impl Policy {
    pub(crate) fn set_redundancy(&mut self, redundancy: Redundancy) {
        self.replicas = redundancy.replicas();
        self.minimum = redundancy.minimum();
    }

    /// Sets one attribute from its text.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<(), MdsError> {
        let invalid = |error: &dyn std::fmt::Display| MdsError::Invalid(error.to_string());
        match key {
            "replicas" => self.set_redundancy(value.parse().map_err(|error| invalid(&error))?),
            "failure-domain" => self.domain = value.parse().map_err(|error: String| invalid(&error))?,
            "tier" => self.tiers.set_base(check_tier(value.parse().map_err(|_| invalid(&"tier is 0 to 3"))?)?),
            "chunk-size" => self.chunk_shift = chunk_shift(parse_size(value).map_err(|error| invalid(&error))?)?,
            "encoding" => {
                return Err(MdsError::Refused(
                    "erasure coding (encoding=M+N) is not available yet; use replicas=N".into(),
                ));
            }
            _ => {
                return Err(MdsError::Invalid(format!(
                    "there is no attribute `{}`; choose one of replicas, encoding, compression, failure-domain, \
                     tier, chunk-size",
                    truncated(key)
                )));
            }
        }
        Ok(())
    }

    fn pairs(&self) -> Vec<(String, String)> {
        let pair = |key: &str, value: String| (key.to_owned(), value);
        let mut pairs = vec![
            pair("chunk-size", self.chunk_size().to_string()),
            pair("failure-domain", self.domain.to_string()),
            pair("replicas", self.redundancy().to_string()),
            pair("tier", self.tiers.base().to_string()),
        ];
        if let Some(fast) = self.tiers.fast() {
            pairs.push(pair("fast-tier", fast.tier.to_string()));
            pairs.push(pair("fast-replicas", fast.count.to_string()));
        }
        pairs
    }
}

impl VolumeHandler<'_> {
    pub(crate) fn attributes_set(&mut self, inode: InodeId, pairs: &[(String, String)], now: Timestamp) -> Answer {
        let record = self.tx.inode(inode)?;
        if matches!(record.kind, InodeKind::File | InodeKind::Directory) && self.tx.level() >= since::SERVICES {
            return self.namespace().storage_set(inode, record, pairs, now);
        }
        let mut policy = record.policy;
        let volume = VolumeId::of_inode(inode);
        let sets = |name: &str| pairs.iter().any(|(key, _)| key.strip_prefix('/').unwrap_or(key) == name);
        if sets("encoding") && self.tx.level() >= since::SERVICES {
            let text =
                "only files and directories get an encoding this way; `cairn volume set` gives one to a block volume";
            return Err(MdsError::Refused(text.into()));
        }
        if matches!(layers::role(self.tx, volume), Some(DataRole::Shard(..))) {
            return Err(MdsError::Refused(format!("{volume} is a shard and follows the settings of its volume")));
        }
        for (key, value) in pairs {
            // Paths on the command line come with a slash: `-p /failure-domain=disk`.
            policy.set(key.strip_prefix('/').unwrap_or(key), &truncated(value))?;
        }
        policy.check_fast_replicas()?;
        let mut extras = layers::extras(self.tx, volume);
        match extras.encoding {
            Some(_) => {
                let (scheme, compression) = Encoding::attributes(extras.encoding);
                extras.encoding =
                    Encoding::of_layers(scheme.filter(|_| !sets("replicas")), policy.replicas, compression);
                self.stripes().change_volume(volume, record, policy, extras, now)?;
            }
            None => self.set_policy(inode, record, policy, now)?,
        }
        Ok(MdsReply::Done)
    }

    /// Changes the policy of a file, directory or block volume, and of the layers of the latter.
    pub(crate) fn set_policy(
        &mut self,
        id: InodeId,
        mut record: Inode,
        policy: Policy,
        now: Timestamp,
    ) -> Result<(), MdsError> {
        if record.policy == policy {
            return Ok(());
        }
        let volume = VolumeId::of_inode(id);
        if policy.chunk_shift != record.policy.chunk_shift {
            let VolumeExtras { head, cut, .. } = layers::extras(self.tx, volume);
            if record.chunks > 0 || record.is_hidden() || head.is_some() || cut.is_some() {
                return Err(MdsError::Refused("the chunk size cannot be changed after data was written".into()));
            }
            // A holder has the old size in its grant.
            leases::refuse_if_held(self.tx, &self.sessions, None, volume, &record.lease)?;
        }
        times::note_new_policy(self.tx, &mut record, now);
        self.apply_policy(id, record, policy);
        for data in layers::layers_of(self.tx, volume).map(|(_, layer)| layer.data).collect::<Vec<_>>() {
            self.set_data_policy(data, policy);
        }
        Ok(())
    }

    pub(crate) fn set_data_policy(&mut self, data: VolumeId, policy: Policy) {
        let record = layers::data_inode(self.tx, &self.sessions, data);
        if record.policy != policy {
            self.apply_policy(InodeId(data.0), record, policy);
        }
    }

    /// Writes an inode with another policy; its chunks follow in the background.
    fn apply_policy(&mut self, id: InodeId, mut record: Inode, policy: Policy) {
        let before = std::mem::replace(&mut record.policy, policy);
        self.tx.put_inode(id, &record);
        if record.chunks > 0 && (policy.replicas, policy.minimum) != (before.replicas, before.minimum) {
            self.redundancy().retarget_start(id);
        }
        if record.chunks > 0 && (policy.tiers, policy.domain) != (before.tiers, before.domain) {
            self.redundancy().relocate_start(VolumeId::of_inode(id));
        }
    }

    pub(crate) fn volume_create(&mut self, name: String, size: u64, options: &VolumeOptions, now: Timestamp) -> Answer {
        check_name(&name)?;
        check_size(size)?;
        let mut policy = self.tx.inode(InodeId::ROOT)?.policy;
        if let Some(redundancy) = options.redundancy {
            // Deserialization bypasses the constructor's validation.
            let checked = Redundancy::new(redundancy.replicas(), redundancy.minimum());
            policy.set_redundancy(checked.map_err(|error| MdsError::Invalid(error.to_string()))?);
        }
        policy.domain = options.failure_domain.unwrap_or(policy.domain);
        if let Some(tier) = options.tier {
            policy.tiers.set_base(check_tier(tier)?);
        }
        if let Some(size) = options.chunk_size {
            policy.chunk_shift = chunk_shift(size)?;
        }
        check_volume_name(self.tx, &name)?;
        let volume = VolumeId(self.layers().fresh_id());
        let inode = self.insert_volume(volume, name, size, policy, now);
        Ok(MdsReply::Volume(volume_info(self.tx, &self.sessions, volume, &inode)))
    }

    pub(crate) fn insert_volume(
        &mut self,
        volume: VolumeId,
        name: String,
        size: u64,
        policy: Policy,
        now: Timestamp,
    ) -> Inode {
        self.tx.globals.volumes += 1;
        let mut inode = Inode::new(InodeKind::Volume, 0o600, 0, 0, policy, now);
        inode.size = size;
        if self.tx.level() >= crate::since::KINDS_IN_EPOCHS {
            inode.lease.epoch = super::kinds::first_epoch(&name);
        }
        inode.text = name.into_bytes();
        self.tx.put_inode(InodeId(volume.0), &inode);
        self.tx.put_record(&keys::bytes(keys::NAME, &inode.text), &volume);
        inode
    }

    pub(crate) fn volume_resize(
        &mut self,
        client: ClientId,
        volume: VolumeId,
        size: u64,
        shrink: bool,
        now: Timestamp,
    ) -> Answer {
        let mut inode = block_volume(self.tx, volume)?;
        check_size(size)?;
        let VolumeExtras { head, cut, encoding, .. } = layers::extras(self.tx, volume);
        if size > LAYERED_SIZE_MAX {
            sealing::check_form(self.tx, &self.fleet, inode.policy.form(encoding), size)?;
        }
        let is_layered = head.is_some();
        if cut.is_some() && !is_layered && (size < inode.size || size > LAYERED_SIZE_MAX) {
            let volume = crate::safeguards::label(self.tx, volume);
            return Err(MdsError::Refused(format!("a snapshot of {volume} is being taken; try again")));
        }
        let shrinks = size < inode.size;
        if shrinks {
            if !shrink {
                let volume = crate::safeguards::label(self.tx, volume);
                return Err(MdsError::Refused(format!(
                    "{volume} has {} bytes; shrinking discards the data past the new end and requires `cairn volume \
                     resize --shrink`",
                    inode.size
                )));
            }
            if !is_layered {
                leases::refuse_if_held(self.tx, &self.sessions, Some(client), volume, &inode.lease)?;
                self.namespace().drop_past(volume, &mut inode, size)?;
            }
        }
        if is_layered {
            self.layers().resize_head(client, volume, size)?;
            inode.size = size;
        }
        self.namespace().resize(client, volume, &mut inode, size);
        times::touch(self.tx, &mut inode, now);
        self.tx.put_inode(InodeId(volume.0), &inode);
        if shrinks {
            super::continuity::raise(self.tx, volume);
        }
        // Limits for each GiB follow the size.
        if !super::qos::limits(self.tx, &layers::extras(self.tx, volume)).is_empty() {
            self.layers().notify_holders(volume);
        }
        Ok(MdsReply::Volume(volume_info(self.tx, &self.sessions, volume, &inode)))
    }

    pub(crate) fn volume_delete(&mut self, volume: VolumeId) -> Answer {
        let mut inode = block_volume(self.tx, volume)?;
        self.layers().refuse_if_in_use(volume)?;
        if inode.handles > 0 {
            let volume = crate::safeguards::label(self.tx, volume);
            return Err(MdsError::Refused(format!("{volume} is open")));
        }
        if let Some(head) = layers::extras(self.tx, volume).head {
            return self.layers().delete_layered(volume, inode, head);
        }
        self.layers().jobs().end_with_volume(volume);
        self.layers().change_extras(volume, |extras| *extras = VolumeExtras::default());
        super::continuity::forget(self.tx, volume);
        self.tx.delete(&keys::bytes(keys::NAME, &inode.text));
        inode.nlink = 0;
        self.tx.put_inode(InodeId(volume.0), &inode);
        self.namespace().free_if_orphan(InodeId(volume.0), inode);
        Ok(MdsReply::Done)
    }

    pub(crate) fn volume_rename(&mut self, volume: VolumeId, name: String, now: Timestamp) -> Answer {
        check_name(&name)?;
        let mut inode = block_volume(self.tx, volume)?;
        if inode.text == name.as_bytes() {
            return Ok(MdsReply::Done);
        }
        let key = keys::bytes(keys::NAME, name.as_bytes());
        if self.tx.kv().contains(&key) {
            return Err(MdsError::Exists(format!("volume `{name}`")));
        }
        crate::safeguards::check_rename(self, volume, &name)?;
        self.tx.delete(&keys::bytes(keys::NAME, &inode.text));
        self.tx.put_record(&key, &volume);
        inode.text = name.into_bytes();
        inode.set_ctime(now);
        self.tx.put_inode(InodeId(volume.0), &inode);
        Ok(MdsReply::Done)
    }
}

pub(crate) fn attributes_get(tx: &Tx, inode: InodeId) -> Answer {
    let record = tx.inode(inode)?;
    let mut pairs = [record.policy.pairs(), namespace::storage::storage_pairs(tx, inode, &record)].concat();
    pairs.sort();
    Ok(MdsReply::Pairs(pairs))
}

fn volume_id(tx: &Tx, name: &str) -> Option<VolumeId> {
    let by_name = tx.record(&keys::bytes(keys::NAME, name.as_bytes()));
    by_name.or_else(|| name.parse().ok().map(VolumeId))
}

/// The inode of a block volume. A file is refused.
pub(crate) fn block_volume(tx: &Tx, volume: VolumeId) -> Result<Inode, MdsError> {
    let inode = leases::volume_inode(tx, volume)?;
    if inode.kind == InodeKind::Volume && !inode.is_hidden() {
        Ok(inode)
    } else {
        Err(MdsError::NotFound(volume.to_string()))
    }
}

pub(crate) fn volume_info(tx: &Tx, sessions: &Sessions, volume: VolumeId, inode: &Inode) -> VolumeInfo {
    let head = layers::head(tx, volume).map(|(_, head)| layers::data_inode(tx, sessions, head.data));
    let chunks = match head {
        Some(_) => {
            let counted = |data| Some(crate::stripes::pruning::counted(tx, data, &stripes::sealed(tx, data)?));
            let shards = |data| counted(data).map_or(0, |info| info.groups * info.form.encoding.shards() as u64);
            layers::layers_of(tx, volume)
                .map(|(_, layer)| layers::data_inode(tx, sessions, layer.data).chunks + shards(layer.data))
                .sum()
        }
        None => inode.chunks,
    };
    let mut lease = head.map_or_else(|| inode.lease.clone(), |head| head.lease);
    leases::drop_expired_holders(sessions, &mut lease);
    VolumeInfo {
        volume,
        name: String::from_utf8_lossy(&inode.text).into_owned(),
        size: inode.size,
        chunk_size: inode.policy.chunk_size(),
        redundancy: inode.policy.redundancy(),
        failure_domain: inode.policy.domain,
        tier: inode.policy.tiers.base(),
        chunks,
        holder: lease.exclusive.map(|client| (client, lease.epoch)),
        created_ns: inode.birth_ns.as_nanos(),
    }
}

pub(crate) fn volume_get(tx: &Tx, sessions: &Sessions, name: &str) -> Answer {
    let missing = || MdsError::NotFound(format!("volume `{}`", crate::state::truncated(name)));
    let volume = volume_id(tx, name).ok_or_else(missing)?;
    let inode = block_volume(tx, volume).map_err(|_| missing())?;
    Ok(MdsReply::Volume(volume_info(tx, sessions, volume, &inode)))
}

pub(crate) fn volume_by_global_id(tx: &Tx, sessions: &Sessions, text: &str) -> Option<MdsReply> {
    let volume = VolumeId(GlobalId::parse(text).filter(|global| *global == details::global_id(tx, global.id))?.id);
    Some(MdsReply::Volume(volume_info(tx, sessions, volume, &block_volume(tx, volume).ok()?)))
}

pub(crate) fn volume_list(tx: &Tx, sessions: &Sessions, after: &str, limit: u32) -> MdsReply {
    let limit = (limit as usize).clamp(1, LIST_MAX);
    let mut from = keys::bytes(keys::NAME, after.as_bytes());
    if !after.is_empty() {
        from.push(0);
    }
    let mut names = tx.kv().scan(&from, &[keys::NAME + 1], limit + 1);
    let end = names.len() <= limit;
    names.truncate(limit);
    let info = |(_, value): &(Vec<u8>, Vec<u8>)| {
        let volume: VolumeId = decode_record(value);
        let inode = tx.inode(InodeId(volume.0)).expect("a name leads to a volume");
        volume_info(tx, sessions, volume, &inode)
    };
    MdsReply::Volumes { volumes: names.iter().map(info).collect(), end }
}

/// Refuses a name that is malformed or taken.
pub(crate) fn check_volume_name(tx: &Tx, name: &str) -> Result<(), MdsError> {
    check_name(name)?;
    match tx.kv().get(&keys::bytes(keys::NAME, name.as_bytes())) {
        Some(_) => Err(MdsError::Exists(format!("volume `{name}`"))),
        None => Ok(()),
    }
}
