//! What the agent does around the domains of its node: it defines copies, serves disks, and publishes definitions.
//!
//! This is not the supervisor's work, because it needs the cluster, and the target of a migration needs it too.

use super::domain::Domain;
use super::process::{self, Runner};
use super::{Host, HostError, Settings};
use crate::model::{Phase, State};
use crate::recovery::{Definition, Origin};
use cairn_macros::boxed;
use cairn_service::{Backoff, Batch, Duty, Store};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::task::JoinHandle;

const START_POLL_PERIOD: Duration = Duration::from_millis(100);
const WATCH_PERIOD: Duration = Duration::from_secs(1);
const PUBLISH_PERIOD: Duration = Duration::from_secs(60);
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
/// libvirt may still be destroying the domain.
const UNDEFINE_TIME_MAX: Duration = Duration::from_secs(60);

/// What the agent tells the supervisor about a domain, through a file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Readiness {
    Pending,
    /// With the sockets that the agent serves.
    Ready(Vec<String>),
    Failed(String),
}

impl Readiness {
    pub fn read(host: &Host, domain: &str) -> Self {
        host.read(&format!("run/{domain}.readiness")).ok().flatten().unwrap_or(Self::Ready(Vec::new()))
    }

    /// Ends the servers of a guest that is destroyed. On a node that is cut off they hold its last writes, and would
    /// deliver those after the guest has started elsewhere. The supervisor does it, because the agent may hang.
    #[boxed]
    pub async fn withdraw(host: &Host, domain: &str) {
        let Self::Ready(sockets) = Self::read(host, domain) else { return };
        for socket in sockets {
            Self::Pending.write(host, domain);
            let server = tokio::net::UnixStream::connect(socket).await.and_then(|it| it.peer_cred());
            if let Some(pid) = server.ok().and_then(|credentials| credentials.pid()) {
                process::terminate(pid);
            }
        }
    }

    fn write(&self, host: &Host, domain: &str) {
        if let Err(error) = host.write(&format!("run/{domain}.readiness"), self) {
            tracing::warn!("could not note the state of the disks of {domain}: {error}");
        }
    }
}

struct Task {
    generation: u64,
    /// Dropping it ends the task.
    cancel: Option<watch::Sender<()>>,
    handle: JoinHandle<()>,
}

/// One task for each domain that runs on this node, or is about to.
#[derive(Default)]
pub struct Guests(BTreeMap<String, Task>);

impl Guests {
    /// Call it before the supervisor gets the orders that were made from `state`.
    pub fn follow(&mut self, host: &Host, store: &Store, node: &str, state: &State) {
        let mut wanted = BTreeSet::new();
        for group in state.groups.values() {
            let is_here = [&group.owner, &group.target].iter().any(|it| it.as_deref() == Some(node));
            let is_active =
                group.phase != Phase::Stopped || (group.enabled && !group.failed && state.cluster.stage.is_none());
            for name in group.domains().filter(|it| is_here && is_active && super::check_name("domain", it).is_ok()) {
                if group.recovery.standby.is_some_and(|it| it.is_abrupt) {
                    Readiness::Failed("its volumes have failed over".to_owned()).write(host, name);
                    continue;
                }
                wanted.insert(name);
                if let Some(task) = self.0.get_mut(name).filter(|it| it.cancel.is_some()) {
                    let is_retry = std::mem::replace(&mut task.generation, group.generation) != group.generation;
                    let is_withdrawn =
                        task.handle.is_finished() && matches!(Readiness::read(host, name), Readiness::Pending);
                    let is_needed = is_withdrawn && group.enabled && group.destination() == Some(node);
                    if !(is_needed
                        || is_retry
                            && group.phase == Phase::Stopped
                            && (group.failures > 0 || task.handle.is_finished()))
                    {
                        continue;
                    }
                }
                let Ok(Some(settings)) = host.settings() else { continue };
                let previous = self.0.remove(name).map(|it| it.handle);
                let (cancel, runner) = Runner::new();
                Readiness::Pending.write(host, name);
                let guest = Guest {
                    host: host.clone(),
                    store: store.clone(),
                    settings,
                    runner,
                    name: name.clone(),
                    servers: Vec::new(),
                    is_test: false,
                };
                let handle = tokio::task::spawn_local(guest.run(previous, group.recovery.is_copy));
                self.0.insert(name.clone(), Task { generation: group.generation, cancel: Some(cancel), handle });
            }
        }
        self.0.retain(|name, task| {
            task.cancel.take_if(|_| !wanted.contains(name));
            task.cancel.is_some() || !task.handle.is_finished()
        });
    }

