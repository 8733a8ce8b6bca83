//! Brings a primary whose metadata was recovered from a backup back to its secondary. It serves nothing until then,
//! because the other side may have taken over since that backup.

use super::Mirrors;
use crate::mirror::message::{Action, MirrorReply, MirrorRequest};
use crate::mirror::records::{Pair, why_recovered_side_waits};
use crate::net::message::{Reply, Request};
use cairn_admin::{Error, Result, volumes};
use cairn_peer::mirror::message::PairRequests;
use cairn_service::Batch;
use cairn_stdx::planted;
use cairn_types::VolumeId;

impl Mirrors {
    pub(super) async fn rejoin(&self, pair: &Pair) -> Result<()> {
        let site = &self.site;
        let generation = pair.side.generation;
        let changed = "the roles have changed since the backup of the metadata";
        let resized = Box::pin(self.regain_size(pair)).await;
        // The secondary keeps its round and its data, until an operator chooses a side.
        if !pair.may_rejoin() {
            site.adopt(pair, site.ask_other_side(pair, Action::Compare).await?, changed).await?;
            return Err(Error::Refused(why_recovered_side_waits(pair).to_owned()));
        }
        resized?;
        let global_id = pair.global_id.clone();
        let id = pair.id.clone();
        let action = Action::Revoke(u64::MAX);
        let request = MirrorRequest {
            global_id,
            pair: id,
            generation,
            action,
            with: Vec::new(),
            rejoins: true,
            sector_size: None,
        };
        let why = "it is still the primary";
        match site.connect(&site.peer(&pair.peer).await?).await?.call(&Request::Mirror(request)).await? {
            Reply::Mirror(MirrorReply::Rejoined(next)) if next == generation + 2 => site.resume(pair, next, why).await,
            Reply::Mirror(MirrorReply::Generation(theirs)) if theirs > generation => {
                site.adopt(pair, theirs, changed).await
            }
            _ => Err(Error::Invalid("the other cluster gave an unexpected answer".to_owned())),
        }
    }

    /// A mirrored volume never shrinks. So a larger secondary has a size that the backup did not know, and that the
    /// guest may be using.
    async fn regain_size(&self, pair: &Pair) -> Result<()> {
        let site = &self.site;
        let mut link = site.connect(&site.peer(&pair.peer).await?).await?;
        let reply = link.call(&pair.request(Action::Inspect)).await?;
        if let Reply::Mirror(MirrorReply::Inspected { size: Some(size), .. }) = reply
            && site.info(pair.volume()).await?.size < size
            && !planted!("recovered_primary_keeps_its_size")
        {
            volumes::grow(&site.cluster, pair.volume(), size).await?;
        }
        Ok(())
    }

    /// Answers a recovered primary that asks to rejoin this secondary.
    pub(in crate::daemon) async fn let_rejoin(&self, volume: VolumeId, generation: u64) -> Result<MirrorReply> {
        let secondary = self.secondary(volume);
        let _seat = secondary.seat().await;
        let pair = self.site.pair(volume).await?;
        if pair.side.generation > generation {
            return Ok(MirrorReply::Generation(pair.side.generation));
        }
        let Some(side) = pair.side.rejoined(generation) else {
            let how = "run `cairn replication failover --force` where the data is newest";
            return Err(Error::Refused(format!("its metadata was recovered too; {how}")));
        };
        self.site.adopt(&pair, side.generation, "the metadata of its primary was recovered").await?;
        // A link has come since the last forced failover, so the next one has no diverged data to keep.
        if pair.side.term > 0 {
            let mut now = self.site.pair(volume).await?;
            now.side.term = now.side.term.max(1);
            self.site.store.commit(now.write(Batch::new())).await?;
        }
        Ok(MirrorReply::Rejoined(side.generation))
    }
}
