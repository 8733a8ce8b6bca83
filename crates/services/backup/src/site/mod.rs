//! Rebuilds a lost site in a new cluster, from a target and the secrets of its keys. Guide: `docs/guide/lost-site.md`.
//!
//! A caller opens a [`Recovery`], and calls [`Recovery::begin`]. It waits for the jobs of [`Recovery::queue_data`],
//! and calls [`Recovery::finish`]. Each setting is restored once, so a repeated recovery undoes no later change.

mod apply;
mod choice;
mod exports;
mod holdings;
mod journal;
mod keyring;
mod plan;

use crate::configuration::ConfigurationBackup;
use crate::configuration::document::Configuration;
use crate::configuration::file::ConfigurationId;
use crate::format::{Series, SourceKind};
use crate::later_names::LaterNames;
use crate::repository::Repository;
use crate::requests::{self, NewRestore, Restoring};
use crate::targets::{self, BackupTarget};
use apply::Applier;
use cairn_admin::keys::{SecretSource, WrappedKey};
use cairn_admin::{Error, Local, Result};
use cairn_macros::boxed;
use holdings::Holdings;
pub(crate) use journal::is_paused;
use keyring::Keyring;
use plan::Stage;
use serde::Serialize;

/// What a recovery can leave out.
pub const PARTS: [&str; 14] = [
    "encryption",
    "parameters",
    "templates",
    "redundancy",
    "root",
    "users",
    "alerts",
    "targets",
    "data",
    "projects",
    "exports",
    "peers",
    "ha",
    "policies",
];

/// These act outside the cluster in the name of the original, which in a drill still runs.
const OUTWARD_PARTS: [&str; 4] = ["alerts", "targets", "peers", "policies"];

/// A site to recover.
pub struct NewRecovery {
    /// The place of the target, and its credentials.
    pub place: BackupTarget,
    /// The secrets of the site's keys, in any order.
    pub secrets: Vec<SecretSource>,
    /// Exports of keys whose last rotation has not reached the target.
    pub key_exports: Vec<WrappedKey>,
    /// The id of a backup of the configuration. The default is the newest.
    pub configuration: Option<String>,
    /// The entries of [`PARTS`] to leave out.
    pub skip: Vec<String>,
    /// Says that the original is gone. Without it, its peers, targets and alert channels get nothing from this cluster.
    pub take_over: bool,
    /// Allows a cluster that holds data.
    pub force: bool,
    /// Its cluster, time and placement apply to the configuration too.
    pub data: NewRestore,
}

/// What became of a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ItemState {
    /// A dry run would restore it.
    Planned,
    /// It is as it was.
    Restored,
    /// An earlier run has restored it.
    Kept,
    /// Its part was left out.
    Skipped,
    /// It waits for a run that takes over.
    Paused,
    /// It is not back, or not all of it.
    Failed,
}

/// One setting, or one piece of data.
#[derive(Debug, Serialize)]
pub struct Item {
    /// `keys`, or one of [`PARTS`].
    pub part: &'static str,
    /// Its kind and its name.
    pub name: String,
    /// What became of it.
    pub state: ItemState,
    /// Why it has failed, or what else to know.
    pub detail: Option<String>,
}

/// What a recovery has done.
#[derive(Debug, Serialize)]
pub struct Recovered {
    /// The name of the lost cluster.
    pub cluster: String,
    /// The backup that was used.
    pub configuration: ConfigurationBackup,
    /// In the order of their restore.
    pub items: Vec<Item>,
    /// What no backup brings back, and what else needs attention.
    pub warnings: Vec<String>,
}

/// A recovery in progress.
pub struct Recovery<'a> {
    local: &'a Local,
    request: &'a NewRecovery,
    id: ConfigurationId,
    content: Configuration,
    keyring: Keyring,
    /// The name of the target in this cluster.
    target: String,
    has_data: bool,
    holdings: Holdings,
    /// The outcome so far.
    pub report: Recovered,
}

impl<'a> Recovery<'a> {
    /// Chooses and decrypts a backup of the configuration. It changes nothing.
    #[boxed]
    pub async fn open(local: &'a Local, request: &'a NewRecovery) -> Result<Self> {
        request.data.check()?;
        crate::tasks::restore::placement(&request.data.overriding(Default::default()))?;
        let repository = Repository::new(&request.place)?;
        let choice = choice::choose(local, &repository, request).await?;
        let mut keyring = Keyring::read(request).await?;
        let (cluster, content) = choice.open(&repository.storage, &keyring).await?;
        keyring.add_keys(&repository.storage, &content).await?;
        let mut warnings = choice.warnings;
        warnings.extend(keyring.warnings(local).await);
        if let Some(earlier) = journal::begun(local).await?.filter(|earlier| *earlier != choice.id.to_string()) {
            warnings.push(journal::describe_leftovers(&earlier));
        }
        let configuration = ConfigurationBackup::of(local, &choice.id);
        Ok(Self {
            local,
            request,
            id: choice.id,
            target: targets::name_for(local, &request.place, &content.target).await?,
            content,
            keyring,
            has_data: choice.has_data,
            holdings: Holdings::default(),
            report: Recovered { cluster, configuration, items: Vec::new(), warnings },
        })
    }

