//! Elects one instance of a service through an ephemeral key.

use crate::{Batch, Error, Handle, Local, Record, Stored};
use cairn_env_real::runtime;
use cairn_macros::boxed;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A leader checks its key this often. It steps down when a check takes longer than [`CHECK_MAX`], which is before its
/// session can expire.
const CHECK_PERIOD: Duration = Duration::from_secs(2);
const CHECK_MAX: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Leader {
    host: String,
}

impl Record for Leader {}

/// The role of leader under some name. Dropping it resigns.
///
/// A paused process may believe that it leads after another one took over. Changes that must come from the one leader
/// go through [`Leadership::batch`] or a volume's lease.
pub struct Leadership {
    handle: Handle,
    key: String,
    revision: u64,
}

impl Handle {
    /// Waits until this client leads under `name`. A leader that dies is replaced when its session has expired. One
    /// client must not ask for the same name twice at a time.
    ///
    /// # Errors
    /// As [`Handle::call`].
    #[boxed]
    pub async fn lead(&self, name: &str) -> Result<Leadership, Error> {
        let key = format!("leader/{name}");
        let store = self.store();
        let mut changes = self.subscribe_keys(&[&key]).await?;
        loop {
            let session = self.run(async |local: Local| Ok::<_, Error>(local.client.session())).await?;
            let held: Option<Stored<Leader>> = store.get(&key).await?;
            if held.as_ref().is_some_and(|held| held.owner != session) {
                changes.key_changed(&key).await?;
                continue;
            }
            let leader = Leader { host: cairn_client::cluster::host_name() };
            let batch = Batch::new().expect(&key, held.map_or(0, |held| held.revision)).put_ephemeral(&key, &leader);
            let handle = self.clone();
            let key = key.clone();
            // The commit runs to its end, so a caller that stops waiting meanwhile resigns.
            let take = async move |_| {
                let revision = handle.store().commit(batch).await?;
                Ok(Leadership { handle, key, revision })
            };
            match self.run(take).await {
                Err(Error::Conflict { .. }) => {}
                taken => return taken,
            }
        }
    }
}

impl Leadership {
    /// A batch that commits only while this client leads.
    pub fn batch(&self) -> Batch {
        Batch::new().expect(&self.key, self.revision)
    }

    /// Waits until this client no longer leads, or cannot tell.
    pub async fn lost(&self) {
        let store = self.handle.store();
        loop {
            runtime::sleep(CHECK_PERIOD).await;
            match runtime::timeout(CHECK_MAX, store.get::<Leader>(&self.key)).await {
                Ok(Ok(Some(held))) if held.revision == self.revision => {}
                _ => return,
            }
        }
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        let store = self.handle.store();
        let resign = self.batch().delete(&self.key);
        // If this fails, the key goes with the session or is taken again by this client.
        self.handle.post(|_| runtime::spawn(async move { drop(store.commit(resign).await) }));
    }
}
