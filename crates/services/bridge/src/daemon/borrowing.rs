//! The destination's side of a move that has switched before its last difference was copied.

use super::Bridge;
use super::inbound::not_shared;
use crate::net::link::{LIMITS, Link};
use crate::net::message::{Fetch, Reply, Request, Rest, expect_reply};
use crate::peers::Peer;
use crate::site::Site;
use crate::tracked::Tracked;
use cairn_admin::arrivals::{Opening, Origin, Place, Source};
use cairn_admin::{Result, volumes};
use cairn_env::Buf;
use cairn_env::block::{BlockError, Extent};
use cairn_env_real::runtime::Tasks;
use cairn_export::Error;
use cairn_wire::mds::layers::ChainOf;
use futures::future::LocalBoxFuture;
use std::ops::Range;
use tokio::sync::{mpsc, oneshot};

type Answer = oneshot::Sender<(Reply, Buf)>;

/// The snapshot that a peer has lent.
struct Borrowed {
    size: u64,
    questions: mpsc::UnboundedSender<(Fetch, Vec<Buf>, ())>,
    /// In the order of the questions.
    waiting: mpsc::UnboundedSender<Answer>,
    _link: Tasks,
}

/// None for another kind of source.
pub(super) fn open(site: &Site, origin: Origin) -> Option<Opening> {
    let Origin::Peer { fingerprint, global_id, base, .. } = origin else { return None };
    let site = site.clone();
    Some(Box::pin(async move {
        let mut link = site.connect(&site.peer(&fingerprint).await?).await?;
        let size = expect_reply!(link.call(&Request::Borrow { global_id, base }).await?, Reply::Offset(it) => it)?;
        Ok(Box::new(Borrowed::over(link, size)) as Box<dyn Source>)
    }))
}

impl Borrowed {
    fn over(Link { mut reader, mut writer, .. }: Link, size: u64) -> Self {
        let (questions, queued) = mpsc::unbounded_channel();
        let (waiting, mut answers) = mpsc::unbounded_channel::<Answer>();
        let mut link = Tasks::default();
        link.spawn(async move {
            let receive = async {
                while let Some(answer) = answers.recv().await {
                    let _ = answer.send(reader.read(LIMITS).await?);
                }
                Ok(())
            };
            if let Err(error) = tokio::try_join!(writer.send_all(queued), receive) {
                tracing::info!("the link to the source of a move has ended: {error}");
            }
        });
        Self { size, questions, waiting, _link: link }
    }

    async fn ask(&self, fetch: Fetch) -> Result<(Reply, Buf), Error> {
        let (sender, answer) = oneshot::channel();
        let _ = (self.waiting.send(sender), self.questions.send((fetch, Vec::new(), ())));
        match answer.await.map_err(|_| Error::Failed("the link to the other cluster has ended".to_owned()))? {
            (Reply::Failed(failure), _) => Err(Error::Failed(failure.into_error("the other cluster: ").to_string())),
            answer => Ok(answer),
        }
    }
}

fn unexpected() -> Error {
    Error::Failed("the other cluster gave an unexpected answer".to_owned())
}

impl Source for Borrowed {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_ciphertext(&self) -> bool {
        true
    }

    fn extents(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Vec<Extent>, Error>> {
        Box::pin(async move {
            match self.ask(Fetch::Extents(bytes.start, bytes.end)).await?.0 {
                Reply::Extents(all) => {
                    Ok(all.into_iter().map(|(offset, len, data)| Extent { offset, len, data }).collect())
                }
                // The reads will show which blocks are affected.
                Reply::Damaged(_) => Ok(vec![Extent { offset: bytes.start, len: bytes.end - bytes.start, data: true }]),
                _ => Err(unexpected()),
            }
        })
    }

    fn read(&self, bytes: Range<u64>) -> LocalBoxFuture<'_, Result<Buf, Error>> {
        Box::pin(async move {
            match self.ask(Fetch::Read(bytes.start, bytes.end)).await? {
                (Reply::Done, data) => Ok(data),
                (Reply::Damaged(detail), _) => Err(BlockError::Damaged { offset: bytes.start, detail }.into()),
                _ => Err(unexpected()),
            }
        })
    }
}

impl Bridge {
    /// Gives a locked volume, which has the content of `base`, a layer that arrives from the peer.
    pub(super) async fn borrow(
        &self,
        peer: &Peer,
        tracked: &Tracked,
        base: cairn_types::LayerId,
        rest: &Rest,
    ) -> Result<()> {
        let cluster = &self.site.cluster;
        let volume = tracked.id();
        volumes::check_size(rest.size)?;
        let info = self.site.info(volume).await?;
        if info.size < rest.size {
            volumes::grow(cluster, volume, rest.size).await?;
        } else if info.size > rest.size {
            let head = cluster.open_stored(ChainOf::Volume(volume), false).await?;
            volumes::shrink(cluster, &info, head, rest.size).await?;
        }
        let origin = Origin::Peer {
            cluster: peer.name.clone(),
            fingerprint: peer.fingerprint.clone(),
            global_id: tracked.global_id.clone(),
            base: rest.base.clone(),
        };
        cluster.begin_arrival(volume, Place::Over(base), rest.size, origin.plan(rest.bandwidth_limit)).await?;
        Ok(())
    }

    /// Answers [`Request::HasArrived`].
    pub(super) async fn has_arrived(&self, peer: &Peer, global_id: &str) -> Result<Reply> {
        let tracked = self.site.find(global_id).await?;
        // A recovery of the metadata has undone the switch here, so the peer has the only whole copy.
        if tracked.as_ref().is_some_and(|it| it.is_arriving_from(&peer.fingerprint)) {
            return Err(not_shared());
        }
        let needs_peer = |info: &cairn_admin::arrivals::ArrivalInfo| match Origin::of(&info.arrival.plan) {
            Some(Origin::Peer { fingerprint, global_id: id, .. }) => fingerprint == peer.fingerprint && id == global_id,
            // A recovery may have lost the source, and the volume's record too.
            _ => tracked.as_ref().is_none_or(|it| it.id() == info.volume),
        };
        Ok(self
            .site
            .cluster
            .arrivals()
            .await?
            .iter()
            .find(|info| needs_peer(info))
            .map_or(Reply::Done, |it| Reply::Offset(it.cursor)))
    }
}
