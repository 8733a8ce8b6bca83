//! The operations that the command line and the REST API share.

use crate::channel::{Channel, check_name};
use crate::deliver::{self, Message};
use crate::observer::Observer;
use crate::records::{self, ACTIVE, CHANNELS, DELIVERY, Delivery, HOLDS, Hold, LEADER_KEY, Presence, SILENCES};
use crate::{
    ActiveAlert, Alert, ChannelChange, ChannelInfo, ChannelKind, Error, Finding, NewSilence, RULES, Rule, RuleInfo,
    Service, Severity, Silence, Subject,
};
use cairn_hardware::health::{self, Drive};
use cairn_macros::boxed;
use cairn_service::{Batch, Handle, Store, Stored};
use cairn_wire::mds::services::TRANSACTION_ITEMS_MAX;
use serde::Serialize;
use std::collections::BTreeMap;
use utoipa::ToSchema;

const SILENCES_MAX: usize = 1000;
const CHANNELS_MAX: usize = 32;
const HOLD_SECONDS_MAX: u64 = 30 * 86_400;

#[derive(Clone, Debug, Serialize)]
pub struct AlertList {
    /// The most severe first.
    pub alerts: Vec<ActiveAlert>,
    /// False when no management instance evaluates the rules. The list then shows every condition that holds now,
    /// whatever its hold time, and nothing is delivered.
    pub monitored: bool,
}

impl AlertList {
    /// The one alert that is known while the metadata servers do not answer this host.
    pub fn of_outage(cluster: &str, reason: &str) -> Self {
        let stage = crate::explain::awaits_start(cluster).then_some(cairn_ha::model::Stage::StopServers);
        let observer = cairn_client::cluster::host_name();
        let alert = crate::rules::outage_alert_in(stage, cluster, &observer, reason, crate::now());
        Self { alerts: vec![ActiveAlert { alert, silenced: false }], monitored: false }
    }
}

/// The outcome of a test message.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = ChannelTest)]
pub struct TestOutcome {
    /// True when the receiver accepted it, for at least one recipient.
    pub delivered: bool,
    /// Why it did not, or which recipients it refused.
    pub error: Option<String>,
}

/// The alerts, silences and channels of a cluster. Every method fails as [`Handle::call`] does.
#[derive(Clone, Debug)]
pub struct Alerts {
    pub(crate) handle: Handle,
    store: Store,
    /// The start of each transaction that makes a change.
    audit: Batch,
}

impl Alerts {
    /// Works through this client.
    pub fn new(handle: &Handle) -> Self {
        Self { handle: handle.clone(), store: handle.store(), audit: Batch::new() }
    }

    /// The same, with the events of `audit` committed together with each change.
    #[must_use]
    pub fn audited(self, audit: Batch) -> Self {
        Self { audit, ..self }
    }

    /// The alerts that a management instance has raised; `None` when no instance leads.
    pub(crate) async fn raised(&self) -> Result<Option<Vec<Alert>>, Error> {
        if self.store.get::<Presence>(LEADER_KEY).await?.is_none() {
            return Ok(None);
        }
        Ok(Some(records::by_name(&self.store, ACTIVE).await?.into_values().collect()))
    }

    #[boxed]
    pub async fn list(&self) -> Result<AlertList, Error> {
        let raised = self.raised().await?;
        let now = crate::now();
        let monitored = raised.is_some();
        let mut alerts = match raised {
            Some(alerts) => alerts,
            None => {
                let view = Observer::once(&self.handle).await?;
                let mut conditions = crate::evaluate(&view);
                conditions.retain(|condition| condition.rule != crate::rules::UNSAFE_SETTING);
                conditions.into_iter().map(|condition| condition.into_alert(now, now)).collect()
            }
        };
        alerts.sort_by_key(|alert| std::cmp::Reverse(alert.severity));
        let silences = self.silences().await?;
        let mark = |alert| ActiveAlert { silenced: silences.iter().any(|it| it.covers(&alert, now)), alert };
        Ok(AlertList { alerts: alerts.into_iter().map(mark).collect(), monitored })
    }

    /// Forgets the stopped services of a host, or those of one kind, because they were stopped for good.
    ///
    /// # Errors
    /// Those of the metadata servers.
    #[boxed]
    pub async fn forget_stopped(&self, host: &str, kind: Option<&str>) -> Result<(), Error> {
        for service in Service::list(&self.store).await? {
            if !service.is_up && service.host == host && kind.is_none_or(|kind| kind == service.kind) {
                service.forget(&self.store, cairn_service::Batch::new()).await?;
            }
        }
        Ok(())
    }

