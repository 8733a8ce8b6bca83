//! The sides of a mirror come to differ in size. Design: `docs/design/simulator.md`, "Recoveries and sizes".

use super::ledger::VOLUME_SIZE;
use super::operator::await_sync;
use super::{Sites, VOLUME, Verdict};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::SECOND;
use cairn_admin::{Error, Result, volumes};
use cairn_bridge::{Site, mirror};
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_env_real::runtime::sleep;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Duration};

/// The last block of the volume. It is written, and then cut off.
const TAIL_OFFSET: u64 = VOLUME_SIZE - BLOCK_SIZE_U64;
/// In this time a bridge notices a change of its volume.
const NOTICE_TIME: Duration = Duration::from_secs(3);

impl Sites {
    pub(super) fn run_mirror_sizes(&mut self) -> Verdict {
        self.set_up(Duration::from_millis(1))?;
        let small = self.rng.range(1, TAIL_OFFSET / BLOCK_SIZE_U64) * BLOCK_SIZE_U64;
        self.check("a shrink between two mirrors", async move |sites| Box::pin(shrink(&sites, small)).await)?;
        self.require_size(small, "a shrink between two mirrors")?;
        self.maybe_switch_over()?;
        let backup = self.back_up()?;
        self.maybe_switch_over()?;
        self.check("the growth", async |sites| {
            let cluster = &sites[await_sync(&sites).await?].cluster;
            volumes::grow(cluster, cluster.volume(VOLUME).await?.volume, VOLUME_SIZE).await
        })?;
        self.require_size(VOLUME_SIZE, "a growth")?;
        self.recover(backup)?;
        self.require_size(VOLUME_SIZE, "a recovery from before the growth")?;
        self.maybe_switch_over()?;
        if !self.check("the read of the tail", async |sites| Box::pin(is_tail_empty(&sites)).await)? {
            self.shared.ledger.fail("discarded bytes are back".to_owned());
        }
        self.verdict()
    }

    fn maybe_switch_over(&mut self) -> Verdict {
        if self.rng.chance(2, 3) {
            return Ok(());
        }
        self.check("a switchover", async |sites| {
            mirror::switchover(&sites[await_sync(&sites).await?], VOLUME).await.map(drop)
        })
    }

    fn require_size(&mut self, size: u64, after: &str) -> Verdict {
        self.run_for(NOTICE_TIME.as_secs() * SECOND);
        let sizes = self.check(after, async |sites| {
            await_sync(&sites).await?;
            Ok([sites[0].cluster.volume(VOLUME).await?.size, sites[1].cluster.volume(VOLUME).await?.size])
        })?;
        if sizes == [size; 2] {
            return Ok(());
        }
        let detail = format!("after {after}, the sides are in sync with {sizes:?} bytes, and not {size}");
        Err(Box::new(Broken { invariant: Invariant::I14, detail }))
    }
}

async fn run_on_primary(sites: &[Site], op: BlockOp) -> Result<BlockReply> {
    let volume = super::users::attach(&sites[await_sync(sites).await?], cairn_access::OnLoss::Disconnect).await?;
    let reply = volume.run(op).await.map_err(|error| Error::Refused(error.to_string()))?;
    volume.close().await?;
    Ok(reply)
}

async fn shrink(sites: &[Site], size: u64) -> Result<()> {
    let data = Buf::copy_from(&[1; BLOCK_SIZE]);
    run_on_primary(sites, BlockOp::Write { offset: TAIL_OFFSET, data, fua: true }).await?;
    sleep(NOTICE_TIME).await;
    let site = &sites[0];
    mirror::delete(site, VOLUME).await?;
    sleep(NOTICE_TIME).await;
    let info = site.cluster.volume(VOLUME).await?;
    let open = volumes::open(&site.local, info.volume, false).await?;
    volumes::shrink(&site.cluster, &info, open, size).await?;
    mirror::create(site, mirror::NewMirror { volume: VOLUME.to_owned(), to: "site1".to_owned() }).await.map(drop)
}

async fn is_tail_empty(sites: &[Site]) -> Result<bool> {
    let reply = run_on_primary(sites, BlockOp::Read { offset: TAIL_OFFSET, len: BLOCK_SIZE as u32 }).await?;
    Ok(matches!(reply, BlockReply::Data(parts) if parts.iter().all(|part| part.iter().all(|byte| *byte == 0))))
}