    /// Stops the servers, so that the next node need not wait for their leases.
    #[boxed]
    pub async fn end(self) {
        for handle in Vec::from_iter(self.0.into_values().map(|it| it.handle)) {
            let _ = handle.await;
        }
    }
}

/// A copied definition, and what libvirt on this host made of it.
#[derive(Serialize, Deserialize)]
struct Baseline {
    copied_xml: String,
    dumped_xml: String,
}

struct Guest {
    host: Host,
    store: Store,
    settings: Settings,
    runner: Runner,
    name: String,
    /// The NBD servers, each with its log.
    servers: Vec<(Child, PathBuf)>,
    is_test: bool,
}

impl Guest {
    async fn run(mut self, previous: Option<JoinHandle<()>>, is_copy: bool) {
        if let Some(previous) = previous {
            let _ = previous.await;
        }
        if let Err(why) = self.keep(is_copy).await {
            self.tell(&Readiness::Failed(why.to_string())).await;
        }
        self.servers.iter().for_each(|(child, _)| process::signal(child, libc::SIGTERM));
        let end = async |runner: Runner| {
            for (child, _) in &mut self.servers {
                let _ = runner.wait(child).await;
            }
        };
        Runner::within(STOP_TIME_MAX, end).await;
        if self.is_test {
            self.remove_definition().await;
        }
    }

    async fn remove_definition(&self) {
        let undefine = async |runner: Runner| {
            let domain = Domain { runner: &runner, settings: &self.settings, name: &self.name };
            domain.undefine().await
        };
        match Runner::within(UNDEFINE_TIME_MAX, undefine).await {
            Ok(()) => drop(std::fs::remove_file(self.defined_path())),
            Err(error) => tracing::warn!("the test domain {} is left; run `virsh undefine` on it: {error}", self.name),
        }
    }

    /// A task that was cancelled leaves the file to its successor.
    async fn tell(&self, readiness: &Readiness) {
        let _ = self.runner.or_cancelled(async { readiness.write(&self.host, &self.name) }).await;
    }

