//! libvirt domains, through `virsh`. A domain is defined on each host; the cluster holds only its name.

use super::process::{self, Runner};
use super::{Host, HostError, Settings};
use crate::cores::supervisor::Action;
use cairn_macros::boxed;
use std::time::Duration;

const POLL_PERIOD: Duration = Duration::from_millis(500);
const QUERY_TIME_MAX: Duration = Duration::from_secs(20);
const MANAGED_SAVE: &str = "Managed save:";

/// Accepts only URIs of remote QEMU hosts without parameters, because a parameter can name a program to run.
pub fn check_migration_uri(uri: &str) -> Result<(), HostError> {
    let rest = ["qemu+ssh://", "qemu+tls://", "qemu+tcp://"].iter().find_map(|scheme| uri.strip_prefix(scheme));
    let is_plain = |rest: &str| {
        rest.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '[')
            && !rest.contains("@-")
            && rest.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:@/[]".contains(c))
    };
    if rest.is_some_and(is_plain) && uri.len() <= 255 {
        return Ok(());
    }
    Err(HostError::MigrationUri(uri.to_owned()))
}

/// A value in the output of `virsh dominfo`.
fn field<'a>(info: &'a str, key: &str) -> &'a str {
    info.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim()
}

pub struct Domain<'a> {
    pub runner: &'a Runner,
    pub settings: &'a Settings,
    pub name: &'a str,
}

impl Domain<'_> {
    pub async fn run_virsh(&self, command: &[&str], options: &[&str]) -> Result<String, HostError> {
        let uri = self
            .settings
            .libvirt_uri
            .as_deref()
            .ok_or_else(|| HostError::NotAllowed("this host did not join with --libvirt".to_owned()))?;
        let mut virsh = process::command("virsh");
        virsh.args(["--quiet", "--connect", uri]).args(command).args(options);
        Ok(self.runner.output(&mut virsh).await?.trim().to_owned())
    }

    pub async fn virsh(&self, command: &str, options: &[&str]) -> Result<String, HostError> {
        self.run_virsh(&[command, "--domain", self.name], options).await
    }

    #[boxed]
    pub async fn state(&self) -> Result<String, HostError> {
        match self.virsh("domstate", &[]).await {
            // A lookup also fails when libvirt restarts during the call, so the list decides.
            Err(error) => match self.is_listed(&["--name"]).await {
                Ok(false) => Ok("undefined".to_owned()),
                Ok(true) | Err(_) => Err(error),
            },
            other => other,
        }
    }

    async fn is_listed(&self, options: &[&str]) -> Result<bool, HostError> {
        Ok(self.run_virsh(&["list"], options).await?.lines().any(|name| name.trim() == self.name))
    }

    async fn is_off(&self) -> Result<bool, HostError> {
        Ok(matches!(&self.state().await?[..], "shut off" | "undefined"))
    }

    /// A paused domain writes nothing, and is what an incoming migration looks like.
    #[boxed]
    pub async fn is_running(&self) -> Result<bool, HostError> {
        Ok(matches!(&self.state().await?[..], "running" | "idle" | "in shutdown"))
    }

    async fn has_managed_save(&self) -> Result<bool, HostError> {
        Ok(field(&self.virsh("dominfo", &[]).await?, MANAGED_SAVE) == "yes")
    }

    /// A save from before this node got the domain may be older than its disks, so it must never be restored.
    async fn check(&self) -> Result<(), HostError> {
        let name = self.name;
        match self.state().await?.as_str() {
            "undefined" => Err(HostError::Failed(format!("the domain {name} is not defined on this host"))),
            _ if !self.has_managed_save().await? => Ok(()),
            "shut off" => Err(HostError::Failed(format!(
                "the domain {name} has a managed save on this host; resume it with `virsh start` if its disks are \
                 unchanged since, or else run `virsh managedsave-remove`"
            ))),
            // It has run since.
            _ => self.virsh("managedsave-remove", &[]).await.map(drop),
        }
    }

    /// Any save is newer than [`Self::check`], so nobody else has had the disks since.
    async fn restore_if_saved(&self) -> Result<(), HostError> {
        if self.state().await? == "shut off" && self.has_managed_save().await? {
            self.virsh("start", &[]).await?;
        }
        Ok(())
    }

    async fn boot(&self) -> Result<(), HostError> {
        self.virsh("start", &["--force-boot"]).await.map(drop)
    }

    async fn destroy(&self) -> Result<(), HostError> {
        // This waits for a start that was cancelled but still runs inside libvirt.
        let destroyed = self.virsh("destroy", &[]).await;
        if self.is_off().await? {
            Ok(())
        } else {
            destroyed.and(Err(HostError::Failed("the domain is still active".to_owned())))
        }
    }

    /// Tries until the runner is cancelled.
    #[boxed]
    pub async fn undefine(&self) -> Result<(), HostError> {
        loop {
            let Err(error) = self.virsh("undefine", &["--nvram"]).await else { return Ok(()) };
            if self.state().await.is_ok_and(|state| state == "undefined") {
                return Ok(());
            }
            if self.runner.sleep(POLL_PERIOD).await.is_err() {
                return Err(error);
            }
        }
    }

    /// The outer error says that libvirt cannot be asked, and the inner one that the domain has failed.
    pub async fn monitor(&self) -> Result<Result<(), HostError>, HostError> {
        Ok(match self.state().await?.as_str() {
            "shut off" if self.has_managed_save().await? => self.virsh("start", &[]).await.map(drop),
            state @ ("shut off" | "crashed" | "undefined") => Err(HostError::Failed(format!("the domain is {state}"))),
            _ => Ok(()),
        })
    }

    #[boxed]
    pub async fn run(&self, action: &Action) -> Result<(), HostError> {
        match action {
            Action::Check => self.check().await,
            Action::Start { resume } => match &self.state().await?[..] {
                "running" => Ok(()),
                "paused" if *resume => self.virsh("resume", &[]).await.map(drop),
                "shut off" => self.boot().await,
                // What an abandoned migration left here has memory that no longer matches its disks.
                _ => {
                    self.destroy().await?;
                    self.boot().await
                }
            },
            Action::Monitor => self.monitor().await?,
            Action::Stop => {
                self.restore_if_saved().await?;
                if !self.is_off().await? {
                    self.virsh("shutdown", &[]).await?;
                }
                while !self.is_off().await? {
                    self.runner.sleep(POLL_PERIOD).await?;
                }
                Ok(())
            }
            Action::Kill => self.destroy().await,
            // It arrives paused, and runs again only when its new node owns it.
            Action::Migrate { uri, .. } => {
                check_migration_uri(uri)?;
                self.virsh("migrate", &["--live", "--suspend", "--auto-converge", "--desturi", uri]).await.map(drop)
            }
        }
    }
}

