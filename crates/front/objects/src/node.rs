//! One gateway's share of the store: it registers, serves the shards that fall to it, and routes calls to their owners.
//!
//! The list of gateways only says who should own a shard. The lease of the index volume decides who does.

use crate::catalog::{Catalog, GATEWAYS, Gateway, LAYOUT, Layout, NewStore};
use crate::feeds::keeper::{self, Keeper};
use crate::links::{Incoming, Links};
use crate::protocol::{Call, Outcome, Reply, Request};
use crate::rates::Allowances;
use crate::shard::Shard;
use crate::splits::{SPLITS, read_layout};
use crate::{Error, Objects, random_u64};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env_real::spawn_local;
use cairn_service::{Backoff, Batch, Duty, Handle, Local, Store, Subscription};
use cairn_stdx::checksum::crc64;
use cairn_types::VolumeId;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

/// How long a call waits for its shard to have an owner. The session of a dead owner expires after 10 s.
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);
/// How long a call waits for a gateway that is registered but does not answer, unless its link is backlogged.
const CALL_MAX: Duration = Duration::from_secs(60);
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);
const CHECK_PERIOD: Duration = Duration::from_secs(1);
const STOP_MAX: Duration = Duration::from_secs(10);
/// The address of a guest.
const NO_LINK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// How a node joins the store.
pub struct NodeOptions {
    /// The socket on which other gateways reach this one. Its address is published.
    pub link: TcpListener,
    /// The URL at which clients reach this gateway, for operators.
    pub endpoint: String,
    /// The number of shards, if this gateway creates the store.
    pub shards: u16,
    /// The template of the store's volumes, if this gateway creates the store.
    pub template: Option<String>,
    /// A store that this gateway creates does not get the key of the root directory.
    pub is_plain: bool,
}

/// The gateway that should own each shard: the one that scores highest for it among those below their even share.
pub(crate) fn assign(shards: usize, gateways: &[Gateway]) -> Vec<Option<&Gateway>> {
    let mut load = vec![0; gateways.len()];
    let owner = |shard: usize| {
        let least = load.iter().copied().min()?;
        let score =
            |n: &usize| crc64(format!("{shard}/{}", gateways[*n].id).as_bytes()).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let limit = (shards / gateways.len()).max(least + 1);
        let chosen = (0..gateways.len()).filter(|n| load[*n] < limit).max_by_key(score)?;
        load[chosen] += 1;
        Some(&gateways[chosen])
    };
    (0..shards).map(owner).collect()
}

/// Who should own what, as last read.
#[derive(Default, PartialEq)]
struct Plan {
    owners: Vec<Option<SocketAddr>>,
    gateways: Vec<SocketAddr>,
}

struct Inner {
    local: Local,
    store: Store,
    catalog: Catalog,
    /// The shards, once the store exists.
    layout: watch::Sender<Option<Layout>>,
    me: Gateway,
    links: Links,
    plan: watch::Sender<Plan>,
    shards: RefCell<BTreeMap<u16, Rc<Shard>>>,
    /// One task for each shard, once the store exists.
    keepers: RefCell<Vec<JoinHandle<()>>>,
    allowances: RefCell<Allowances>,
    is_stopping: Cell<bool>,
    /// It has left its shards to the other gateways, because it does not reach the chunk servers.
    is_withdrawn: Cell<bool>,
}

/// A member of the store. It lives on the client's thread.
pub struct Node {
    inner: Rc<Inner>,
    membership: JoinHandle<()>,
    objects: Objects,
}

