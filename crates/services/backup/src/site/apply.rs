//! Restores single settings. Each step can be repeated, and replaces a setting of the same name.

use super::holdings::Holdings;
use super::plan::Step;
use super::{NewRecovery, exports, typed};
use crate::configuration::document::Configuration;
use crate::configuration::file::ConfigurationId;
use crate::configuration::records::{Action, AnyRecord};
use crate::format::{SourceKind, VolumeSettings};
use crate::policies::{self, BackupPolicy, PolicyRecord};
use crate::targets::{self, BackupTarget, CREDENTIALS};
use crate::tasks::archive::buckets;
use crate::tasks::restore::placement;
use cairn_admin::attributes::{self, AttributeChange};
use cairn_admin::locks::Mark;
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::{Error, Local, Result, config, keys, secrets, templates};
use cairn_ha::operations::NewResource;
use cairn_objects::Scheme;
use cairn_objects::admin::{QuotaChange, UserChange};
use cairn_objects::catalog::{Quota, User};
use cairn_records::ha::{GROUPS, Group};
use cairn_records::peers::{PEERS, Peer, peer_name_key};
use cairn_service::{Batch, Store};
use cairn_types::{InodeId, VolumeId};
use serde_json::Value;

/// What the operator should know of a setting that is back.
pub(super) type Note = Option<String>;

pub(super) fn replaced(has_replaced: bool) -> Note {
    has_replaced.then(|| "it has replaced the one of this cluster".to_owned())
}

/// Commits `batch` together with a record.
pub(super) async fn put(store: &Store, batch: Batch, key: &str, value: Value) -> Result<Note> {
    let old = store.get::<AnyRecord>(key).await?;
    let note = replaced(old.as_ref().is_some_and(|old| old.value.0 != value));
    store.commit(batch.expect(key, old.map_or(0, |old| old.revision)).put(key, &AnyRecord(value))).await?;
    Ok(note)
}

pub(super) struct Applier<'a> {
    pub local: &'a Local,
    pub store: Store,
    pub request: &'a NewRecovery,
    pub id: &'a ConfigurationId,
    pub content: &'a Configuration,
    /// The name that the target of the recovery has in this cluster.
    pub target: &'a str,
    pub holdings: &'a Holdings,
}

