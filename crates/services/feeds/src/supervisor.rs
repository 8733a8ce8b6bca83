//! Starts a sender for each feed that has work, and ends it when its shard, its rules or its endpoint change.

use crate::Failure;
use crate::client::Client;
use crate::sender::{Sender, rules_for, sends_alike};
use cairn_objects::Objects;
use cairn_objects::catalog::View;
use cairn_objects::feeds::{FeedId, Work};
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinHandle;

struct Running {
    sender: Arc<Sender>,
    task: JoinHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Supervisor {
    objects: Objects,
    clients: BTreeMap<String, Arc<Client>>,
    running: BTreeMap<FeedId, Running>,
}

/// Sends for the shards of this gateway until it is dropped.
pub fn run(objects: Objects) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut feeds = objects.feeds();
        let mut supervisor = Supervisor { objects, clients: BTreeMap::new(), running: BTreeMap::new() };
        while feeds.changed().await.is_ok() {
            let work = feeds.borrow_and_update().clone();
            supervisor.step(&work).await;
        }
    })
}

impl Supervisor {
    async fn step(&mut self, all: &[Work]) {
        let mut old = std::mem::take(&mut self.running);
        old.retain(|_, running| !running.task.is_finished());
        self.clients.retain(|name, _| all.iter().any(|work| work.feed.endpoint == *name));
        if old.is_empty() && all.iter().all(|work| !work.is_due) {
            return;
        }
        let view = self.objects.catalog().refresh().await;
        for work in all {
            let running = old.remove(&work.feed);
            if !work.is_due && running.is_none() {
                continue;
            }
            let sender = match &view {
                Ok(view) => self.sender(view, work).await,
                Err(error) => Err(Failure::Outage(error.to_string())),
            };
            let running = match (sender, running) {
                (Ok(sender), Some(running)) if is_same(&sender, &running.sender) => Some(running),
                (Ok(sender), _) => Some(start(Arc::new(sender))),
                (Err(failure), running) => {
                    self.objects.note_feed_error(&work.feed, Some(failure.to_string()));
                    running.filter(|_| !matches!(failure, Failure::Refused(_)))
                }
            };
            self.running.extend(running.map(|running| (work.feed.clone(), running)));
        }
    }

    async fn sender(&mut self, view: &View, work: &Work) -> Result<Sender, Failure> {
        let name = &work.feed.endpoint;
        let bucket = view.bucket(&work.bucket_name).await?.filter(|bucket| bucket.id == work.feed.bucket);
        let bucket = bucket.ok_or_else(|| Failure::Refused("the bucket is gone".to_owned()))?;
        let endpoint = view.endpoint(name).await?.filter(|endpoint| endpoint.users.contains(&bucket.owner));
        let endpoint =
            endpoint.ok_or_else(|| Failure::Refused("the owner of the bucket may not use the endpoint".to_owned()))?;
        if view.is_endpoint_stopped(name).await? {
            return Err(Failure::Refused(
                "a recovery has stopped the endpoint; see `cairn metadata stopped`".to_owned(),
            ));
        }
        let rules = rules_for(&bucket, endpoint.kind, name);
        // Without rules, it would confirm changes and send none.
        if rules.is_empty() {
            return Err(Failure::Refused("the bucket has no rule for the endpoint".to_owned()));
        }
        if self.clients.get(name).is_none_or(|client| client.endpoint != endpoint) {
            let client = Client::new(endpoint).map_err(|error| Failure::Refused(error.to_string()))?;
            self.clients.insert(name.clone(), Arc::new(client));
        }
        let client = Arc::clone(&self.clients[name]);
        Ok(Sender { objects: self.objects.clone(), feed: work.feed.clone(), bucket, rules, client })
    }
}

fn is_same(new: &Sender, old: &Sender) -> bool {
    Arc::ptr_eq(&new.client, &old.client)
        && sends_alike(&old.bucket, &new.bucket, new.client.endpoint.kind, &new.feed.endpoint)
}

fn start(sender: Arc<Sender>) -> Running {
    let own = Arc::clone(&sender);
    Running { sender, task: tokio::spawn(async move { own.run().await }) }
}
