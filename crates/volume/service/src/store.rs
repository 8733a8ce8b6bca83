//! The records of services: versioned JSON in the services' key-value table. Format: `docs/formats/services.md`.

use crate::{Error, Handle, secrets};
use cairn_macros::boxed;
use cairn_types::ClientId;
use cairn_wire::envelope;
use cairn_wire::mds::ask::{Page, services};
use cairn_wire::mds::facts::Audit;
use cairn_wire::mds::services::{Entry, NewEvent, Transaction, Write};
use cairn_wire::mds::{LIST_MAX, Severity};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::pin::Pin;

/// How often [`Store::update`] starts over after a conflict.
const ATTEMPTS_MAX: usize = 64;

/// Boxed, so that it is compiled once and not in each caller.
type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// A type that is stored in the table. A new field with a default needs no new version.
pub trait Record: Serialize + DeserializeOwned {
    /// The version that is written. Records of this and all earlier versions must deserialize.
    const VERSION: u32 = 1;
}

impl Record for cairn_wire::mds::plans::Terms {}
impl Record for cairn_wire::mds::plans::Stored {}

/// A record as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored<T> {
    pub key: String,
    pub value: T,
    /// Pass it to [`Batch::expect`] for a compare-and-set.
    pub revision: u64,
    /// The session with which an ephemeral record disappears.
    pub owner: Option<ClientId>,
}

#[inline(never)] // A crate then reuses the instances of its dependencies, and does not compile them again.
pub(crate) fn decode<T: Record>(Entry { key, value, revision, owner }: Entry) -> Result<Stored<T>, Error> {
    match envelope::decode(&value, T::VERSION) {
        Ok(value) => Ok(Stored { key, value, revision, owner }),
        Err(error) => Err(Error::Record { key, reason: error.to_string() }),
    }
}

#[inline(never)] // As for `decode`.
fn decode_all<T: Record>(entries: Vec<Entry>) -> Result<Vec<Stored<T>>, Error> {
    let mut records = Vec::with_capacity(entries.len());
    for entry in entries {
        records.push(decode(entry)?);
    }
    Ok(records)
}

/// Writes and events that take effect together, and only if all conditions hold.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct Batch(Transaction, Audits);

/// Each with the index of its event.
type Audits = Vec<(u32, Audit)>;

impl Batch {
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that a key has this revision; zero requires that it does not exist.
    pub fn expect(mut self, key: impl Into<String>, revision: u64) -> Self {
        self.0.conditions.push((key.into(), revision));
        self
    }

    pub fn put<T: Record>(self, key: impl Into<String>, record: &T) -> Self {
        self.write(key.into(), record, false)
    }

    /// Writes a record that disappears when the leases of this client's session pass on.
    pub fn put_ephemeral<T: Record>(self, key: impl Into<String>, record: &T) -> Self {
        self.write(key.into(), record, true)
    }

    fn write<T: Record>(mut self, key: String, data: &T, ephemeral: bool) -> Self {
        let value = envelope::encode(T::VERSION, data);
        self.0.writes.push(Write::Put { key, value, ephemeral });
        self
    }

    /// Deletes a record, if it exists.
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.0.writes.push(Write::Delete { key: key.into() });
        self
    }

    /// Adds an event to the cluster's event log.
    pub fn event(mut self, severity: Severity, code: &str, text: impl Into<String>) -> Self {
        self.0.events.push(NewEvent { severity, code: code.to_owned(), text: text.into() });
        self
    }

    /// Adds an audit event.
    pub fn audit(mut self, severity: Severity, code: &str, audit: Audit) -> Self {
        let text = audit.to_string();
        self.1.push((self.0.events.len() as u32, audit));
        self.event(severity, code, text)
    }
}

/// The services' key-value table. Reads are linearizable. Every method fails as [`Handle::call`] does, and reads also
/// with [`Error::Record`].
#[derive(Clone, Debug)]
pub struct Store(Handle);

impl Store {
    pub(crate) fn new(handle: Handle) -> Self {
        Self(handle)
    }

    pub fn handle(&self) -> &Handle {
        &self.0
    }

