//! Compares a recovered cluster with what the user had written, during the hold and after it.

use super::{History, SETTLE_TIME};
use crate::sites::VOLUME;
use crate::sites::small_files::mount::{FILE_SIZE_MAX, Mount};
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env_real::runtime::sleep;
use cairn_layers::{Cluster, Error};
use cairn_meta::recover::HOLD;
use cairn_types::{BLOCK_SIZE, Duration, InodeId};
use cairn_vfs::Errno;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::layers::ChainOf;
use std::collections::BTreeMap;

pub(super) struct Reader<'a> {
    pub mount: Mount,
    pub cluster: &'a Cluster,
    /// At the backup, and at the disaster.
    pub before: History,
    pub after: History,
}

/// True if `found` is `written` at another size: cut off, or padded with zeros.
fn is_resized(found: &[u8], written: &[u8]) -> bool {
    let padded = written.iter().chain(std::iter::repeat(&0));
    (1..=FILE_SIZE_MAX).contains(&found.len()) && found.iter().zip(padded).all(|(found, written)| found == written)
}

/// The runs of equal bytes, each with its length.
fn runs(content: &[u8]) -> Vec<(u8, usize)> {
    content.chunk_by(|left, right| left == right).map(|run| (run[0], run.len())).collect()
}

impl Reader<'_> {
    pub async fn run(&self) -> Result<(), String> {
        self.check_all().await?;
        let pairs = vec![(HOLD.to_owned(), "0".to_owned())];
        self.cluster.call(MdsRequest::ConfigSet { pairs }).await.map_err(|error| error.to_string())?;
        sleep(Duration::from_nanos(SETTLE_TIME)).await;
        self.check_all().await.map_err(|detail| format!("after the hold, {detail}"))
    }

    async fn check_all(&self) -> Result<(), String> {
        self.check_files().await?;
        self.check_snapshots().await?;
        self.check_volume().await.map_err(|error| format!("the block volume: {error}"))
    }

    async fn read(&self, path: &str) -> Result<Vec<u8>, Errno> {
        let mut inode = InodeId::ROOT;
        for name in path.split('/') {
            inode = self.mount.lookup(&(inode, name.to_owned())).await?.ok_or(Errno::ENOENT)?.inode;
        }
        self.mount.open(inode, libc::O_RDONLY).await?.read_all().await
    }

    async fn check_files(&self) -> Result<(), String> {
        for (position, file) in self.after.files.iter().enumerate().filter(|(_, file)| !file.is_removed) {
            let path = match self.before.files.get(position) {
                Some(_) => format!("left/{}", file.name),
                None => format!("recovered/volume-{}", file.inode.0),
            };
            let found = self.read(&path).await.map_err(|errno| format!("{path} ({}): {errno}", file.inode))?;
            let written = file.versions.last().expect("a file is created with content");
            // Growth within the last block leaves no trace.
            if !is_resized(&found, written) || found.len().next_multiple_of(BLOCK_SIZE) < written.len() {
                return Err(format!("{path} ({}) has {:?}, and not {:?}", file.inode, runs(&found), runs(written)));
            }
        }
        Ok(())
    }

    /// A file that has changed since the backup may show later content, or fail. So may any of a deleted snapshot.
    async fn check_snapshots(&self) -> Result<(), String> {
        for (name, files) in &self.before.snapshots {
            for &(position, version) in files {
                let old = &self.before.files[position];
                let new = &self.after.files[position];
                let is_unchanged = old.versions.len() == new.versions.len() && old.is_removed == new.is_removed;
                let is_exact = is_unchanged && self.after.snapshots.contains_key(name);
                let path = format!("left/.snapshots/{name}/{}", old.name);
                let found = self.read(&path).await;
                let is_right = match &found {
                    Ok(found) if is_exact => *found == old.versions[version],
                    Ok(found) => new.versions[version..].iter().any(|written| is_resized(found, written)),
                    Err(_) => !is_exact,
                };
                if !is_right {
                    let found = found.as_deref().map(runs);
                    let written = runs(&old.versions[version]);
                    return Err(format!("{path} ({}) has {found:?}, and not {written:?}", old.inode));
                }
            }
        }
        Ok(())
    }

    async fn check_volume(&self) -> Result<(), Error> {
        let volume = self.cluster.volume(VOLUME).await?.volume;
        let head = self.first_byte(ChainOf::Volume(volume)).await?;
        let mut snapshots = BTreeMap::new();
        for snapshot in self.cluster.snapshots(Some(volume)).await? {
            snapshots.insert(snapshot.label.name, self.first_byte(ChainOf::Layer(snapshot.layer)).await?);
        }
        let found = (head, &snapshots);
        let written = (self.after.volume_byte, &self.after.volume_snapshots);
        if found != written {
            return Err(Error::Failed(format!("it has {found:?}, and not {written:?}")));
        }
        Ok(())
    }

    async fn first_byte(&self, of: ChainOf) -> Result<u8, Error> {
        let open = self.cluster.open(of, true).await?;
        let reply = open.run(BlockOp::Read { offset: 0, len: BLOCK_SIZE as u32 }).await?;
        open.close().await?;
        let BlockReply::Data(parts) = reply else { unreachable!("a read is answered with data") };
        Ok(parts[0][0])
    }
}