    /// Forgets the drive or the stopped service that the alert with this id is about, so that its alerts end.
    #[boxed]
    pub async fn forget(&self, id: &str) -> Result<(), Error> {
        let (rule, name) = id.split_once(':').unwrap_or((id, ""));
        let unknown = || Error::NotFound(format!("`{id}` is about no known drive or service; see `cairn alert list`"));
        match rule {
            "drive-failing" | "drive-worn" => {
                let is_it = |drive: &Drive| Subject::drive(drive).alert_id(rule) == id;
                // A drive that has disappeared may share its name with another.
                let drives = health::list(&self.store).await?.into_iter().filter(is_it);
                let drive = drives.max_by_key(|it| (it.has_warning(), it.wear_percent)).ok_or_else(unknown)?;
                Ok(health::forget(&self.store, self.audit.clone(), &drive).await?)
            }
            "gateway-down" | "certificate-expiring" => {
                let all = Service::list(&self.store).await?;
                match all.iter().find(|service| service.name() == name).ok_or_else(unknown)? {
                    Service { is_up: true, .. } => Err(Error::Refused(format!("the service {name} is running"))),
                    service => Ok(service.forget(&self.store, self.audit.clone()).await?),
                }
            }
            _ => Err(Error::Invalid(format!(
                "`{id}` is not an alert about a drive or a service, so it ends with its cause; `cairn silence create` \
                 holds back its messages"
            ))),
        }
    }

    /// All rules with the hold times that apply in this cluster.
    #[boxed]
    pub async fn catalogue(&self) -> Result<Vec<RuleInfo>, Error> {
        let holds = records::by_name::<Hold>(&self.store, HOLDS).await?;
        Ok(RULES.iter().map(|rule| rule.info(holds.get(rule.name).map(|hold| hold.seconds))).collect())
    }

    /// Sets the hold time of a rule, or restores its default.
    #[boxed]
    pub async fn set_hold(&self, name: &str, seconds: Option<u64>) -> Result<RuleInfo, Error> {
        let unknown = || Error::NotFound(format!("`{name}` is not an alert rule; `cairn alert catalogue` lists them"));
        let rule = Rule::named(name).ok_or_else(unknown)?;
        let key = format!("{HOLDS}{name}");
        let batch = match seconds {
            Some(seconds @ ..=HOLD_SECONDS_MAX) => self.audit.clone().put(key, &Hold { seconds }),
            Some(_) => return Err(Error::Invalid("a hold time is at most 30 days".to_owned())),
            None => self.audit.clone().delete(key),
        };
        self.store.commit(batch).await?;
        Ok(rule.info(seconds))
    }

    /// The silences that have not ended, the oldest first.
    #[boxed]
    pub async fn silences(&self) -> Result<Vec<Silence>, Error> {
        let all = self.store.list::<Silence>(SILENCES).await?;
        let now = crate::now();
        let mut all: Vec<Silence> = all.into_iter().map(|it| it.value).filter(|it| now < it.until).collect();
        all.sort_by_key(|silence| silence.created);
        Ok(all)
    }

    #[boxed]
    pub async fn silence(&self, request: NewSilence, created_by: &str) -> Result<Silence, Error> {
        let silence = Silence::new(request, crate::random_id(), created_by, crate::now())?;
        let all = self.store.list::<Silence>(SILENCES).await?;
        let (ended, current): (Vec<_>, Vec<_>) = all.into_iter().partition(|it| it.value.until <= silence.created);
        if current.len() >= SILENCES_MAX {
            return Err(Error::Refused(format!("a cluster has at most {SILENCES_MAX} silences")));
        }
        let batch =
            ended.into_iter().take(TRANSACTION_ITEMS_MAX - 1).fold(self.audit.clone(), |all, it| all.delete(it.key));
        let key = format!("{SILENCES}{}", silence.id);
        self.store.commit(batch.expect(&key, 0).put(&key, &silence)).await?;
        Ok(silence)
    }

    #[boxed]
    pub async fn unsilence(&self, id: &str) -> Result<(), Error> {
        if !self.silences().await?.iter().any(|silence| silence.id == id) {
            return Err(Error::NotFound(format!("silence `{id}` does not exist or has ended")));
        }
        self.store.commit(self.audit.clone().delete(format!("{SILENCES}{id}"))).await?;
        Ok(())
    }

