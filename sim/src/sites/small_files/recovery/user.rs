//! Changes files and a block volume one step at a time, and rotates their snapshots.

use super::{File, History, Milestones};
use crate::sites::small_files::mount::{Mount, OpenFile};
use crate::sites::{VOLUME, below, pause};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_env_real::runtime::sleep;
use cairn_layers::{Cluster, Error};
use cairn_types::{BLOCK_SIZE, Duration, InodeId};
use cairn_vfs::Errno;
use cairn_wire::mds::directory_snapshots::DirectorySnapshotRequest;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::{MdsRequest, SetAttr};

/// Steps before the backup, and as many after it.
const STEP_COUNT: usize = 24;
/// The user rests while the metadata is backed up.
const BACKUP_TIME: Duration = Duration::from_secs(3);

struct User<'a> {
    mount: &'a Mount,
    cluster: &'a Cluster,
    root: InodeId,
    history: History,
    /// Synchronized files have chunks until they are closed, and are packed then.
    open: Vec<OpenFile<'a>>,
    /// Names the snapshots and fills the writes. It is never zero.
    step: u8,
}

pub(super) async fn run(mount: &Mount, cluster: &Cluster, milestones: &Milestones) -> Result<(), Error> {
    let [root, _] = mount.shared.workspace.directories();
    let mut user = User { mount, cluster, root, history: History::default(), open: Vec::new(), step: 0 };
    for _ in 0..2 {
        for _ in 0..STEP_COUNT {
            user.step().await?;
        }
        pause(8_000).await;
        milestones.borrow_mut().push(user.history.clone());
        sleep(BACKUP_TIME).await;
        for file in user.open.drain(..) {
            file.close().await.map_err(failed)?;
        }
    }
    Ok(())
}

fn failed(errno: Errno) -> Error {
    Error::Failed(errno.to_string())
}

impl User<'_> {
    async fn step(&mut self) -> Result<(), Error> {
        self.step += 1;
        match below(16) {
            0..4 => self.create().await.map_err(failed),
            4..9 => self.change().await.map_err(failed),
            9..12 => self.take_snapshot().await,
            12 => self.delete_snapshot().await,
            13..15 => self.rotate_volume().await,
            _ => {
                pause(20_000).await;
                Ok(())
            }
        }
    }

    /// Half of the contents are too large for a pack.
    fn content(&self) -> Vec<u8> {
        vec![self.step; (1 + below(20_000) + 70_000 * below(2)) as usize]
    }

    async fn create(&mut self) -> Result<(), Errno> {
        let name = format!("file{}", self.step);
        let content = self.content();
        let open = self.mount.create(&(self.root, name.clone())).await?;
        open.write(0, &content).await?;
        self.history.files.push(File { name, inode: open.inode, versions: vec![content], is_removed: false });
        if below(2) == 0 {
            return open.close().await;
        }
        open.sync().await?;
        self.open.push(open);
        Ok(())
    }

    async fn change(&mut self) -> Result<(), Errno> {
        let mut content = self.content();
        let position = below(self.history.files.len() as u64) as usize;
        let Some(file) = self.history.files.get_mut(position).filter(|file| !file.is_removed) else { return Ok(()) };
        if below(5) == 0 {
            file.is_removed = true;
            return self.mount.unlink(&(self.root, file.name.clone())).await;
        }
        let open = self.mount.open(file.inode, libc::O_WRONLY).await?;
        let mut old = file.versions.last().map_or(&[][..], Vec::as_slice);
        if below(3) == 0 {
            open.set(SetAttr { size: Some(0), ..SetAttr::default() }).await?;
            old = &[];
        }
        open.write(0, &content).await?;
        content.extend(old.iter().skip(content.len()));
        file.versions.push(content);
        open.close().await
    }

    async fn take_snapshot(&mut self) -> Result<(), Error> {
        let name = format!("snapshot{}", self.step);
        tracing::info!("take {name}");
        self.cluster.snapshot_directory(self.root, b"/left", &name).await?;
        let files = self.history.files.iter().enumerate().filter(|(_, file)| !file.is_removed);
        let versions = files.map(|(position, file)| (position, file.versions.len() - 1)).collect();
        self.history.snapshots.insert(name, versions);
        Ok(())
    }

    async fn delete_snapshot(&mut self) -> Result<(), Error> {
        for oldest in self.cluster.directory_snapshots(self.root).await?.iter().take(1 + below(4) as usize) {
            tracing::info!("delete {}", oldest.name);
            self.cluster
                .call(MdsRequest::DirectorySnapshot(DirectorySnapshotRequest::Delete { snapshot: oldest.id }))
                .await?;
            self.history.snapshots.remove(&oldest.name);
        }
        Ok(())
    }

    /// Takes a snapshot, writes, and keeps up to two snapshots. With none, the volume becomes plain again, unless it
    /// was compressed.
    async fn rotate_volume(&mut self) -> Result<(), Error> {
        let volume = self.cluster.volume(VOLUME).await?.volume;
        if below(3) == 0 {
            self.cluster.call(crate::layers::set_compression(volume, below(3) > 0)).await?;
        }
        let name = format!("point{}", self.step);
        self.cluster.create_snapshots(&[volume], &name).await?;
        self.history.volume_snapshots.insert(name, self.history.volume_byte);
        let open = self.cluster.open(ChainOf::Volume(volume), false).await?;
        open.run(BlockOp::Write { offset: 0, data: Buf::copy_from(&[self.step; 4 * BLOCK_SIZE]), fua: true }).await?;
        open.close().await?;
        self.history.volume_byte = self.step;
        for old in self.cluster.snapshots(Some(volume)).await?.iter().rev().skip(below(3) as usize) {
            self.cluster.delete_snapshot(old.layer).await?;
            self.history.volume_snapshots.remove(&old.label.name);
        }
        Ok(())
    }
}
