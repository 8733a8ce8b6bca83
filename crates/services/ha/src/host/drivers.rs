//! Carries out one action on one resource. Scripts and portals are here; the other kinds have their own files.

use super::address::Floating;
use super::domain::Domain;
use super::guests::Readiness;
use super::process::{self, Runner};
use super::systemd::Service;
use super::{Host, HostError, Settings};
use crate::Millis;
use crate::cores::monitors::Monitors;
use crate::cores::prober::{Remedy, Sighting};
use crate::cores::supervisor::Action;
use crate::model::{Kind, Protocol, Resource};
use crate::operations::{NO_TLS, has_certificate};
use cairn_macros::boxed;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::process::{Child, Command};

const LISTEN_POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long a migration waits for the agent of its target to serve the disks.
const TARGET_WAIT_MAX: Duration = Duration::from_secs(40);
const TARGET_POLL_PERIOD: Duration = Duration::from_secs(1);
const PORT_MAPPER_PORT: u16 = 111;

/// The gateways of portals, by resource. They are children of the supervisor, and die with it.
pub type Gateways = Rc<RefCell<BTreeMap<String, Child>>>;

pub struct Job {
    pub host: Host,
    pub settings: Settings,
    pub resource: Resource,
    pub runner: Runner,
    /// The watchdog deadline, as it is extended.
    pub trip_at: Rc<Cell<Millis>>,
    pub gateways: Gateways,
}

impl Job {
    pub fn command(&self, program: PathBuf) -> Command {
        let mut command = self.host.command(program);
        command.env("CAIRN_HA_NODE", &self.settings.node).env("CAIRN_HA_RESOURCE", &self.resource.name);
        command
    }

    pub fn log(&self, extension: &str) -> PathBuf {
        self.host.path(&format!("run/{}.{extension}", self.resource.name))
    }

    /// Carries out an action. A monitor that gets no answer succeeds, and is noted in `monitors`.
    pub async fn perform(&self, action: &Action, monitors: &RefCell<Monitors>) -> Result<(), HostError> {
        let begun = process::now();
        let answer = match (action, &self.resource.kind) {
            (Action::Monitor, Kind::Unit { unit }) => self.service(unit).monitor().await,
            (Action::Monitor, Kind::Domain { domain }) => match Readiness::read(&self.host, domain) {
                Readiness::Failed(why) => Ok(Err(HostError::Failed(why))),
                _ => Domain { runner: &self.runner, settings: &self.settings, name: domain }.monitor().await,
            },
            _ => Ok(self.run(action).await),
        };
        let name = &self.resource.name;
        match answer {
            Ok(outcome) => {
                monitors.borrow_mut().note_known(name);
                outcome
            }
            Err(error) => {
                tracing::warn!("the state of {name} is unknown: {error}");
                monitors.borrow_mut().note_unknown(name, begun, process::now(), error.to_string());
                Ok(())
            }
        }
    }

    async fn run(&self, action: &Action) -> Result<(), HostError> {
        if *action == Action::Check {
            self.resource.check()?;
        }
        match &self.resource.kind {
            Kind::Script { script, args } => self.script(script, args, action).await,
            Kind::Domain { domain } => self.domain(domain, action).await,
            Kind::Unit { unit } => self.service(unit).run(action).await,
            Kind::Address { address, interface } => {
                self.address(&Floating { job: self, address: *address, interface: interface.as_deref() }, action).await
            }
            Kind::Portal { protocol, address, interface, port, args } => {
                let floating = Floating { job: self, address: *address, interface: interface.as_deref() };
                let listen = SocketAddr::new(address.ip, port.unwrap_or(protocol.default_port()));
                self.portal(&floating, *protocol, listen, args, action).await
            }
        }
    }

    /// Finds out whether the resource runs here. What this host has not allowed is none of the cluster's business.
    #[boxed]
    pub async fn probe(&self, remedy: Remedy, is_own: bool) -> Result<Sighting, HostError> {
        let runs = match &self.resource.kind {
            Kind::Unit { unit } if self.service(unit).is_allowed() => {
                let service = self.service(unit);
                match remedy {
                    Remedy::None => {}
                    Remedy::Stop => service.run(&Action::Stop).await?,
                    Remedy::Kill => service.run(&Action::Kill).await?,
                }
                return service.look(is_own).await;
            }
            Kind::Domain { domain } if self.settings.libvirt_uri.is_some() => {
                Domain { runner: &self.runner, settings: &self.settings, name: domain }.is_running().await?
            }
            Kind::Address { address, .. } | Kind::Portal { address, .. } if !self.settings.interfaces.is_empty() => {
                Floating { job: self, address: *address, interface: None }.is_here().await?
            }
            Kind::Script { script, args } => self.probe_script(script, args).await?,
            _ => false,
        };
        Ok(if runs { Sighting::Running } else { Sighting::Absent })
    }

    async fn probe_script(&self, script: &str, args: &[String]) -> Result<bool, HostError> {
        let Ok(program) = self.host.script(script) else { return Ok(false) };
        let mut command = self.command(program);
        command.arg("monitor").args(args).env("CAIRN_HA_PROBE", "1");
        let runs = self.runner.run(&mut command, &self.log("probe")).await.is_ok();
        self.runner.or_cancelled(async { runs }).await
    }

    fn service<'a>(&'a self, name: &'a str) -> Service<'a> {
        Service { runner: &self.runner, settings: &self.settings, name }
    }