/// What libvirt on this host says about a domain.
#[derive(Clone, Copy, Debug)]
pub struct LocalDomain {
    pub is_running: bool,
    pub memory_bytes: u64,
}

impl Host {
    /// Looks a domain up, and refuses one that libvirt would start by itself or that is neither running nor shut off.
    #[boxed]
    pub async fn local_domain(settings: &Settings, name: &str) -> Result<LocalDomain, HostError> {
        let ask = async |runner: Runner| Domain { runner: &runner, settings, name }.virsh("dominfo", &[]).await;
        let info = Runner::within(QUERY_TIME_MAX, ask).await?;
        if field(&info, "Autostart:") == "enable" {
            return Err(HostError::Failed(format!(
                "libvirt starts {name} at boot; run `virsh autostart --disable {name}` on each host"
            )));
        }
        let state = field(&info, "State:");
        if !matches!(state, "running" | "shut off") {
            return Err(HostError::Failed(format!("{name} is {state} on this host; resume it or shut it down first")));
        }
        if state == "shut off" && field(&info, MANAGED_SAVE) == "yes" {
            return Err(HostError::Failed(format!("{name} is saved on this host; resume it with `virsh start` first")));
        }
        let kib: u64 = field(&info, "Max memory:").trim_end_matches(" KiB").parse().unwrap_or(0);
        Ok(LocalDomain { is_running: state == "running", memory_bytes: kib.saturating_mul(1024) })
    }

    /// True when libvirt on this host does not know a domain, or does not run. False if it does not answer in time.
    #[boxed]
    pub async fn lacks_domain(settings: &Settings, name: &str) -> bool {
        let ask = async |runner: Runner| {
            let listed = Domain { runner: &runner, settings, name }.is_listed(&["--all", "--name"]).await;
            runner.or_cancelled(async {}).await.is_ok() && listed != Ok(true)
        };
        Runner::within(QUERY_TIME_MAX, ask).await
    }

    /// The sources of the disks of a domain: paths, and the names of network exports.
    #[boxed]
    pub async fn disk_sources(settings: &Settings, name: &str) -> Result<Vec<String>, HostError> {
        let ask = async |runner: Runner| Domain { runner: &runner, settings, name }.virsh("domblklist", &[]).await;
        let source = |line: &str| Some(line.trim().split_once(char::is_whitespace)?.1.trim().to_owned());
        Ok(Runner::within(QUERY_TIME_MAX, ask).await?.lines().filter_map(source).collect())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_migration_uri_cannot_name_a_program() {
        for uri in ["qemu+ssh://root@node2/system", "qemu+tls://[fd00::2]:16514/system"] {
            assert_eq!(super::check_migration_uri(uri), Ok(()));
        }
        for uri in ["qemu+ext:///system", "qemu+ssh://a/system?command=x", "qemu+ssh://-o/system", "--help", ""] {
            assert!(super::check_migration_uri(uri).is_err(), "{uri}");
        }
    }
}
