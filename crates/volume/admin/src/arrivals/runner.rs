//! Claims the arrivals whose sources this process can open, and fills them.

use super::{ArrivalInfo, Origin, Plan, Remedy, Source};
use crate::{Error, Local, Result};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{Tasks, timeout};
use cairn_export::fetch::Listener;
use cairn_layers::arrival::Filler;
use cairn_macros::boxed;
use cairn_service::{Backoff, Duty, Handle};
use cairn_types::{Duration, Instant, LayerId};
use cairn_wire::mds::arrivals::ARRIVALS_KEY;
use cairn_wire::mds::ask;
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};

/// Opens a source when it is polled.
pub type Opening = LocalBoxFuture<'static, Result<Box<dyn Source>>>;

/// Nothing tells of a filler whose session has ended, so the list is read this often while it is not empty.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// After a failure this process leaves an arrival to the others for so long.
const REST: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));

/// What this process does about one arrival.
struct Work {
    plan: Plan,
    /// Dropping it ends the attempt.
    attempt: Tasks,
    /// When the next attempt may begin; none while one runs.
    due: Rc<Cell<Option<Instant>>>,
    failures: u32,
}

struct Runner<'a> {
    local: &'a Local,
    route: &'a dyn Fn() -> Option<IpAddr>,
    open: &'a dyn Fn(Origin) -> Option<Opening>,
    /// It lives as long as the attempts.
    listener: RefCell<Weak<Listener>>,
}

/// Runs for as long as it is polled. `route` gives the address at which clients reach this host. `open` gives none for
/// a source that is left to other processes.
#[boxed]
pub async fn run(local: &Local, route: &dyn Fn() -> Option<IpAddr>, open: &dyn Fn(Origin) -> Option<Opening>) -> ! {
    let duty = Duty::new("arrivals", "could not look for volumes that arrive", Backoff::fixed(Duration::from_secs(1)));
    let runner = Runner { local, route, open, listener: RefCell::default() };
    let mut works = BTreeMap::new();
    loop {
        duty.attempt(runner.follow(&duty, &mut works)).await;
    }
}

impl Runner<'_> {
    async fn follow(&self, duty: &Duty, works: &mut BTreeMap<LayerId, Work>) -> Result<!> {
        let handle = Handle::attach(&self.local.client, &self.local.cluster);
        let mut changes = handle.subscribe_keys(&[ARRIVALS_KEY]).await?;
        loop {
            let has_any = duty.step(self.look(works)).await?;
            let changed = changes.key_changed(ARRIVALS_KEY);
            if has_any { timeout(LOOK_EVERY, changed).await.unwrap_or(Ok(()))? } else { changed.await? }
        }
    }

    /// Starts and ends attempts. True if any arrival may need this process.
    async fn look(&self, works: &mut BTreeMap<LayerId, Work>) -> Result<bool> {
        let mut all = self.local.cluster.arrivals().await?;
        all.retain(|info| info.arrival.plan.remedy != Remedy::Fail);
        works.retain(|layer, work| all.iter().any(|info| info.layer == *layer && info.arrival.plan == work.plan));
        let has_any = !all.is_empty();
        for info in all {
            let is_free = info.arrival.filler.is_none_or(|filler| Some(filler) == self.local.client.session());
            let known = works.get(&info.layer);
            if !is_free || known.is_some_and(|work| work.due.get().is_none_or(|due| monotonic() < due)) {
                continue;
            }
            let opening = match Origin::of(&info.arrival.plan).and_then(self.open) {
                _ if info.arrival.plan.remedy == Remedy::Drop => None,
                None => continue,
                opening => opening,
            };
            let failures = known.map_or(0, |work| work.failures + 1);
            let mut work =
                Work { plan: info.arrival.plan.clone(), attempt: Tasks::default(), due: Rc::default(), failures };
            let layer = info.layer;
            let due = Rc::clone(&work.due);
            let attempt = attempt(self.local.clone(), self.listener().await?, info, opening);
            work.attempt.spawn(async move {
                attempt.await;
                due.set(Some(monotonic() + REST.pause(failures)));
            });
            works.insert(layer, work);
        }
        Ok(has_any)
    }

    async fn listener(&self) -> Result<Rc<Listener>> {
        if let Some(listener) = self.listener.borrow().upgrade() {
            return Ok(listener);
        }
        let ip = (self.route)().ok_or_else(|| Error::Refused("this host has no route to the cluster".to_owned()))?;
        let listener = Listener::start(&self.local.client, ip).await.map_err(cairn_export::Error::Io)?;
        self.listener.replace(Rc::downgrade(&listener));
        Ok(listener)
    }
}

/// Gives the layer back when the attempt ends or is dropped.
struct Held(Rc<Filler>);

impl Drop for Held {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// A failure is stored with the arrival, where operators see it.
async fn attempt(local: Local, listener: Rc<Listener>, info: ArrivalInfo, opening: Option<Opening>) {
    let cluster = &local.cluster;
    let layer = info.layer;
    if cluster.ask(ask::layers::arrivals::Claim { layer, plan: info.arrival.plan.clone() }).await.is_err() {
        return;
    }
    let fill = async {
        // The last filler may have reported more since the list was read.
        let Some(info) = super::get(cluster, layer).await? else { return Ok(()) };
        let source = match opening {
            Some(opening) => Some(opening.await?),
            None => None,
        };
        let server = listener.new_server();
        let is_move = matches!(Origin::of(&info.arrival.plan), Some(Origin::Peer { .. }));
        let filler = Held(Rc::new(Filler::open(cluster, &info, source, is_move, server).await?));
        let _serving = listener.serve(layer, server, &filler.0);
        Ok::<_, Error>(filler.0.run(info.arrival.error).await?)
    };
    let Err(error) = Box::pin(fill).await else { return };
    let is_passing = match &error {
        Error::Service(cairn_service::Error::Cluster(cairn_export::Error::Stale)) => true,
        Error::Service(error) => error.is_unavailable() && error.mds().is_some(),
        _ => false,
    };
    let error = Some(error.to_string()).filter(|_| !is_passing);
    if let Some(why) = error.as_ref().filter(|why| Some(*why) != info.arrival.error.as_ref()) {
        tracing::warn!("the arrival of {} waits: {why}", info.name);
    }
    // If this fails, the next attempt of this process finds the claim.
    let _ = cluster.ask(ask::layers::arrivals::Release { layer, error }).await;
}
