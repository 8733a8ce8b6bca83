//! Asks other hosts to do something once, through ephemeral records. A request ends with the session that made it.

use crate::{Batch, Change, Changes, Error, Record, Store, Stored};
use std::collections::BTreeMap;
use std::marker::PhantomData;

/// The keys of one kind of request. A request is `REQUESTS/NAME`, and each answer to it `REPLIES/NAME/RANDOM`.
pub struct Mailbox<Request, Reply> {
    requests: &'static str,
    replies: &'static str,
    records: PhantomData<fn(Request) -> Reply>,
}

/// A request that was posted.
pub struct Posted<Reply> {
    key: String,
    /// The prefix of its replies.
    prefix: String,
    seen: Vec<String>,
    records: PhantomData<fn() -> Reply>,
}

/// The requests that one process has answered.
pub struct Inbox<Request, Reply> {
    mailbox: Mailbox<Request, Reply>,
    /// By the key of its request, the key of each reply.
    answered: BTreeMap<String, String>,
}

fn random_name() -> String {
    cairn_types::hex::encode(&cairn_env_real::random_bytes::<8>())
}

impl<Request: Record, Reply: Record> Mailbox<Request, Reply> {
    /// The mailbox with these prefixes, which end with a slash.
    pub const fn new(requests: &'static str, replies: &'static str) -> Self {
        Self { requests, replies, records: PhantomData }
    }

    /// Posts a request for all who read this mailbox.
    ///
    /// # Errors
    /// As [`Store::commit`].
    pub async fn post(&self, store: &Store, request: Request) -> Result<Posted<Reply>, Error> {
        let name = random_name();
        let key = format!("{}{name}", self.requests);
        let prefix = format!("{}{name}/", self.replies);
        store.commit(Batch::new().put_ephemeral(&key, &request)).await?;
        Ok(Posted { key, prefix, seen: Vec::new(), records: PhantomData })
    }

    /// The side that answers.
    pub fn inbox(self) -> Inbox<Request, Reply> {
        Inbox { mailbox: self, answered: BTreeMap::new() }
    }
}

impl<Reply: Record> Posted<Reply> {
    /// As [`Posted::new_replies`], reading only those that `changes` names.
    ///
    /// # Errors
    /// As [`Store::list`].
    pub async fn changed_replies(&mut self, store: &Store, changes: &Changes) -> Result<Vec<Stored<Reply>>, Error> {
        if changes.missed {
            return self.new_replies(store).await;
        }
        let mut replies = Vec::new();
        for (_, change) in &changes.changes {
            if let Change::Key(key) = change
                && key.starts_with(&self.prefix)
                && !self.seen.contains(key)
                && let Some(reply) = store.get::<Reply>(key).await?
            {
                self.seen.push(key.clone());
                replies.push(reply);
            }
        }
        Ok(replies)
    }

    /// The replies that this has not returned before.
    ///
    /// # Errors
    /// As [`Store::list`].
    pub async fn new_replies(&mut self, store: &Store) -> Result<Vec<Stored<Reply>>, Error> {
        let mut replies = store.list::<Reply>(&self.prefix).await?;
        replies.retain(|reply| !self.seen.contains(&reply.key));
        self.seen.extend(replies.iter().map(|reply| reply.key.clone()));
        Ok(replies)
    }

    /// Deletes the request, after which the hosts delete their replies. If that fails, it ends with the session.
    pub async fn withdraw(self, store: &Store) {
        let _ = store.commit(Batch::new().delete(self.key)).await;
    }
}

impl<Request: Record, Reply: Record> Inbox<Request, Reply> {
    /// The requests that this process has not answered. It deletes its replies to those that have ended.
    ///
    /// # Errors
    /// Those of the [`Store`].
    pub async fn open(&mut self, store: &Store) -> Result<Vec<Stored<Request>>, Error> {
        let mut requests = store.list::<Request>(self.mailbox.requests).await?;
        for (request, reply) in self.answered.clone() {
            if requests.iter().all(|stored| stored.key != request) {
                store.commit(Batch::new().delete(reply)).await?;
                self.answered.remove(&request);
            }
        }
        requests.retain(|request| !self.answered.contains_key(&request.key));
        Ok(requests)
    }

    /// Answers the request with this key. After an error the request is still open.
    ///
    /// # Errors
    /// As [`Store::commit`].
    pub async fn answer(&mut self, store: &Store, request: &str, reply: Reply) -> Result<(), Error> {
        let key = format!("{}{}/{}", self.mailbox.replies, &request[self.mailbox.requests.len()..], random_name());
        store.commit(Batch::new().put_ephemeral(&key, &reply)).await?;
        self.answered.insert(request.to_owned(), key);
        Ok(())
    }
}
