//! The names of incoming volumes. Each has the name of its source, and gives it up when its source does.

use super::Bridge;
use crate::net::message::{Description, Purpose};
use crate::peers::Peer;
use crate::site::optional;
use crate::tracked::Tracked;
use cairn_admin::{Error, Result, volumes};
use cairn_service::Batch;
use cairn_types::{GlobalId, VolumeId};
use cairn_wire::mds::catalog::check_name;

/// A name that an incoming volume can have.
pub(super) struct Name {
    text: String,
    /// The replica that still has it, although its source was renamed or deleted.
    retired: Option<VolumeId>,
}

/// True when `holder` must give up its name, because the peer now uses that for another volume.
fn is_retired(holder: &Tracked, peer: &Peer) -> bool {
    holder.is_replica_of(&peer.fingerprint)
        && match &holder.succession {
            Some(succession) => succession.base_name.as_ref() != Some(&holder.name),
            None => holder.home.is_some() || holder.is_stopped(),
        }
}

impl Bridge {
    /// The name of the source, or for a replica `NAME.PEER` if that is taken. It changes nothing.
    pub(super) async fn choose_name(&self, peer: &Peer, volume: &Description, purpose: Purpose) -> Result<Name> {
        let site = &self.site;
        let name = &volume.name;
        check_name(name)?;
        // A name wins over a global id, and the names with a dot are the cluster's own.
        if name.starts_with('.') || (GlobalId::parse(name).is_some() && *name != volume.global_id) {
            return Err(Error::Refused(format!("the name `{name}` is reserved; rename the volume")));
        }
        // The name of a volume also wins over `VOLUME@SNAPSHOT`.
        if let Some((base, _)) = name.rsplit_once('@')
            && let Some(owner) = optional(site.tracked_by_name(base).await)?
            && owner.source() != Some(peer.fingerprint.as_str())
        {
            return Err(Error::Exists(format!("`{name}` would hide a snapshot of another volume there; rename one")));
        }
        let Some(other) = optional(site.tracked_by_name(name).await)? else {
            return Ok(Name { text: name.clone(), retired: None });
        };
        let is_replica = matches!(purpose, Purpose::Replica(_));
        let qualified = format!("{name}.{}", peer.name);
        if is_replica && is_retired(&other, peer) {
            return Ok(Name { text: name.clone(), retired: Some(other.id()) });
        }
        if is_replica && check_name(&qualified).is_ok() {
            let holder = optional(site.tracked_by_name(&qualified).await)?;
            if holder.as_ref().is_none_or(|it| it.is_stopped() && is_retired(it, peer)) {
                return Ok(Name { text: qualified, retired: holder.map(|it| it.id()) });
            }
        }
        let other = if peer.is_member { other.global_id } else { "one of its own".to_owned() };
        let own = &volume.global_id;
        Err(Error::Exists(format!("`{name}` names different volumes: {other} there and {own} here; rename one")))
    }

    /// Frees a name. The caller holds `placing`.
    pub(super) async fn vacate(&self, Name { text, retired }: Name) -> Result<String> {
        let Some(id) = retired else { return Ok(text) };
        let aside = Some(format!("{text}.retired-{}", id.0)).filter(|it| check_name(it).is_ok());
        volumes::rename(&self.site.cluster, id, aside.unwrap_or_else(|| format!("retired-{}", id.0))).await?;
        // One that is claimed is still replicated, and its next round records its name.
        if let Some(_claim) = self.claims.try_take(id) {
            self.site.save_one(Batch::new(), &mut self.site.tracked_by_id(id).await?).await?;
        }
        Ok(text)
    }

    /// Renames a replica after its source. The caller has claimed it, and saves the record.
    pub(super) async fn follow_name(&self, replica: &mut Tracked, peer: &Peer, source: &Description) -> Result<()> {
        // The name that a recovery site has had to choose does not come back.
        let is_makeshift = match &source.succession {
            Some(succession) => succession.base_name.as_ref() == Some(&replica.name),
            None => !source.is_home,
        };
        if is_makeshift || replica.name == source.name {
            return Ok(());
        }
        match self.rename_after(replica, peer, source).await {
            Ok(name) => replica.name = name,
            // A name that it cannot have here does not stop the replication.
            Err(Error::Exists(_) | Error::Refused(_) | Error::Used(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Renames the secondary of a mirror. While the name is not free, the error has the primary try again.
    pub(super) async fn follow_primary_name(&self, own: &Tracked, peer: &Peer, source: &Description) -> Result<()> {
        if own.name == source.name || self.rename_after(own, peer, source).await? == source.name {
            return Ok(());
        }
        Err(Error::Exists(format!("another volume is named {}", source.name)))
    }

    /// Gives a volume the name that [`Bridge::choose_name`] finds for its source, and returns that.
    async fn rename_after(&self, own: &Tracked, peer: &Peer, source: &Description) -> Result<String> {
        let _placing = self.placing.lock().await;
        let name = self.choose_name(peer, source, Purpose::Replica(own.schedule)).await?;
        if name.retired == Some(own.id()) {
            return Ok(name.text);
        }
        let name = self.vacate(name).await?;
        volumes::rename(&self.site.cluster, own.id(), name.clone()).await?;
        Ok(name)
    }
}
