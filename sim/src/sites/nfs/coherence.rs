//! A script without faults, for one NFS client and one mount without `shared`: what the attribute `change` does, and
//! how the server gives way.

use super::mount;
use super::portal::HardMount;
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep, timeout};
use cairn_nfs::client::{Client, File, Handle, Open};
use cairn_types::{Duration, InodeId};
use cairn_vfs::completion;
use cairn_vfs::core::Core;
use std::cell::Cell;
use std::rc::Rc;

const NAME: &str = "stream";
const SETATTR: u32 = 34;
/// Longer than the pause between two reports.
const REPORT_TIME: Duration = Duration::from_millis(1500);
/// Longer than an unused lease is kept.
const IDLE_TIME: Duration = Duration::from_secs(13);
/// The pause before the first look for a holder.
const SEARCH_TIME: Duration = Duration::from_millis(20);
const OPEN_TIME_MAX: Duration = Duration::from_secs(2);

type Checked<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Follows the attribute `change` of one object.
struct Watch<'a> {
    client: &'a Client<HardMount>,
    object: &'a Handle,
    change: u64,
}

impl Watch<'_> {
    async fn expect(&mut self, has_risen: bool, after: &str) -> Checked {
        let old = self.change;
        let new = self.client.getattr(self.object).await?.change;
        self.change = new;
        let is_right = if has_risen { new > old } else { new == old };
        if is_right { Ok(()) } else { Err(format!("change goes from {old} to {new} after {after}").into()) }
    }

    /// The file is packed at first, and ends up sparse, so that its blocks are counted later.
    async fn follow_writes(&mut self, file: &File) -> Checked {
        let client = self.client;
        for offset in [0, 0, 1 << 20, 1 << 19] {
            for _ in 0..2 {
                client.write(file, offset, b"data", false).await?;
                self.expect(true, "a write").await?;
            }
            client.commit(file).await?;
            self.expect(false, "COMMIT").await?;
            client.write(file, offset, b"more", false).await?;
            self.expect(true, "a write").await?;
            // `time_modify_set`, to the first second of 1970.
            let mtime = [2u32, 0, 1 << 22, 16, 1, 0, 1, 0];
            client.send_at(client.at(&file.handle, true).op(SETATTR, &[&[0u8; 16], &mtime])).await?.op(SETATTR)?;
            self.expect(true, "SETATTR").await?;
            sleep(REPORT_TIME).await;
            self.expect(false, "a report").await?;
        }
        sleep(IDLE_TIME).await;
        self.expect(false, "a rest").await
    }
}

pub(super) async fn check(client: &Client<HardMount>, core: &Rc<Core>) -> Checked {
    client.connect().await?;
    client.reclaim_complete().await?;
    let root = &client.resolve("/").await?;
    let mut directory = Watch { client, object: root, change: client.getattr(root).await?.change };
    client.close(&client.open(root, NAME, Open::CREATE).await?).await?;
    directory.expect(true, "a create").await?;
    completion(|done| core.unlink(InodeId::ROOT, NAME.into(), done)).await?;
    directory.expect(true, "an unlink on a mount").await?;
    let file = &client.open(root, NAME, Open::CREATE).await?;
    directory.expect(true, "a second create").await?;

    let mut watch = Watch { client, object: &file.handle, change: client.getattr(&file.handle).await?.change };
    watch.follow_writes(file).await?;
    let handle = open_amid_writes(client, file, core).await?;
    watch.expect(true, "a stream of writes").await?;
    watch.follow_writes(file).await.map_err(|error| format!("as a guest: {error}"))?;
    let mut fastest = Duration::MAX;
    for _ in 0..10 {
        let begun = monotonic();
        client.read(file, 0, 4).await?;
        fastest = fastest.min(since(begun));
    }
    if fastest >= SEARCH_TIME {
        return Err(format!("each forwarded read takes at least {fastest:?}").into());
    }
    core.release(handle);
    client.close(file).await?;
    Ok(client.disconnect().await?)
}

/// Opens the file on the mount, while the client always has several writes under way.
async fn open_amid_writes(client: &Client<HardMount>, file: &File, core: &Rc<Core>) -> Checked<u64> {
    let has_ended = Cell::new(false);
    let stream = async |block: u64| {
        while !has_ended.get() {
            client.write(file, block << 12, b"data", true).await?;
        }
        Checked::Ok(())
    };
    let open = async {
        sleep(Duration::from_millis(100)).await;
        let opened = timeout(OPEN_TIME_MAX, mount::open(core, NAME)).await;
        has_ended.set(true);
        opened.map_err(|_| "a stream of writes keeps a mount from opening the file")
    };
    let (written, opened) = futures::join!(futures::future::try_join_all((0..8).map(&stream)), open);
    written?;
    Ok(opened??.1)
}
