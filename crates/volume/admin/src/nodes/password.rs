//! Changes the cluster password, and with it the cluster secret. Design: `docs/design/security.md`.
//!
//! One transaction replaces the password, the secret, and the choice of the secret that wraps new records. The stored
//! records follow one by one. Every host opens both secrets, so an interruption breaks nothing.

use super::{LinkSecurity, check_password_is_unneeded, current, describe, event, require_tls, retired_hash};
use crate::{Error, Local, Result, cluster, keys, secrets};
use cairn_client::roster;
use cairn_env_real::clock;
use cairn_env_real::trust::{Password, Roster};
use cairn_macros::boxed;
use cairn_service::cluster_secret;
use cairn_service::secrets::{WRAPPING, Wrapping};
use cairn_types::Timestamp;
use cairn_wire::auth::ClusterKey;
use cairn_wire::envelope;
use cairn_wire::mds::Severity;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::services::{Transaction, Write};

/// Whether a new password admits hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It does unless the password is disabled.
    Unchanged,
    Enabled,
}

struct Change {
    own: ClusterKey,
    new: ClusterKey,
    admission: Admission,
}

impl Change {
    fn apply(&self, roster: &mut Roster) -> Result<()> {
        require_tls(roster)?;
        let admits = self.admission == Admission::Enabled || roster.password != Password::Disabled;
        if !roster.create_secret(&self.own) && !admits {
            let text = "the password is disabled and wraps no secrets; give --admit-hosts to let hosts join with it";
            return Err(Error::Refused(text.to_owned()));
        }
        let old = roster.password_key(&self.own);
        roster.retired.extend(old.as_ref().map(retired_hash));
        if roster.retired.contains(&retired_hash(&self.new)) {
            return Err(Error::Refused("the cluster has had that password; choose a new one".to_owned()));
        }
        roster.renew_secret(&self.own);
        let Some(stored) = roster.enroll_password(&self.own, &self.new) else {
            return Err(Error::Refused("this host cannot open the stored secrets; use another one".to_owned()));
        };
        if admits {
            roster.password = stored;
        } else {
            // The next change could not retire it, because the roster does not hold its key.
            roster.retired.insert(retired_hash(&self.new));
        }
        roster.generation += 1;
        Ok(())
    }
}

/// Sets the password that admits new hosts, and that opens the secrets in later backups of the metadata. Hosts that
/// have joined are not affected. An interrupted change can be repeated.
#[boxed]
pub async fn set_password(local: &Local, password: String, admission: Admission) -> Result<LinkSecurity> {
    let name = cluster::stat(&local.client).await?.name;
    let new = tokio::task::spawn_blocking(move || ClusterKey::derive(&name, &password)).await;
    let new = new.map_err(|_| cairn_service::Error::Stopped)?.map_err(|error| Error::Invalid(error.to_string()))?;
    check_password_is_unneeded(local, false).await?;
    let roster = current(local).await?;
    if roster.was_renewed_for(&new) && secrets::rewrap_outdated(local, cluster_secret::current(&roster)).await? > 0 {
        return Ok(describe(local, roster));
    }
    // A host that was just expelled must be disconnected before the roster holds the new key.
    let expelled_at =
        Timestamp::from_nanos(roster.nodes.values().filter_map(|node| node.expelled_ns).max().unwrap_or(0));
    let since = clock::wall().saturating_since(expelled_at);
    tokio::time::sleep((roster::PERIOD * 3 / 2).saturating_sub(since)).await;

    let own = local.client.trust().cluster_key().clone();
    let roster = commit(local, &Change { own, new, admission }).await?;
    let rewrapped = secrets::rewrap_outdated(local, cluster_secret::current(&roster)).await;
    rewrapped.map_err(|error| Error::Partial(Box::new(error)))?;
    Ok(describe(local, roster))
}

async fn commit(local: &Local, change: &Change) -> Result<Roster> {
    let wrapping = keys::store(local).get::<Wrapping>(WRAPPING).await?;
    let revision = wrapping.as_ref().map_or(0, |stored| stored.revision);
    let wrapping = wrapping.filter(|stored| KeyId::parse(&stored.value.id).is_some_and(cluster_secret::is_id));
    let prepare = |roster: &mut Roster| {
        change.apply(roster)?;
        let renewed = wrapping.iter().map(|stored| {
            let renewed = Wrapping { id: roster.secret_id().to_owned(), nfs_exports: stored.value.nfs_exports };
            Write::Put { key: WRAPPING.to_owned(), value: envelope::encode(1, &renewed), ephemeral: false }
        });
        Ok::<_, Error>(Transaction {
            conditions: vec![(WRAPPING.to_owned(), revision)],
            writes: renewed.collect(),
            events: Vec::from_iter(event(Severity::Info, "SEC-1003", "the cluster password was changed")),
        })
    };
    roster::update_with(&local.client, prepare).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::from_bytes([byte; 32])
    }

    fn change(new: u8, admission: Admission) -> Change {
        Change { own: key(1), new: key(new), admission }
    }

    #[test]
    fn a_disabled_password_stays_so_unless_it_is_enabled() {
        let mut roster = Roster { tls: true, password: Password::Disabled, ..Roster::default() };
        roster.retired.insert(retired_hash(&key(1)));
        change(2, Admission::Unchanged).apply(&mut roster).unwrap();
        assert!(roster.password == Password::Disabled && roster.was_renewed_for(&key(2)));
        for used in [1, 2] {
            assert!(change(used, Admission::Enabled).apply(&mut roster.clone()).is_err());
        }
        change(3, Admission::Enabled).apply(&mut roster).unwrap();
        change(4, Admission::Unchanged).apply(&mut roster).unwrap();
        assert!(roster.password_key(&key(1)) == Some(key(4)));
    }
}