impl Node {
    /// Registers this gateway. Call it inside the client's `LocalSet`. Nothing is created until the first bucket is.
    ///
    /// # Errors
    /// When the metadata servers refuse, or the socket cannot be used.
    pub fn start<'a>(
        local: &'a Local,
        config: &'a ClientConfig,
        options: NodeOptions,
    ) -> LocalBoxFuture<'a, Result<Self, cairn_service::Error>> {
        Self::join(local, config, Some(options))
    }

    /// Uses the store as a guest, which owns no shard and calls the gateways. It lives as long as the client's thread.
    ///
    /// # Errors
    /// When the metadata servers do not answer.
    pub async fn guest(local: &Local, config: &ClientConfig) -> Result<Objects, cairn_service::Error> {
        Ok(Self::join(local, config, None).await?.objects)
    }

    fn join<'a>(
        local: &'a Local,
        config: &'a ClientConfig,
        options: Option<NodeOptions>,
    ) -> LocalBoxFuture<'a, Result<Self, cairn_service::Error>> {
        Box::pin(async move {
            let handle = Handle::attach(&local.client, &local.cluster);
            let changes = match options {
                Some(_) => handle.subscribe().await?,
                None => handle.subscribe_keys(&[GATEWAYS, LAYOUT, SPLITS]).await?,
            };
            let (listener, endpoint, new_store) = options.map_or((None, String::new(), None), |it| {
                (
                    Some(it.link),
                    it.endpoint,
                    Some(NewStore { shards: it.shards, template: it.template, is_plain: it.is_plain }),
                )
            });
            let link =
                listener.as_ref().map_or(Ok(NO_LINK), TcpListener::local_addr).map_err(cairn_export::Error::Io)?;
            let (links, incoming) =
                Links::start(config, local.client.cluster(), listener).map_err(cairn_export::Error::Io)?;
            let id = format!("{:016x}", random_u64());
            let host = config.host_name.clone();
            let inner = Rc::new(Inner {
                local: local.clone(),
                store: handle.store(),
                catalog: Catalog::new(handle.clone()),
                layout: watch::Sender::default(),
                me: Gateway { id, host, endpoint, link, new_store },
                links,
                plan: watch::Sender::default(),
                shards: RefCell::default(),
                keepers: RefCell::default(),
                allowances: RefCell::default(),
                is_stopping: Cell::new(false),
                is_withdrawn: Cell::new(false),
            });
            crate::clock::refresh(&handle).await?;
            spawn_local(crate::clock::follow(handle.clone()));
            inner.read_plan().await?;
            spawn_local(Rc::clone(&inner).answer(incoming));
            let (sender, mut calls) = mpsc::unbounded_channel::<crate::objects::Job>();
            let router = Rc::clone(&inner);
            spawn_local(async move {
                while let Some((call, data, reply, permit)) = calls.recv().await {
                    let router = Rc::clone(&router);
                    spawn_local(async move { drop((reply.send(router.route(call, data).await), permit)) });
                }
            });
            let objects = Objects::new(sender, Catalog::new(handle), inner.me.id.clone(), inner.me.new_store.clone());
            spawn_local(objects.clone().report_bodies_in_use());
            if link != NO_LINK {
                spawn_local(Rc::clone(&inner).keep_feeds(Keeper::new(objects.0.board.clone())));
            }
            Ok(Self { membership: spawn_local(Rc::clone(&inner).follow(changes)), inner, objects })
        })
    }

    /// The handle for other threads.
    pub fn objects(&self) -> Objects {
        self.objects.clone()
    }

    /// Hands the shards to the other gateways.
    pub async fn stop(self) {
        let inner = self.inner;
        self.membership.abort();
        inner.is_stopping.set(true);
        inner.plan.send_modify(|_| ());
        let leave = inner.store.commit(Batch::new().delete(inner.me.key()));
        let closed = futures::future::join_all(inner.keepers.take());
        // Whatever is left goes with the session.
        let _ = timeout(STOP_MAX, futures::future::join(leave, closed)).await;
        inner.links.stop();
    }
}

impl Inner {
    /// Reads the layout and the gateways, and registers this one if it is missing, as it is after a lost session.
    async fn read_plan(self: &Rc<Self>) -> Result<(), cairn_service::Error> {
        let mut gateways: Vec<Gateway> = self.store.list(GATEWAYS).await?.into_iter().map(|it| it.value).collect();
        let is_guest = self.me.link == NO_LINK;
        if self.is_withdrawn.get() {
            gateways.retain(|gateway| *gateway != self.me);
        } else if !is_guest && !gateways.contains(&self.me) {
            self.store.commit(Batch::new().put_ephemeral(self.me.key(), &self.me)).await?;
            gateways.push(self.me.clone());
            gateways.sort_by(|a, b| a.id.cmp(&b.id));
        }
        let layout = read_layout(&self.store).await?;
        let shards = layout.as_ref().map_or(0, |layout| layout.indexes.len());
        let owners = assign(shards, &gateways).into_iter().map(|owner| owner.map(|it| it.link)).collect();
        self.plan.send_replace(Plan { owners, gateways: gateways.iter().map(|it| it.link).collect() });
        self.layout.send_if_modified(|old| std::mem::replace(old, layout) != *old);
        if is_guest {
            return Ok(());
        }
        let kept = self.keepers.borrow().len();
        self.keepers.borrow_mut().extend((kept..shards).map(|shard| spawn_local(Rc::clone(self).keep(shard as u16))));
        Ok(())
    }