    fn domain(&self) -> Domain<'_> {
        Domain { runner: &self.runner, settings: &self.settings, name: &self.name }
    }

    /// The XML from which an agent has defined the domain on this host.
    fn defined_path(&self) -> PathBuf {
        self.host.path(&format!("run/{}.xml", self.name))
    }

    fn baseline_file(&self) -> String {
        format!("run/{}.baseline", self.name)
    }

    /// Returns when the supervisor has withdrawn the servers.
    async fn keep(&mut self, is_copy: bool) -> Result<(), HostError> {
        let mut unedited_xml = None;
        if is_copy {
            let copy = self.define().await?;
            if !copy.is_test {
                unedited_xml = self.unedited_xml(copy).await;
            }
        }
        // The supervisor reports a domain that libvirt does not know.
        let sockets = self.serve(&self.dump().await.unwrap_or_default()).await?;
        self.tell(&Readiness::Ready(sockets)).await;
        let backoff = Backoff::fixed(PUBLISH_PERIOD);
        let duty = Duty::new("ha-definitions", "could not store the definition of a domain", backoff).uninterruptible();
        loop {
            if let Ok(mut definition) = self.dump().await {
                definition.is_edited = unedited_xml.as_ref().is_some_and(|xml| *xml != definition.xml);
                duty.note(&self.name, &self.runner.or_cancelled(duty.step(self.publish(&definition))).await?);
            }
            for _ in 0..PUBLISH_PERIOD.as_millis() / WATCH_PERIOD.as_millis() {
                self.runner.sleep(WATCH_PERIOD).await?;
                if matches!(Readiness::read(&self.host, &self.name), Readiness::Pending) {
                    return Ok(());
                }
                self.check_servers()?;
            }
        }
    }

    async fn dump(&self) -> Result<Definition, HostError> {
        // `--migratable` would include passwords.
        Ok(Definition { xml: self.domain().virsh("dumpxml", &["--inactive"]).await?, ..Definition::default() })
    }

    /// The domain as it was when it first started here with this copy. A failure must not keep it from starting.
    async fn unedited_xml(&self, copy: Definition) -> Option<String> {
        let file = self.baseline_file();
        let known = self.host.read::<Baseline>(&file).ok().flatten();
        if let Some(baseline) = known.filter(|baseline| baseline.copied_xml == copy.xml) {
            return Some(baseline.dumped_xml);
        }
        let baseline = Baseline { copied_xml: copy.xml, dumped_xml: self.dump().await.ok()?.xml };
        if let Err(error) = self.host.write(&file, &baseline) {
            tracing::warn!("could not note the definition of {}: {error}", self.name);
        }
        Some(baseline.dumped_xml)
    }

    async fn publish(&self, definition: &Definition) -> Result<(), cairn_service::Error> {
        if Definition::read(&self.store, Origin::Own, &self.name).await?.as_ref() != Some(definition) {
            self.store.commit(Batch::new().put(Origin::Own.key(&self.name), definition)).await?;
        }
        Ok(())
    }

    /// Never replaces a definition that an administrator of this host has made. Returns the copy.
    async fn define(&mut self) -> Result<Definition, HostError> {
        let name = &self.name;
        let path = self.defined_path();
        let copy = self.runner.or_cancelled(Definition::read(&self.store, Origin::Copied, name)).await?;
        let copy = copy.map_err(|error| HostError::Failed(error.to_string()))?;
        let copy =
            copy.ok_or_else(|| HostError::Failed(format!("the definition of the domain {name} has not been copied")))?;
        let exists = self.domain().state().await? != "undefined";
        let last = std::fs::read_to_string(&path).ok();
        if exists && if copy.is_test { last.is_none() } else { self.dump().await?.uuid() != copy.uuid() } {
            return Err(HostError::Failed(format!("this host has another domain with the name {name}")));
        }
        if exists && last.is_none() {
            return Ok(copy);
        }
        if !self.settings.define_domains {
            return Err(HostError::NotAllowed(format!(
                "this host joined without --define-domains; allow that, or define {name} yourself"
            )));
        }
        let socket = self.settings.socket_dir().join(format!("{name}.sock"));
        let xml = copy.localized(name, &socket.to_string_lossy())?;
        if !exists || last.as_ref() != Some(&xml) {
            if exists && copy.is_test {
                self.domain().virsh("undefine", &["--nvram"]).await?;
            }
            let write = |text: &str| {
                std::fs::write(&path, text)
                    .map_err(|error| HostError::Failed(format!("write {}: {error}", path.display())))
            };
            write(&xml)?;
            if let Err(why) = self.domain().run_virsh(&["define", "--file"], &[&path.to_string_lossy()]).await {
                match last {
                    Some(last) => write(&last)?,
                    None => drop(std::fs::remove_file(&path)),
                }
                return Err(why);
            }
            // The same copy gives another domain once its replicas have new ids, and that is no edit.
            let _ = std::fs::remove_file(self.host.path(&self.baseline_file()));
        }
        self.is_test = copy.is_test;
        Ok(copy)
    }

    async fn serve(&mut self, definition: &Definition) -> Result<Vec<String>, HostError> {
        let dir = self.settings.socket_dir().to_owned();
        let mut sockets = BTreeMap::<_, BTreeSet<_>>::new();
        for (socket, volume) in definition.disks().into_iter().filter_map(|it| it.socket.zip(it.volume)) {
            if Path::new(&socket).parent() == Some(dir.as_path()) {
                sockets.entry(socket).or_default().insert(volume);
            }
        }
        for (index, (socket, volumes)) in sockets.clone().into_iter().enumerate() {
            if tokio::net::UnixStream::connect(&socket).await.is_ok() {
                return Err(HostError::Failed(format!(
                    "another server listens on {socket}; give each domain a socket of its own"
                )));
            }
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(&dir);
            created.map_err(|error| HostError::Failed(format!("create {}: {error}", dir.display())))?;
            let mut command = self.host.cairn();
            let log = self.host.path(&format!("run/{}.nbd{index}", self.name));
            let access =
                self.settings.socket_group.map_or("--unix-mode=600".to_owned(), |id| format!("--unix-group={id}"));
            let is_shared = definition.disks().iter().any(|it| it.is_shareable && it.socket.as_ref() == Some(&socket));
            let sharing = if is_shared { "--shared" } else { "--migratable" };
            command.args(["nbd", "serve", sharing, "--no-tcp", "--unix", &socket, &access, "--"]).args(volumes);
            process::log_to(&mut command, &log);
            self.servers.push((process::spawn(&mut command)?, log));
            while tokio::net::UnixStream::connect(&socket).await.is_err() {
                self.check_servers()?;
                self.runner.sleep(START_POLL_PERIOD).await?;
            }
        }
        Ok(sockets.into_keys().collect())
    }

    fn check_servers(&mut self) -> Result<(), HostError> {
        self.servers.iter_mut().try_for_each(|(child, log)| match child.try_wait() {
            Ok(Some(status)) => {
                Err(HostError::Failed(format!("the server of its disks ended with {}", process::failure(status, log))))
            }
            _ => Ok(()),
        })
    }
}
