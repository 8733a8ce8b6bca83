//! Gives restored files and directories their former replicas or encoding, failure domain, tier and chunk size.

use crate::archive::files::{Files, Tree};
use crate::archive::reading::{Batches, Reading};
use crate::format::{Node, StorageAttributes};
use crate::tasks::Attempt;
use crate::{Error, Result};
use cairn_admin::placement::{Layout, Placement};
use cairn_types::InodeId;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::{MdsError, MdsRequest};
use std::collections::BTreeSet;

const ADVICE: &str =
    "restore it with fewer replicas, a smaller failure domain or another tier: --replicas, --failure-domain, --tier";

/// See the module.
pub(super) struct Placer<'a> {
    pub attempt: &'a Attempt,
    /// What the request gives in place of the former attributes.
    pub overrides: Settings,
}

impl Placer<'_> {
    /// Fails if the cluster cannot store some part of the tree as it should, before any of it is written.
    pub async fn check(&self, reading: &Reading<'_>, tree: &Tree<'_>) -> Result<()> {
        let client = &self.attempt.local.client;
        let (layout, root) = (Layout::fetch(client).await?, Placement::of_inode(client, InodeId::ROOT).await?);
        let mut seen = BTreeSet::new();
        let mut check = |former: Option<StorageAttributes>, folder: usize, name: &[u8]| {
            let wanted = former.map(|it| it.with(&self.overrides)).filter(|it| seen.insert(it.encode()));
            let checked = wanted.map_or(Ok(()), |wanted| self.check_one(&layout, root, wanted));
            checked.map_err(|why| Error::refused(format!("{}: {why}; {ADVICE}", tree.path(folder, name))))
        };
        tree.folders.iter().try_for_each(|it| check(it.storage, it.parent, &it.name))?;
        let mut files = Files::new(tree);
        while let Some(items) = files.next(reading).await? {
            for item in items {
                let (folder, name) = &item.names[0];
                check(Node::decode(&item.value.bytes).and_then(|node| node.storage), *folder, name)?;
            }
        }
        Ok(())
    }

    fn check_one(&self, layout: &Layout, root: Placement, wanted: StorageAttributes) -> Result<(), MdsError> {
        let (redundancy, failure_domain, tier) = (Some(wanted.redundancy), Some(wanted.domain), Some(wanted.tier));
        let settings = Settings { redundancy, failure_domain, tier, ..Settings::default() };
        let (name, value) = wanted.scheme();
        let require = |count: usize| layout.require(root.with(&settings), &format!("{name}={value}"), count);
        if let Some(encoding) = wanted.encoding {
            return require(encoding.shards());
        }
        layout.require_writable(root, &settings)?;
        if let Err(MdsError::Refused(why)) = require(wanted.redundancy.replicas().into()) {
            self.remark(format!("it has less redundancy than it should: {why}"));
        }
        Ok(())
    }

    fn remark(&self, text: String) {
        let mut remarks = self.attempt.remarks.borrow_mut();
        if !remarks.contains(&text) {
            remarks.push(text);
        }
    }

    /// What a new inode is to have.
    pub fn wanted(&self, former: Option<StorageAttributes>, inherited: StorageAttributes) -> StorageAttributes {
        former.unwrap_or(inherited).with(&self.overrides)
    }

    /// Sets the attributes of an empty file or directory, unless it has inherited them.
    pub async fn apply(&self, inode: InodeId, wanted: StorageAttributes, inherited: StorageAttributes) -> Result<()> {
        let client = &self.attempt.local.client;
        let request = |it: StorageAttributes| MdsRequest::AttributesSet { inode, pairs: it.pairs() };
        if wanted == inherited {
            return Ok(());
        }
        match client.call(request(wanted)).await {
            // Where small files are not packed, an encrypted file has layers from its creation on.
            Err(MdsError::Refused(_)) if wanted.chunk_shift != inherited.chunk_shift => {
                client.call(request(StorageAttributes { chunk_shift: inherited.chunk_shift, ..wanted })).await?;
                self.remark("some files have the chunk size of their directory".to_owned());
                Ok(())
            }
            set => Ok(set.map(drop)?),
        }
    }
}