    async fn follow(self: Rc<Self>, mut changes: Subscription) {
        let context = "could not read the list of gateways";
        let duty = Duty::new("s3-gateways", context, Backoff::fixed(CHECK_PERIOD)).uninterruptible();
        loop {
            let has_changed = match timeout(CHECK_PERIOD, changes.next()).await {
                Ok(Ok(changed)) => changed.touches(GATEWAYS) || changed.touches(LAYOUT) || changed.touches(SPLITS),
                Ok(Err(_)) => return,
                Err(_) => false,
            };
            if self.follow_isolation() || has_changed {
                while let Err(error) = duty.step(self.read_plan()).await {
                    sleep(duty.note_failure("", &error)).await;
                }
            }
        }
    }

    /// Withdraws or returns. True if it has done either.
    fn follow_isolation(&self) -> bool {
        let client = &self.local.client;
        if !client.is_isolated() {
            return self.is_withdrawn.take();
        }
        let plan = self.plan.borrow();
        let blocks_others = plan.gateways.len() > 1 && plan.gateways.contains(&self.me.link);
        drop(plan);
        if !blocks_others {
            return false;
        }
        tracing::warn!("this gateway reaches no chunk server on another host, and gives up its shards");
        self.is_withdrawn.set(true);
        client.abandon_session();
        true
    }

    fn index_of(&self, shard: u16) -> Option<VolumeId> {
        self.layout.borrow().as_ref()?.indexes.get(usize::from(shard)).copied()
    }

    /// Makes the holder of an index probe its network.
    fn doubt_holder(&self, index: VolumeId) {
        let local = self.local.clone();
        spawn_local(async move {
            if let Ok(info) = local.cluster.volume(&index.0.to_string()).await
                && let Some((holder, _)) = info.holder
            {
                local.client.contest(holder, false);
            }
        });
    }

    fn owner(&self, shard: u16) -> Option<SocketAddr> {
        self.plan.borrow().owners.get(usize::from(shard)).copied().flatten()
    }

    fn should_own(&self, shard: u16) -> bool {
        !self.is_stopping.get() && self.owner(shard) == Some(self.me.link)
    }

    async fn until(&self, holds: impl Fn() -> bool) {
        let mut plan = self.plan.subscribe();
        while !holds() && plan.changed().await.is_ok() {}
    }

    /// A shard follows the present rules before it serves, so that no feed misses a write.
    async fn open(&self, layout: &Layout, number: u16) -> Result<Shard, Error> {
        let shard = Shard::open(&self.local, &self.store, layout, number).await?;
        match async { shard.follow(keeper::wanted(&self.catalog).await?).await }.await {
            // The objects are served all the same, and the keeper reports the damage.
            Ok(_) | Err(Error::Damaged(_)) => Ok(shard),
            Err(error) => {
                shard.close().await;
                Err(error)
            }
        }
    }

    async fn keep_feeds(self: Rc<Self>, mut keeper: Keeper) {
        let duty = Duty::new("s3-feeds", "could not follow the rules of the buckets", Backoff::fixed(keeper::PERIOD));
        while !self.is_stopping.get() {
            let shards = self.shards.borrow().clone();
            if let Err(error) = duty.step(keeper.step(&self.catalog, shards)).await {
                duty.note_failure("", &error);
            }
            sleep(keeper::PERIOD).await;
        }
    }

