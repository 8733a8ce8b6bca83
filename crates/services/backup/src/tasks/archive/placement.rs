//! Gives restored files and directories their former replicas or encoding, failure domain, tier and chunk size.

use super::namespace::Namespace;
use crate::archive::files::{Files, Tree};
use crate::archive::reading::{Batches, Reading};
use crate::format::{Node, StorageAttributes};
use crate::tasks::Attempt;
use crate::{Error, Result};
use cairn_admin::placement::{Layout, Placement};
use cairn_types::InodeId;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::compression::COMPRESSION;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::stripes::Encoding;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::collections::BTreeSet;

const ADVICE: &str =
    "restore it with fewer replicas, a smaller failure domain or another tier: --replicas, --failure-domain, --tier";

pub(super) struct Placer<'a> {
    pub attempt: &'a Attempt,
    /// What the request gives in place of the former attributes.
    pub overrides: Settings,
}

impl Placer<'_> {
    /// Fails if the cluster cannot store some part of the tree as it should, before any of it is written.
    pub async fn check(&self, reading: &Reading<'_>, tree: &Tree<'_>, staging: InodeId) -> Result<()> {
        let client = &self.attempt.local.client;
        let layout = Layout::fetch(client).await?;
        let root = Placement::of_inode(client, InodeId::ROOT).await?;
        let mut seen = BTreeSet::new();
        let mut check = |former: Option<StorageAttributes>, folder: usize, name: &[u8]| {
            let wanted = former.map(|it| it.with(&self.overrides)).filter(|it| seen.insert(it.encode()));
            let checked = wanted.map_or(Ok(()), |wanted| self.check_one(&layout, root, wanted));
            checked.map_err(|why| Error::refused(format!("{}: {why}; {ADVICE}", tree.path(folder, name))))
        };
        tree.folders.iter().try_for_each(|it| check(it.storage, it.parent, &it.name))?;
        let mut keys = BTreeSet::from_iter(tree.folders.iter().filter_map(|folder| folder.key));
        let mut files = Files::new(tree);
        while let Some(items) = files.next(reading).await? {
            for item in items {
                let (folder, name) = &item.names[0];
                let Some(node) = Node::decode(&item.value.bytes) else { continue };
                keys.extend(node.key);
                check(node.storage, *folder, name)?;
            }
        }
        self.report_other_keys(keys, staging).await
    }

    /// Names the keys that will not protect what they had, since deleting one is meant to destroy its data.
    async fn report_other_keys(&self, former: BTreeSet<KeyId>, staging: InodeId) -> Result<()> {
        let local = &self.attempt.local;
        let inherited = Namespace(local).key(staging).await?;
        for key in former.into_iter().filter(|key| Some(*key) != inherited) {
            let replacement = match cairn_admin::keys::find(local, &key.to_string()).await {
                _ if inherited.is_some() => "the directory above",
                Err(error) if error.is_not_found() => "the backup",
                Err(error) => return Err(error.into()),
                Ok(_) => continue,
            };
            self.attempt.remark(format!("what had key {key} is encrypted with the key of {replacement}"));
        }
        Ok(())
    }

    fn check_one(&self, layout: &Layout, root: Placement, wanted: StorageAttributes) -> Result<(), MdsError> {
        let redundancy = Some(wanted.redundancy);
        let failure_domain = Some(wanted.domain);
        let tier = Some(wanted.tier);
        let settings = Settings { redundancy, failure_domain, tier, ..Settings::default() };
        let (name, value) = wanted.scheme();
        let require = |count: usize| layout.require(root.with(&settings), &format!("{name}={value}"), count);
        if let Some(encoding) = Encoding::of_layers(wanted.encoding, wanted.redundancy.replicas(), wanted.compression) {
            return require(encoding.shards());
        }
        layout.require_writable(root, &settings)?;
        if let Err(MdsError::Refused(why)) = require(wanted.redundancy.replicas().into()) {
            self.attempt.remark(format!("it has less redundancy than it should: {why}"));
        }
        Ok(())
    }

    /// What a new inode is to have.
    pub fn wanted(&self, former: Option<StorageAttributes>, inherited: StorageAttributes) -> StorageAttributes {
        former.unwrap_or(inherited).with(&self.overrides)
    }

    /// Sets the attributes of an empty file or directory, unless it has inherited them.
    pub async fn apply(&self, inode: InodeId, wanted: StorageAttributes, inherited: StorageAttributes) -> Result<()> {
        let client = &self.attempt.local.client;
        if wanted == inherited {
            return Ok(());
        }
        let may_compress = !wanted.compression.is_on() || Namespace(&self.attempt.local).key(inode).await?.is_none();
        let request = |it: StorageAttributes| {
            let mut pairs = it.pairs();
            pairs.retain(|(name, _)| may_compress || name != COMPRESSION);
            if inherited.compression.is_on() && !it.compression.is_on() {
                pairs.push((COMPRESSION.to_owned(), it.compression.to_string()));
            }
            MdsRequest::AttributesSet { inode, pairs }
        };
        match client.call(request(wanted)).await {
            // Where small files are not packed, an encrypted file has layers from its creation on.
            Err(MdsError::Refused(_)) if wanted.chunk_shift != inherited.chunk_shift => {
                client.call(request(StorageAttributes { chunk_shift: inherited.chunk_shift, ..wanted })).await?;
                self.attempt.remark("some files have the chunk size of their directory".to_owned());
                Ok(())
            }
            set => Ok(set.map(drop)?),
        }
    }
}