    async fn domain(&self, name: &str, action: &Action) -> Result<(), HostError> {
        let domain = Domain { runner: &self.runner, settings: &self.settings, name };
        let begun = process::now();
        let waited = || Duration::from_millis(process::now() - begun);
        let sockets = self.settings.socket_dir().display().to_string();
        loop {
            match (action, Readiness::read(&self.host, name)) {
                (Action::Check, Readiness::Pending) => self.runner.sleep(LISTEN_POLL_PERIOD).await?,
                (Action::Check | Action::Start { .. }, Readiness::Failed(why)) => return Err(HostError::Failed(why)),
                // A guest cannot shut down without its disks.
                (Action::Stop, Readiness::Failed(_)) => return domain.run(&Action::Kill).await,
                (Action::Kill, _) => {
                    Readiness::withdraw(&self.host, name).await;
                    return domain.run(action).await;
                }
                (Action::Migrate { .. }, _) => match domain.run(action).await {
                    // libvirt names the socket that the target does not serve yet.
                    Err(HostError::Tool { stderr, .. }) if stderr.contains(&sockets) && waited() < TARGET_WAIT_MAX => {
                        self.runner.sleep(TARGET_POLL_PERIOD).await?;
                    }
                    outcome => return outcome,
                },
                _ => return domain.run(action).await,
            }
        }
    }

    async fn script(&self, script: &str, args: &[String], action: &Action) -> Result<(), HostError> {
        let mut command = self.command(self.host.script(script)?);
        match action {
            Action::Check => return Ok(()),
            Action::Start { .. } => command.arg("start"),
            Action::Monitor => command.arg("monitor"),
            Action::Stop => command.arg("stop"),
            Action::Kill => command.arg("stop").env("CAIRN_HA_FORCE", "1"),
            Action::Migrate { .. } => return Err(HostError::NotMigratable),
        };
        self.runner.run(command.args(args), &self.log("out")).await
    }

    async fn address(&self, floating: &Floating<'_>, action: &Action) -> Result<(), HostError> {
        match action {
            Action::Check => floating.check().await,
            Action::Start { .. } => {
                floating.add().await?;
                floating.publish().await
            }
            Action::Monitor => floating.refresh().await,
            Action::Stop | Action::Kill => {
                floating.remove().await?;
                floating.withdraw().await
            }
            Action::Migrate { .. } => Err(HostError::NotMigratable),
        }
    }

    async fn portal(
        &self,
        floating: &Floating<'_>,
        protocol: Protocol,
        listen: SocketAddr,
        args: &[String],
        action: &Action,
    ) -> Result<(), HostError> {
        match action {
            Action::Start { .. } => {
                floating.add().await?;
                // Another gateway that listens on all addresses would answer in place of this one.
                std::net::TcpListener::bind(listen)
                    .map(drop)
                    .map_err(|error| HostError::Failed(format!("listen on {listen}: {error}")))?;
                let mut command = self.host.cairn();
                command.args([protocol.name(), "serve", "--listen", &listen.to_string()]);
                if protocol == Protocol::Nfs {
                    // The same on every node, so that the clients keep their locks.
                    command.arg(format!("--name=portal.{}", self.resource.name));
                }
                command.args(args);
                command.args((protocol == Protocol::S3 && !has_certificate(args)).then_some(NO_TLS));
                if protocol == Protocol::Nfs && listen.port() != PORT_MAPPER_PORT {
                    let mapper = SocketAddr::new(listen.ip(), PORT_MAPPER_PORT);
                    match std::net::TcpListener::bind(mapper) {
                        Ok(_) => _ = command.args(["--listen", &mapper.to_string()]),
                        Err(error) => tracing::warn!(
                            "clients of {} must name its port, because it cannot listen on {mapper}: {error}; is \
                             rpcbind running?",
                            self.resource.name
                        ),
                    }
                }
                process::log_to(&mut command, &self.log("out"));
                self.gateways.borrow_mut().insert(self.resource.name.clone(), process::spawn(&mut command)?);
                while self.runner.or_cancelled(tokio::net::TcpStream::connect(listen)).await?.is_err() {
                    self.check_gateway()?;
                    self.runner.sleep(LISTEN_POLL_PERIOD).await?;
                    floating.extend().await?;
                }
                floating.publish().await
            }
            Action::Monitor => {
                self.check_gateway()?;
                floating.refresh().await
            }
            Action::Stop | Action::Kill => {
                // The address goes first, so that clients retry instead of being refused.
                let removed = floating.remove().await;
                let gateway = self.gateways.borrow_mut().remove(&self.resource.name);
                if let Some(mut child) = gateway {
                    process::signal(&child, if *action == Action::Stop { libc::SIGTERM } else { libc::SIGKILL });
                    self.runner.wait(&mut child).await?;
                }
                removed?;
                floating.withdraw().await
            }
            Action::Check | Action::Migrate { .. } => self.address(floating, action).await,
        }
    }

    fn check_gateway(&self) -> Result<(), HostError> {
        match self.gateways.borrow_mut().get_mut(&self.resource.name).map(Child::try_wait) {
            Some(Ok(None)) => Ok(()),
            Some(Ok(Some(status))) => {
                Err(HostError::Failed(format!("the gateway ended with {}", process::failure(status, &self.log("out")))))
            }
            Some(Err(error)) => Err(HostError::Failed(error.to_string())),
            None => Err(HostError::Failed("the gateway is not running".to_owned())),
        }
    }
}