    /// Opens a shard whenever it falls to this gateway, and closes it when it does no longer.
    async fn keep(self: Rc<Self>, number: u16) {
        let duty = Duty::new("s3-shards", "could not serve a shard", Backoff::fixed(CHECK_PERIOD));
        let subject = format!("shard {number}");
        loop {
            self.until(|| self.should_own(number) || self.is_stopping.get()).await;
            let layout = self.layout.borrow().clone().expect("a shard has a keeper once the store exists");
            let opened = tokio::select! {
                biased;
                () = self.until(|| self.is_stopping.get()) => return,
                opened = self.open(&layout, number) => opened,
            };
            let shard = match opened {
                Ok(shard) => Rc::new(shard),
                Err(error) => {
                    sleep(duty.note_failure(&subject, &error)).await;
                    continue;
                }
            };
            duty.note_success(&subject);
            tracing::info!("shard {number} is served here");
            self.shards.borrow_mut().insert(number, Rc::clone(&shard));
            tokio::select! {
                () = self.until(|| !self.should_own(number)) => tracing::info!("shard {number} is handed over"),
                error = shard.failed() => tracing::warn!("shard {number} is closed: {error}"),
                () = shard.maintain(&self.catalog, self.layout.subscribe()) => {}
            }
            self.shards.borrow_mut().remove(&number);
            shard.close().await;
            if self.should_own(number) {
                // The same failure may follow at once.
                sleep(CHECK_PERIOD).await;
            }
        }
    }

    async fn execute(&self, call: Call, data: Buf) -> Outcome {
        if let Request::Charge(account, charge) = call.request {
            let wait = self.allowances.borrow_mut().charge(cairn_env_real::clock::monotonic(), account, charge);
            return Ok((Reply::Charged(wait.map(|wait| wait.as_micros() as u64)), Buf::default()));
        }
        let shard = self.shards.borrow().get(&call.number()).cloned();
        let shard = shard.ok_or_else(|| Error::NotOwner(format!("{} has not opened it", self.me.host)))?;
        shard.execute(call, data).await
    }

    async fn answer(self: Rc<Self>, mut incoming: mpsc::UnboundedReceiver<Incoming>) {
        while let Some(Incoming { reply_to: (link, id), call, data }) = incoming.recv().await {
            let this = Rc::clone(&self);
            spawn_local(async move {
                let outcome = async { this.execute(call?, data).await }.await;
                this.links.reply(link, id, outcome);
            });
        }
    }

    async fn forward(&self, addr: SocketAddr, call: &Call, data: Buf) -> Outcome {
        let mut begun = Instant::now();
        let mut reply = std::pin::pin!(self.links.call(addr, call, data));
        let index = self.index_of(call.number());
        let mut is_doubted = false;
        loop {
            if let Ok(outcome) = timeout(CHECK_PERIOD, &mut reply).await {
                return outcome;
            }
            if self.links.is_backlogged(addr) {
                begun = Instant::now();
            } else if let Some(index) = index {
                self.local.client.note_forwarding_stalls(index);
                if !std::mem::replace(&mut is_doubted, true) {
                    self.doubt_holder(index);
                }
            }
            if begun.elapsed() > CALL_MAX || !self.plan.borrow().gateways.contains(&addr) {
                self.links.disconnect(addr);
            }
        }
    }

    /// Carries out a call at the owner of its shard. A change whose outcome is unknown is not sent again: it could undo
    /// a later one.
    async fn route(&self, call: Call, data: Buf) -> Outcome {
        if call.request.is_local() {
            return self.execute(call, data).await;
        }
        let begun = Instant::now();
        loop {
            let outcome = match self.owner(call.number()) {
                Some(addr) if addr != self.me.link => self.forward(addr, &call, data.clone()).await,
                _ => self.execute(call.clone(), data.clone()).await,
            };
            if let Some(index) = self.index_of(call.number()) {
                match &outcome {
                    Err(Error::NotOwner(_) | Error::Interrupted(_)) => self.local.client.note_forwarding_stalls(index),
                    _ => self.local.client.note_forwarding_works(index),
                }
            }
            match &outcome {
                _ if begun.elapsed() > PATIENCE || self.is_stopping.get() => return outcome,
                Err(Error::NotOwner(_)) => {}
                Err(Error::Interrupted(_)) if call.request.is_repeatable() => {}
                _ => return outcome,
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_spread_evenly() {
        for count in 1..12 {
            let gateway = |n: u16| Gateway {
                id: n.to_string(),
                host: String::new(),
                endpoint: String::new(),
                link: SocketAddr::from(([127, 0, 0, 1], n)),
                new_store: None,
            };
            let gateways: Vec<Gateway> = (0..count).map(gateway).collect();
            let owners = assign(8, &gateways);
            let loads: Vec<usize> =
                gateways.iter().map(|it| owners.iter().filter(|o| **o == Some(it)).count()).collect();
            assert_eq!(loads.iter().sum::<usize>(), 8);
            assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{loads:?}");
        }
    }
}