    /// All channels, by name.
    #[boxed]
    pub async fn channels(&self) -> Result<Vec<ChannelInfo>, Error> {
        let channels: BTreeMap<String, Channel> = records::by_name(&self.store, CHANNELS).await?;
        let mut deliveries: BTreeMap<String, Delivery> = records::by_name(&self.store, DELIVERY).await?;
        Ok(channels.iter().map(|(name, it)| it.info(deliveries.remove(name).unwrap_or_default())).collect())
    }

    async fn channel(&self, name: &str) -> Result<Stored<Channel>, Error> {
        let found = if check_name(name).is_ok() { self.store.get(&format!("{CHANNELS}{name}")).await? } else { None };
        found.ok_or_else(|| Error::NotFound(format!("channel `{name}` does not exist")))
    }

    /// Creates a channel. It is told of the alerts that are active.
    #[boxed]
    pub async fn add_channel(
        &self,
        name: &str,
        kind: ChannelKind,
        settings: ChannelChange,
    ) -> Result<ChannelInfo, Error> {
        let channel = Channel::new(name, kind, settings)?;
        let key = format!("{CHANNELS}{name}");
        if self.store.list::<Presence>(CHANNELS).await?.len() >= CHANNELS_MAX {
            return Err(Error::Refused(format!("a cluster has at most {CHANNELS_MAX} channels")));
        }
        match self.store.commit(self.audit.clone().expect(&key, 0).put(&key, &channel)).await {
            Err(cairn_service::Error::Conflict { .. }) => {
                Err(Error::Exists(format!("channel `{name}` exists already")))
            }
            outcome => Ok(outcome.map(|_| channel.info(Delivery::default()))?),
        }
    }

    #[boxed]
    pub async fn change_channel(&self, name: &str, change: ChannelChange) -> Result<ChannelInfo, Error> {
        let old = self.channel(name).await?;
        let new = old.value.changed(change)?;
        let key = format!("{DELIVERY}{name}");
        let mut delivery = self.store.get::<Delivery>(&key).await?.map(|it| it.value).unwrap_or_default();
        let mut batch = self.audit.clone().expect(&old.key, old.revision).put(&old.key, &new);
        let is_elsewhere = Channel { min_severity: old.value.min_severity, ..new.clone() } != old.value;
        // The failure was that of other settings. An attempt that is under way records its own outcome.
        if is_elsewhere && delivery.last_error.is_some() && !(delivery.sending && new.enabled) {
            delivery = Delivery { last_delivery: delivery.last_delivery, ..Delivery::default() };
            batch = batch.put(key, &delivery);
        }
        self.store.commit(batch).await?;
        Ok(new.info(delivery))
    }

    /// Deletes a channel and its delivery state.
    #[boxed]
    pub async fn remove_channel(&self, name: &str) -> Result<(), Error> {
        let channel = self.channel(name).await?;
        self.store.commit(self.audit.clone().delete(channel.key).delete(format!("{DELIVERY}{name}"))).await?;
        for prefix in [records::notified_prefix(name), records::deferred_prefix(name)] {
            for part in self.store.list::<Presence>(&prefix).await?.chunks(TRANSACTION_ITEMS_MAX) {
                self.store.commit(part.iter().fold(Batch::new(), |batch, it| batch.delete(&it.key))).await?;
            }
        }
        Ok(())
    }

    /// Sends a test message from this process, even if the channel is disabled.
    #[boxed]
    pub async fn test_channel(&self, cluster: &str, name: &str) -> Result<TestOutcome, Error> {
        let channel = self.channel(name).await?.value;
        let now = crate::now();
        let alert = Alert {
            id: format!("test:{}", crate::random_id()),
            rule: "test".to_owned(),
            severity: Severity::Ok,
            subject: Subject::Channel(name.to_owned()).to_string(),
            host: None,
            summary: format!("Test of channel {name} from {}", cairn_client::cluster::host_name()),
            since: now,
            changed: now,
            explanation: Finding::new(Severity::Ok, "An operator sent a test message.", "No action is needed."),
        };
        let outcome = match deliver::send(&channel, Message::new(cluster, name, vec![alert])).await {
            Ok(receipt) => TestOutcome { delivered: true, error: receipt.error },
            Err(failure) => TestOutcome { delivered: false, error: Some(failure.error) },
        };
        let key = format!("{DELIVERY}{name}");
        let stored = self.store.get::<Delivery>(&key).await?;
        let (old, revision) = stored.map(|it| (it.value, it.revision)).unwrap_or_default();
        if let Some(new) = old.after_test(outcome.error.as_deref()) {
            match self.store.commit(Batch::new().expect(&key, revision).put(&key, &new)).await {
                Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(outcome)
    }
}