    /// Lists what it would restore.
    #[boxed]
    pub async fn rehearse(mut self) -> Result<Recovered> {
        self.report.items.extend(self.keyring.items(ItemState::Planned));
        for stage in [Stage::Encryption, Stage::BeforeData, Stage::AfterData] {
            for step in plan::steps(&self.content, stage) {
                let state = self.state_before(&step).await?;
                self.report.items.push(step.item(state, None));
            }
        }
        let state = if self.skips("data") { ItemState::Skipped } else { ItemState::Planned };
        holdings::rehearse(&self.content, state, &mut self.report);
        self.note_manual_work();
        Ok(self.report)
    }

    /// Restores the keys, the target, and the settings on which the data depends.
    #[boxed]
    pub async fn begin(&mut self) -> Result<()> {
        journal::begin(self.local, &self.id, self.request).await?;
        self.keyring.install(self.local).await?;
        self.report.items.extend(self.keyring.items(ItemState::Restored));
        self.run(Stage::Encryption).await?;
        // What follows would be stored in plain.
        if let Some(item) = self.report.items.iter().find(|item| item.state == ItemState::Failed) {
            return Err(Error::Partial(Box::new(Error::Refused(format!(
                "the {} cannot be restored: {}; no user and no data was restored; --skip encryption goes on without it",
                item.name,
                item.detail.as_deref().unwrap_or_default()
            )))));
        }
        self.applier().add_source_target().await?;
        self.run(Stage::BeforeData).await
    }

    /// Queues the restores of the data that is not back yet.
    #[boxed]
    pub async fn queue_data(&self) -> Result<Restoring> {
        if !self.has_data || self.skips("data") {
            return Ok(Restoring { jobs: Vec::new(), skipped: Vec::new(), warnings: Vec::new() });
        }
        let request = NewRestore { all: true, cluster: Some(self.id.cluster.clone()), ..self.request.data.clone() };
        Box::pin(requests::restore_named(self.local, &self.target, &request, &self.later_names())).await
    }

    fn later_names(&self) -> LaterNames {
        let mut later = LaterNames { time: self.id.time_ns, ..LaterNames::default() };
        for holding in self.content.inventory.iter().filter(|holding| holding.kind.source() == SourceKind::Volume) {
            let series = Series { cluster: self.id.cluster.clone(), volume: holding.id, kind: SourceKind::Volume };
            later.names.insert(series, holding.name.clone());
        }
        later
    }

    /// True when the site has a key that none of the secrets opens. Some jobs may then wait for ever.
    pub fn lacks_secret(&self) -> bool {
        self.keyring.lacks_secret()
    }

    /// Checks that the data is back, and restores the settings that name it.
    #[boxed]
    pub async fn finish(mut self) -> Result<Recovered> {
        self.holdings = Holdings::read(self.local, &self.content, &self.id.cluster).await?;
        if !self.skips("data") {
            self.holdings.compare(&self.content, &self.id.cluster, &mut self.report);
        }
        self.run(Stage::AfterData).await?;
        if self.request.take_over {
            journal::end_pause(&crate::store(self.local)).await?;
        }
        self.note_manual_work();
        Ok(self.report)
    }

    fn skips(&self, part: &str) -> bool {
        self.request.skip.iter().any(|skipped| skipped == part)
    }

    fn applier(&self) -> Applier<'_> {
        Applier {
            local: self.local,
            store: crate::store(self.local),
            request: self.request,
            id: &self.id,
            content: &self.content,
            target: &self.target,
            holdings: &self.holdings,
        }
    }

    async fn state_before(&self, step: &plan::Step) -> Result<ItemState> {
        if self.skips(step.part) {
            return Ok(ItemState::Skipped);
        }
        let is_done = journal::is_done(self.local, &self.id, step).await?;
        if is_done {
            return Ok(ItemState::Kept);
        }
        let is_paused = !self.request.take_over && OUTWARD_PARTS.contains(&step.part);
        Ok(if is_paused { ItemState::Paused } else { ItemState::Planned })
    }

    /// A step that fails does not stop the others.
    async fn run(&mut self, stage: Stage) -> Result<()> {
        for step in plan::steps(&self.content, stage) {
            let state = self.state_before(&step).await?;
            if state != ItemState::Planned {
                self.report.items.push(step.item(state, None));
                continue;
            }
            let item = match Box::pin(self.applier().apply(&step)).await {
                Ok(note) => {
                    journal::mark_done(self.local, &self.id, &step).await?;
                    step.item(ItemState::Restored, note)
                }
                Err(error) => step.item(ItemState::Failed, Some(error.to_string())),
            };
            self.report.items.push(item);
        }
        Ok(())
    }

    fn note_manual_work(&mut self) {
        let describe = |what: &String| format!("no backup restores {what}; set it up again if this cluster lacks it");
        self.report.warnings.extend(self.content.manual.iter().map(describe));
    }
}

/// Reads a record of the backup. The error of the parser could quote a secret.
fn typed<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> Result<T> {
    T::deserialize(value.clone()).map_err(|_| Error::Invalid("this release cannot read its record".to_owned()))
}
