//! Invitations and key files end with the credential that has created them. Format: `docs/formats/security.md`.
//!
//! Servers admit a host by its key alone, so whatever ends a credential must cancel these keys.

use super::source::Source;
use super::{Caller, Role, tokens};
use crate::nodes::event;
use crate::{Error, Local, Result, projects};
use cairn_client::roster;
use cairn_env_real::trust::Roster;
use cairn_macros::boxed;
use cairn_service::{Batch, Record, Store, Stored};
use cairn_types::Timestamp;
use cairn_wire::mds::Severity;
use cairn_wire::mds::projects::{KeyState, ProjectRequest};
use serde::{Deserialize, Serialize};

/// The fingerprint of the key follows it.
pub(crate) const PREFIX: &str = "security/invited/";

/// The credential that creates an invitation or a key file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Grantor {
    /// None for a process without a host key, and for a key file that a host has made.
    source: Option<Source>,
    #[serde(skip)]
    expires_at: Option<Timestamp>,
}

#[derive(Serialize, Deserialize)]
struct Grant {
    #[serde(flatten)]
    grantor: Grantor,
    /// None for a key file.
    expires_ns: Option<Timestamp>,
}

impl Record for Grant {}

impl Grantor {
    /// The credential of a caller of the API, or else this host.
    #[boxed]
    pub async fn of(store: &Store, caller: Option<&Caller>) -> Result<Self> {
        let source = match caller {
            Some(caller) => tokens::source_of(store, caller).await?,
            None => Source::of_this_host(store).await?,
        };
        let is_token = matches!(source, Some(Source::Token { .. }));
        Ok(Self { source, expires_at: caller.and_then(|caller| caller.expires_ns).filter(|_| is_token) })
    }

    /// For a key file, whose clients would lose their volumes whenever the host that has printed it is replaced.
    pub(crate) fn unless_host(self) -> Self {
        Self { source: self.source.filter(|source| !matches!(source, Source::Host { .. })), ..self }
    }

    /// When a grant that is wanted until `wanted` ends.
    pub fn bound(&self, wanted: Timestamp) -> Timestamp {
        self.expires_at.map_or(wanted, |latest| latest.min(wanted))
    }

    /// False once the credential has ended, or may no longer invite.
    #[boxed]
    pub async fn is_in_force(&self, store: &Store) -> Result<bool> {
        let Some(source) = &self.source else { return Ok(true) };
        Ok(source.role(store).await? == Some(Role::Admin))
    }

    /// Records the keys, and has `register` make them valid. `expires_at` is none for a key file.
    pub(crate) async fn grant(
        &self,
        store: &Store,
        keys: &[&str],
        expires_at: Option<Timestamp>,
        register: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        if let (Some(end), None) = (self.expires_at, expires_at) {
            return Err(Error::Refused(format!(
                "a key file cannot outlast the token that creates it, which ends at {}; run `cairn node invite \
                 --key-file` on a host",
                end.to_rfc3339()
            )));
        }
        let grant = Grant { grantor: self.clone(), expires_ns: expires_at };
        store.commit(keys.iter().fold(Batch::new(), |batch, key| batch.put(format!("{PREFIX}{key}"), &grant))).await?;
        register.await?;
        // Whoever has ended the credential meanwhile may have found no key to cancel yet.
        if self.is_in_force(store).await? {
            return Ok(());
        }
        cancel_ended(store).await?;
        Err(Error::Forbidden("the credential of this request has ended".to_owned()))
    }
}

/// Cancels the invitations, and expels the key files, whose credential has ended.
#[boxed]
pub async fn cancel_ended(store: &Store) -> Result<()> {
    for Stored { key: record, value: grant, .. } in store.list::<Grant>(PREFIX).await? {
        let key = record[PREFIX.len()..].to_owned();
        let has_ended = !grant.grantor.is_in_force(store).await?;
        let settle = async move |local: Local| settle(&local, &key, grant.expires_ns, has_ended).await;
        if store.handle().run(settle).await? {
            store.commit(Batch::new().delete(record)).await?;
        }
    }
    Ok(())
}

/// Returns true if the key is known to admit nobody any more. One that is not listed may be about to be registered.
async fn settle(local: &Local, key: &str, expires_at: Option<Timestamp>, has_ended: bool) -> Result<bool> {
    let roster = roster::read(&local.client).await?;
    match roster.limited.get(key) {
        Some(KeyState::Expelled(_)) => return Ok(true),
        Some(_) if has_ended => {
            projects::call(&local.client, ProjectRequest::Expel { key: projects::host_key(key) }).await?;
            return Ok(true);
        }
        _ => {}
    }
    if has_ended && roster.invitations.contains_key(key) {
        let cancel = |roster: &mut Roster| {
            let text = format!("the invitation with key {key:.16} has ended with the credential that created it");
            Ok::<_, Error>(roster.invitations.remove(key).and_then(|_| event(Severity::Info, "SEC-1006", text)))
        };
        roster::update(&local.client, cancel).await?;
        return Ok(true);
    }
    let Some(expires_at) = expires_at else { return Ok(false) };
    Ok(expires_at < local.clock().await?.present_time())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_is_read_and_written_in_its_documented_form() {
        let stored = serde_json::json!({"source": {"token": {"id": "0f"}}, "expires_ns": 7});
        assert_eq!(serde_json::json!(Grant::deserialize(&stored).unwrap()), stored);
    }
}
