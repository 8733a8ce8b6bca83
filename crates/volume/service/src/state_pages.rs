//! Reads the whole metadata of a running cluster at one moment.

use cairn_client::LocalClient;
use cairn_env_real::runtime;
use cairn_macros::boxed;
use cairn_wire::mds::{MdsError, ask};
use std::time::Duration;

/// How often to ask whether the state is written down, and how many times.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOKS_MAX: u32 = 3000;

/// The state of a running cluster at one moment.
pub struct StatePages<'a> {
    client: &'a LocalClient,
    token: u64,
    page: u64,
}

/// The log index and the term of the state, and its next keys and values; none at the end.
pub type StatePage = (u64, u64, Vec<(Vec<u8>, Vec<u8>)>);

impl<'a> StatePages<'a> {
    /// The moment is that of the first page.
    pub fn new(client: &'a LocalClient) -> Self {
        Self { client, token: u64::from_le_bytes(cairn_env_real::random_bytes()), page: 0 }
    }

    /// The next page.
    ///
    /// # Errors
    /// After a change of the leader, among others. Begin again then.
    #[boxed]
    pub async fn read(&mut self) -> Result<StatePage, MdsError> {
        for _ in 0..LOOKS_MAX {
            let page = self.client.ask(ask::StatePage { token: self.token, page: self.page }).await?;
            if page.ready {
                self.page += 1;
                return Ok((page.index, page.term, page.pairs));
            }
            runtime::sleep(LOOK_EVERY).await;
        }
        Err(MdsError::Refused("the metadata servers did not finish writing their state; see their logs".to_owned()))
    }
}