impl Applier<'_> {
    pub async fn apply(&self, step: &Step) -> Result<Note> {
        let Self { local, store, content, .. } = self;
        let key = step.key.as_str();
        let record = self.record(key);
        let key_id = record["id"].as_str().unwrap_or_default();
        match step.action {
            Action::Copy => put(store, Batch::new(), key, record.clone()).await,
            // The other hosts cannot have loaded a key that the cluster has only just got.
            Action::WrapSecrets => secrets::wrap(local, key_id, true).await.map(|_| None),
            Action::EncryptStore => keys::prepare_s3(local, Some(key_id)).await.map(|()| None),
            Action::EncryptRoot => {
                self.set_root(&[("encryption", content.root.attributes.get("encryption").cloned())]).await
            }
            Action::RootPlacement => self.place_root().await,
            Action::RootPermissions => content.root.restore_permissions(local).await.map(|()| None),
            Action::RootLimits => content.root.restore_limits(local).await.map(|()| None),
            Action::Parameter => {
                config::set(&local.client, vec![(key.to_owned(), content.parameters[key].to_string())])
                    .await
                    .map(|()| None)
            }
            Action::Template => self.template(key).await,
            Action::Project => self.project(key).await,
            Action::StoreScheme => self.store_scheme(typed(record)?).await,
            Action::S3Settings => {
                let settings: cairn_objects::catalog::GatewaySettings = typed(record)?;
                buckets(local).restore_settings(&settings).await?;
                Ok(None)
            }
            Action::S3User => {
                let user = User { quota: Quota::default(), ..typed(record)? };
                Ok(replaced(buckets(local).restore_user(&user).await?))
            }
            Action::S3UserQuota => self.user_quota(typed(record)?).await,
            Action::Identity => self.identity(key, record.clone()).await,
            Action::Peer => self.peer(key, record).await,
            Action::BackupTarget => self.other_target(key, record).await,
            Action::IscsiAccount => put(store, exports::iscsi_change(), key, record.clone()).await,
            Action::IscsiTarget => exports::iscsi_target(self, step, typed(record)?).await,
            Action::NvmeSubsystem => exports::nvme_subsystem(self, step, typed(record)?).await,
            Action::NfsExport => exports::nfs_export(local, record).await,
            Action::SnapshotPolicy => self.snapshot_policy(typed(record)?).await,
            Action::BackupPolicy => self.backup_policy(typed::<PolicyRecord>(record)?.into()).await,
            Action::HaSettings => {
                let settings: cairn_ha::model::Cluster = typed(record)?;
                cairn_ha::operations::set_config(store, &settings.config.pairs()).await.map(|()| None)
            }
            Action::HaGroup => self.ha_group(key, typed(record)?).await,
        }
    }

    fn record(&self, key: &str) -> &Value {
        self.content.records.get(key).unwrap_or(&Value::Null)
    }

    /// The target has its former settings, but the place and the credentials that have just worked. Nothing is sent to
    /// it until the recovery takes over.
    pub async fn add_source_target(&self) -> Result<()> {
        let former: BackupTarget = typed(self.record(&targets::key(&self.content.target)))?;
        let take_over = self.request.take_over;
        let target = BackupTarget {
            name: self.target.to_owned(),
            encryption_key: former.encryption_key,
            bandwidth_limit: former.bandwidth_limit,
            metadata: former.metadata && take_over,
            configuration: if take_over { former.configuration } else { Some(false) },
            ..self.request.place.clone()
        };
        let Some(present) = self.store.get::<BackupTarget>(&targets::key(self.target)).await? else {
            return targets::add(self.local, target).await.map(drop);
        };
        let is_resumed = take_over && !present.value.takes_configuration() && super::is_paused(&self.store).await?;
        // Without a key, the restored policies would send in plain what they used to encrypt.
        if is_resumed || present.value.encryption_key.is_none() {
            targets::update(self.local, self.target, target).await?;
        }
        Ok(())
    }

    /// It is not contacted, since that would mark an empty mount point as a target.
    async fn other_target(&self, key: &str, record: &Value) -> Result<Note> {
        let target: BackupTarget = typed(record)?;
        if let Some(present) = self.store.get::<BackupTarget>(key).await?
            && targets::locate(&present.value)? != targets::locate(&target)?
        {
            return Err(Error::Exists(format!("this cluster has a target of that name at {}", present.value.url)));
        }
        let mut batch =
            crate::scheduler::reset(Batch::new(), &crate::scheduler::metadata_key(&target.name), target.metadata);
        let credentials = format!("{CREDENTIALS}{}", target.name);
        if let Some(secret) = self.content.records.get(&credentials) {
            batch = batch.put(credentials, &AnyRecord(secret.clone()));
        }
        put(&self.store, batch, key, record.clone()).await
    }

    async fn set_root(&self, pairs: &[(&str, Option<String>)]) -> Result<Note> {
        let pairs = pairs.iter().filter_map(|(name, value)| Some(((*name).to_owned(), value.clone()?))).collect();
        let mut change = AttributeChange::default();
        attributes::set(self.local, InodeId::ROOT, "/", pairs, false, &mut change).await?;
        Ok((!change.warnings.is_empty()).then(|| change.warnings.join("; ")))
    }

    async fn place_root(&self) -> Result<Note> {
        let former = |name: &str| self.content.root.attributes.get(name).cloned();
        let wanted = self.request.data.overriding(VolumeSettings {
            replicas: former("replicas").filter(|_| former("encoding").is_none()),
            encoding: former("encoding"),
            failure_domain: former("failure-domain"),
            tier: former("tier").and_then(|tier| tier.parse().ok()),
            ..VolumeSettings::default()
        });
        let present = Placement::of_inode(&self.local.client, InodeId::ROOT).await?;
        let fit = Layout::fetch(&self.local.client).await?.require_writable(present, &placement(&wanted)?);
        fit.map_err(|error| Error::Refused(format!("{error}; add hosts, or give --replicas or --failure-domain")))?;
        let pairs = [
            ("replicas", wanted.replicas),
            ("encoding", wanted.encoding),
            ("compression", former("compression")),
            ("failure-domain", wanted.failure_domain),
            ("tier", wanted.tier.map(|tier| tier.to_string())),
            ("chunk-size", former("chunk-size")),
        ];
        self.set_root(&pairs).await
    }

    async fn template(&self, name: &str) -> Result<Note> {
        let cluster = &self.local.cluster;
        let settings = self.content.templates[name];
        let qos = self.content.template_qos.iter().find(|(other, _)| other == name).map(|(_, qos)| qos.clone());
        let former = templates::Definition { name: name.to_owned(), settings, qos: qos.unwrap_or_default() };
        let present = templates::list(cluster).await?.into_iter().find(|template| template.name == name);
        // A change would keep the settings that the former template left open.
        if present.is_some() {
            templates::remove(cluster, name).await?;
        }
        let restored = templates::set(cluster, former, true).await?;
        Ok(replaced(present.is_some_and(|other| other != restored)))
    }

    async fn project(&self, name: &str) -> Result<Note> {
        let project = self.content.projects.iter().find(|project| project.name == name).expect("the plan has it");
        let restored = Vec::from_iter(project.volumes.iter().filter_map(|id| self.holdings.volume(*id)).map(VolumeId));
        let absent = project.restore(self.local, &restored).await?;
        // The step stays open for a later run, unless no policy has backed the volume up.
        for holding in self.content.inventory.iter().filter(|holding| holding.kind.source() == SourceKind::Volume) {
            let is_awaited = !holding.targets.is_empty() && self.holdings.volume(holding.id).is_none();
            if is_awaited && project.volumes.contains(&holding.id) {
                return Err(Error::NotFound(format!("it lacks volume {}, whose data is not back", holding.name)));
            }
        }
        Ok((!absent.is_empty()).then(|| format!("it lacks {}", absent.join(", "))))
    }

    async fn store_scheme(&self, former: Scheme) -> Result<Note> {
        let replicas = placement(&self.request.data.overriding(VolumeSettings::default()))?.redundancy;
        buckets(self.local).set_scheme(replicas.map_or(former, Scheme::Replicas)).await?;
        Ok(None)
    }

    async fn user_quota(&self, user: User) -> Result<Note> {
        let catalog = buckets(self.local);
        if catalog.refresh().await?.user(&user.id).await?.is_none() {
            return Err(Error::NotFound("the user is not back".to_owned()));
        }
        catalog
            .update_user(
                &user.name,
                UserChange {
                    quota: QuotaChange { bytes: user.quota.bytes, objects: user.quota.objects },
                    ..UserChange::default()
                },
            )
            .await?;
        Ok(None)
    }

    /// Peers know a cluster by the key of its bridge.
    async fn identity(&self, key: &str, mut former: Value) -> Result<Note> {
        let Some(AnyRecord(present)) = self.store.get(key).await?.map(|stored| stored.value) else {
            return put(&self.store, Batch::new(), key, former).await;
        };
        if present["private_key"] == former["private_key"] {
            return Ok(None);
        }
        let peers = self.store.list::<Peer>(PEERS).await?;
        if let Some(peer) = peers.iter().find(|peer| !self.content.records.contains_key(&peer.key)) {
            return Err(Error::Refused(format!("peer {} knows this cluster by its present one", peer.value.name)));
        }
        former["addresses"] = present["addresses"].clone();
        put(&self.store, Batch::new(), key, former).await?;
        Ok(Some("restart the bridges that are running".to_owned()))
    }

    async fn peer(&self, key: &str, record: &Value) -> Result<Note> {
        let peer: Peer = typed(record)?;
        let present = self.store.list::<Peer>(PEERS).await?;
        if present.iter().any(|other| (other.key == key) != (other.value.name == peer.name)) {
            return Err(Error::Exists("this cluster has another peer of that name, or another name for it".to_owned()));
        }
        put(&self.store, Batch::new().put(peer_name_key(&peer.name), &Mark {}), key, record.clone()).await
    }

    async fn snapshot_policy(&self, policy: cairn_policy::Policy) -> Result<Note> {
        match cairn_policy::create(&self.store, policy.clone()).await {
            Err(Error::Exists(_)) => {
                cairn_policy::update(&self.store, &policy.name, |_| Ok(policy.clone())).await.map(|_| replaced(true))
            }
            created => created.map(|_| None),
        }
    }

    async fn backup_policy(&self, mut policy: BackupPolicy) -> Result<Note> {
        if policy.target == self.content.target {
            self.target.clone_into(&mut policy.target);
        }
        match policies::create(self.local, policy.clone()).await {
            Err(Error::Exists(_)) => {
                policies::update(self.local, &policy.name, policy.clone()).await.map(|_| replaced(true))
            }
            created => created.map(|_| None),
        }
    }

    /// The group stays stopped, because the new hosts may lack its domains, scripts and networks.
    async fn ha_group(&self, key: &str, group: Group) -> Result<Note> {
        let name = &key[GROUPS.len()..];
        for resource in group.resources.iter().filter(|resource| !group.removed.contains(&resource.name)) {
            let present = self.store.get::<Group>(key).await?;
            if present.as_ref().is_some_and(|present| present.value.resources.contains(resource)) {
                continue;
            }
            let new = NewResource {
                name: resource.name.clone(),
                kind: resource.kind.clone(),
                group: Some(name.to_owned()),
                memory_bytes: resource.memory_bytes,
                timeout_seconds: Some(resource.timeout_seconds),
                after: group.after.clone(),
                allowed_nodes: group.nodes.clone(),
                node: None,
                stopped: present.is_none(),
            };
            cairn_ha::operations::add(&self.store, &new).await?;
        }
        Ok(Some("it is stopped until you start it".to_owned()))
    }
}