    fn entry(&self, key: String) -> Pending<'_, Option<Entry>> {
        Box::pin(async move {
            let mut entry = self.0.ask(services::Get { key }).await?;
            secrets::unwrap(&self.0, entry.as_mut_slice()).await?;
            Ok(entry)
        })
    }

    fn entries(&self, request: services::List) -> Pending<'_, (Vec<Entry>, bool)> {
        Box::pin(async move {
            let Page { mut items, is_last } = self.0.ask(request).await?;
            secrets::unwrap(&self.0, &mut items).await?;
            Ok((items, is_last))
        })
    }

    pub async fn get<T: Record>(&self, key: &str) -> Result<Option<Stored<T>>, Error> {
        self.entry(key.to_owned()).await?.map(decode).transpose()
    }

    /// At most `limit` records with a prefix whose keys sort after `after`, and whether they are the last.
    pub async fn page<T: Record>(
        &self,
        prefix: &str,
        after: &str,
        limit: u32,
    ) -> Result<(Vec<Stored<T>>, bool), Error> {
        let request = services::List { prefix: prefix.to_owned(), after: after.to_owned(), limit };
        let (entries, end) = self.entries(request).await?;
        Ok((decode_all(entries)?, end))
    }

    /// All records with a prefix, by key. A long listing is read in pages, and so not at one instant.
    pub async fn list<T: Record>(&self, prefix: &str) -> Result<Vec<Stored<T>>, Error> {
        decode_all(self.all_entries(prefix).await?)
    }

    fn all_entries<'a>(&'a self, prefix: &'a str) -> Pending<'a, Vec<Entry>> {
        Box::pin(async move {
            let mut all: Vec<Entry> = Vec::new();
            loop {
                let after = all.last().map(|last| last.key.clone()).unwrap_or_default();
                let request = services::List { prefix: prefix.to_owned(), after, limit: LIST_MAX as u32 };
                let (page, end) = self.entries(request).await?;
                all.extend(page);
                if end {
                    return Ok(all);
                }
            }
        })
    }

    /// Commits a batch and returns the revision of the records that it wrote. Fails with [`Error::Conflict`] when a
    /// condition does not hold.
    #[boxed]
    pub async fn commit(&self, batch: Batch) -> Result<u64, Error> {
        let Batch(transaction, audits) = batch;
        if !secrets::has_secrets(&transaction) {
            return self.send(transaction, audits).await;
        }
        loop {
            let wrapped = secrets::wrap(self, &self.0, transaction.clone()).await?;
            match self.send(wrapped, audits.clone()).await {
                Err(Error::Conflict { key, .. }) if key == secrets::WRAPPING => {}
                outcome => return outcome,
            }
        }
    }

    /// Writes a record again unchanged, so that it gets the current [`secrets::Wrapping`].
    #[boxed]
    pub async fn rewrite(&self, key: String) -> Result<(), Error> {
        let Some(Entry { key, value, revision, .. }) = self.entry(key).await? else {
            return Ok(());
        };
        let mut batch = Batch::new().expect(&key, revision);
        batch.0.writes.push(Write::Put { key, value, ephemeral: false });
        match self.commit(batch).await {
            // Whoever has written it meanwhile has done the same.
            Ok(_) | Err(Error::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn send(&self, transaction: Transaction, audits: Audits) -> Result<u64, Error> {
        let outcome = self.0.ask(services::CommitAudited { transaction, audits }).await?;
        outcome.map_err(|services::Conflict { key, revision }| Error::Conflict { key, revision })
    }

    /// Replaces a record by what `change` makes of it, or deletes it for `None`, and returns the result. After a
    /// conflict `change` is called again with the newer record.
    pub async fn update<T: Record, E: From<Error>>(
        &self,
        key: &str,
        mut change: impl FnMut(Option<T>) -> Result<Option<T>, E>,
    ) -> Result<Option<T>, E> {
        let mut attempts = 0;
        loop {
            let old = self.get::<T>(key).await?;
            let batch = Batch::new().expect(key, old.as_ref().map_or(0, |old| old.revision));
            let new = change(old.map(|old| old.value))?;
            let batch = match &new {
                Some(record) => batch.put(key, record),
                None => batch.delete(key),
            };
            attempts += 1;
            match self.commit(batch).await {
                Err(Error::Conflict { .. }) if attempts < ATTEMPTS_MAX => {}
                outcome => return Ok(outcome.map(|_| new)?),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Note {
        text: String,
    }

    impl Record for Note {}

    fn read(json: &str) -> Result<Note, Error> {
        decode(Entry { key: "k".into(), value: json.into(), revision: 7, owner: None }).map(|stored| stored.value)
    }

    #[test]
    fn a_record_is_stored_in_its_documented_form() {
        let stored = r#"{"version":1,"data":{"text":"a"}}"#;
        let note = Note { text: "a".into() };
        let written = Write::Put { key: "k".into(), value: stored.into(), ephemeral: false };
        assert_eq!(Batch::new().put("k", &note).0.writes, [written]);
        assert_eq!(read(stored).unwrap(), note);
    }

    #[test]
    fn a_record_of_a_later_version_is_refused_by_name() {
        let error = read(r#"{"version":2,"data":{"text":"a"}}"#).unwrap_err().to_string();
        assert_eq!(error, "the record `k` cannot be read: a later release wrote it in version 2");
    }
}
