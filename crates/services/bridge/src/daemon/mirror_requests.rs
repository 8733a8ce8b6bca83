//! Dispatches the requests that the other side of a mirror sends. Some also create or rename a volume.

use super::Bridge;
use super::inbound::not_shared;
use crate::mirror::message::{Action, MirrorReply, MirrorRequest};
use crate::mirror::records::{LunIdentity, Pair};
use crate::net::link::Link;
use crate::net::message::{Description, Purpose, Reply, parse_id};
use crate::peers::Peer;
use crate::replication::Schedule;
use crate::tracked::Role;
use cairn_admin::{Error, Result, sectors};
use cairn_policy::GROUP_TAG;
use cairn_service::Batch;
use cairn_wire::mds::Severity;

impl Bridge {
    pub(super) async fn answer_mirror(&self, peer: &Peer, request: MirrorRequest, link: &mut Link) -> Result<Reply> {
        let site = &self.site;
        let reply = |generation| Reply::Mirror(MirrorReply::Generation(generation));
        if let Action::Create { volume, identity } = request.action {
            return self.create_secondary(peer, request.pair, &volume, identity).await.map(|()| reply(1));
        }
        let volume = site.find(&request.global_id).await?.ok_or_else(not_shared)?.id();
        let is_theirs = |it: &Pair| it.id == request.pair && it.peer == peer.fingerprint;
        Pair::read(&site.store, volume).await?.filter(is_theirs).ok_or_else(not_shared)?;
        if request.generation > u64::from(u32::MAX) {
            return Err(Error::Invalid("a generation is out of range".to_owned()));
        }
        self.mirrors.adopt(volume, request.generation).await?;
        let pair = site.pair(volume).await?;
        let generation = pair.side.generation;
        match request.action {
            Action::Link(_) if generation > request.generation => link.writer.send(&reply(generation)).await?,
            Action::Link(hello) => self.mirrors.serve_link(pair, hello, link).await?,
            _ if generation > request.generation => {}
            Action::Switch => {
                let mut group = Pair::all(&site.store).await?;
                group.retain(|it| it.peer == pair.peer && (it.id == pair.id || request.with.contains(&it.id)));
                site.begin_switchover(&group).await?;
            }
            Action::Describe { volume, unmirrored, is_stalled, verify_every_seconds } => {
                if !pair.side.is_primary() {
                    site.schedule_verification(&pair, verify_every_seconds).await?;
                }
                self.mirrors.note_description(&pair, unmirrored, is_stalled).await?;
                let tracked = site.tracked_by_id(pair.volume()).await?;
                self.follow(&tracked, &volume, false).await?;
                self.follow_primary_name(&tracked, peer, &volume).await?;
            }
            Action::Inspect => {
                if let Some(size) = request.sector_size.filter(|_| pair.side.is_primary())
                    && sectors::of(&site.cluster, volume).await?.is_none()
                {
                    sectors::record(&site.cluster, &site.info(volume).await?, &size).await?;
                }
                self.mirrors.describe_now(&pair.peer).await;
                return site.inspected(&pair).await.map(Reply::Mirror);
            }
            Action::Revoke(_) if request.rejoins => {
                return self.mirrors.let_rejoin(volume, generation).await.map(Reply::Mirror);
            }
            Action::Revoke(round) => self.mirrors.revoke_round(&pair, round).await?,
            Action::End => self.mirrors.end_secondary(volume).await?,
            Action::Create { .. } | Action::Compare => {}
        }
        Ok(reply(generation))
    }

    async fn create_secondary(&self, peer: &Peer, id: String, volume: &Description, identity: String) -> Result<()> {
        let site = &self.site;
        parse_id(&identity)?;
        if id.len() != 16 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::Invalid("the id of a mirror is malformed".to_owned()));
        }
        if let Some(encryption) = volume.encryption {
            // As after a move, this bridge opens the volume with its key.
            self.check_key(encryption.key, Purpose::Move).await?;
        }
        self.prepare(peer, volume, Purpose::Replica(Schedule::default())).await?;
        let tracked = site.find(&volume.global_id).await?.filter(|it| it.is_replica_of(&peer.fingerprint));
        let mut tracked = tracked.ok_or_else(not_shared)?;
        let pair = Pair::new(&tracked, id, peer.fingerprint.clone(), false, volume.tags.get(GROUP_TAG).cloned());
        tracked.role = Role::Mirrored;
        let batch = pair.write(Batch::new()).put(pair.keys().identity, &LunIdentity { global_id: identity });
        let text = format!("volume {} is mirrored from cluster {}", pair.name, peer.name);
        site.save_one(batch.event(Severity::Info, "BRG-4001", text), &mut tracked).await
    }
}
