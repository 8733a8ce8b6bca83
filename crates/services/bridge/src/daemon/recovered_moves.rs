//! Finds out whether a volume that was moving here has arrived, after the metadata was recovered from before that.

use super::Bridge;
use super::succession::Inheritance;
use crate::moves::{self, MoveState};
use crate::net::message::{Reply, Request, expect_reply};
use crate::peers::Peer;
use crate::replication::Switched;
use crate::site::unavailable;
use crate::tracked::{Role, Tracked};
use cairn_admin::Result;
use cairn_admin::transfer::progress_key;
use cairn_service::Batch;
use cairn_wire::mds::Severity;

impl Bridge {
    /// True if the last move of a volume went to the peer, and that has confirmed it.
    pub(super) async fn has_moved_to(&self, peer: &Peer, global_id: &str) -> Result<bool> {
        let all = moves::list(&self.site.store).await?;
        let last = all.into_iter().filter(|it| it.global_id == global_id).max_by_key(|it| it.started_ns);
        let Some(last) = last.filter(|it| it.fingerprint == peer.fingerprint) else { return Ok(false) };
        // What has left the trash has no record.
        let here = self.site.find(global_id).await?.filter(|it| it.revision > 0);
        match here {
            Some(here) if here.handover.is_some() => Err(unavailable("the switch is not confirmed yet")),
            Some(here) => Ok(here.source() == Some(&peer.fingerprint) && last.state != MoveState::Cancelled),
            None => Ok(last.state == MoveState::Done),
        }
    }

    /// The caller has claimed the stand-in.
    pub(super) async fn recover_move(&self, source: &str, mut stand_in: Tracked) -> Result<()> {
        let peer = self.site.peer(source).await?;
        let request = Request::HasMoved { global_id: stand_in.global_id.clone() };
        if expect_reply!(self.site.connect(&peer).await?.call(&request).await?, Reply::Moved(it) => it)? {
            let text = format!("volume {} had moved here before the metadata was recovered", stand_in.name);
            return self.end_stand_in(&mut stand_in, Batch::new().event(Severity::Info, "BRG-2005", text)).await;
        }
        stand_in.is_recovered = false;
        self.site.save_one(Batch::new(), &mut stand_in).await
    }

    /// Unlocks a recovered stand-in without the word of its source.
    pub(super) async fn force_stand_in(&self, stand_in: Tracked) -> Result<Switched> {
        let _claim = self.claims.seize([stand_in.id()]).await;
        let mut stand_in = self.site.tracked_by_id(stand_in.id()).await?;
        let mut warning = None;
        if stand_in.is_recovered && matches!(stand_in.role, Role::Remote { .. }) {
            let text = format!("volume {} took over by force with the data that is here", stand_in.name);
            self.end_stand_in(&mut stand_in, Batch::new().event(Severity::Warning, "BRG-2002", text)).await?;
            warning = Some(format!("volume {} is incomplete unless its move had ended", stand_in.name));
        }
        Ok(Switched { volume: stand_in.name, primary: Some(self.site.name().await?), warning, ..Switched::default() })
    }

    async fn end_stand_in(&self, stand_in: &mut Tracked, batch: Batch) -> Result<()> {
        self.unlock(&mut Inheritance::default(), stand_in, None, None).await?;
        self.site.save_one(batch.delete(progress_key(stand_in.id())), stand_in).await
    }
}
