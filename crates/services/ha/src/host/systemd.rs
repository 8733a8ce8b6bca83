//! systemd services, through `systemctl`. A unit is installed on each host; the cluster holds only its name.

use super::process::{self, Runner};
use super::{Host, HostError, Settings};
use crate::cores::prober::Sighting;
use crate::cores::supervisor::Action;
use cairn_macros::boxed;
use std::time::Duration;

const KILL_PERIOD: Duration = Duration::from_millis(100);
const QUERY_TIME_MAX: Duration = Duration::from_secs(20);

/// The output of `systemctl show`.
struct Properties(String);

impl Properties {
    fn get(&self, key: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default()
    }

    fn is_inactive(&self) -> bool {
        matches!(self.get("ActiveState"), "inactive" | "failed")
    }

    fn check_active(&self) -> Result<(), HostError> {
        match self.get("ActiveState") {
            "active" | "reloading" | "refreshing" => Ok(()),
            state => Err(HostError::Failed(format!("the unit is {state}; see `journalctl -u '{}'`", self.get("Id")))),
        }
    }

    fn is_enabled(&self) -> bool {
        matches!(self.get("UnitFileState"), "enabled" | "enabled-runtime")
    }

    /// `is_own` says that the supervisor runs it.
    fn sighting(&self, is_own: bool) -> Sighting {
        match (is_own || self.is_inactive(), self.is_enabled()) {
            (false, _) => Sighting::Running,
            (true, true) => Sighting::Enabled,
            (true, false) => Sighting::Absent,
        }
    }

    fn check_startable(&self, name: &str) -> Result<(), HostError> {
        match (self.get("LoadState"), self.get("Id")) {
            ("not-found", _) => Err(HostError::Failed(format!("the unit {name} is not installed on this host"))),
            // One unit could otherwise be two resources.
            ("loaded", id) if id != name => Err(HostError::Failed(format!("{name} is an alias; give the name {id}"))),
            // `systemctl disable` does not undo this.
            ("loaded", _) if self.get("UnitFileState") == "enabled-runtime" => Err(HostError::Failed(format!(
                "{name} is enabled in /run; on each node run `systemctl disable --runtime {name}`, or turn off the \
                 generator's setting that enables it"
            ))),
            ("loaded", _) if self.is_enabled() => Err(HostError::Failed(format!(
                "{name} is enabled, so systemd starts it at boot; run `systemctl disable {name}` on each node"
            ))),
            ("loaded", _) => Ok(()),
            (state, _) => {
                Err(HostError::Failed(format!("the unit {name} cannot be started on this host, because it is {state}")))
            }
        }
    }
}

pub struct Service<'a> {
    pub runner: &'a Runner,
    pub settings: &'a Settings,
    pub name: &'a str,
}

impl Service<'_> {
    pub fn is_allowed(&self) -> bool {
        self.settings.units.iter().any(|unit| unit == self.name)
    }

    async fn systemctl(&self, words: &[&str]) -> Result<String, HostError> {
        let mut systemctl = process::command("systemctl");
        self.runner.output(systemctl.args(words).args(["--", self.name])).await
    }

    async fn show(&self) -> Result<Properties, HostError> {
        let shown = Properties(self.systemctl(&["show", "--property=Id,LoadState,ActiveState,UnitFileState"]).await?);
        // Where systemd does not run, systemctl may succeed and print nothing.
        if shown.get("ActiveState").is_empty() {
            Err(HostError::Failed("systemd does not tell its state".to_owned()))
        } else {
            Ok(shown)
        }
    }

    #[boxed]
    pub async fn look(&self, is_own: bool) -> Result<Sighting, HostError> {
        Ok(self.show().await?.sighting(is_own))
    }

    /// Waits neither for `ExecStop=` nor for `TimeoutStopSec=`. The stop job replaces a start that is still queued, and
    /// keeps `Restart=` from acting.
    async fn kill(&self) -> Result<(), HostError> {
        let queued = self.systemctl(&["stop", "--no-block"]).await;
        loop {
            // It fails when no process is left.
            let _ = self.systemctl(&["kill", "--signal=KILL"]).await;
            let shown = self.show().await?;
            if shown.is_inactive() {
                return if shown.get("LoadState") == "loaded" { queued.map(drop) } else { Ok(()) };
            }
            queued.as_ref().map_err(HostError::clone)?;
            self.runner.sleep(KILL_PERIOD).await?;
        }
    }

    /// The outer error says that systemd cannot be asked, and the inner one that the unit has failed.
    pub async fn monitor(&self) -> Result<Result<(), HostError>, HostError> {
        Ok(self.show().await?.check_active())
    }

    #[boxed]
    pub async fn run(&self, action: &Action) -> Result<(), HostError> {
        match action {
            Action::Check if !self.is_allowed() => {
                Err(HostError::NotAllowed(format!("this host did not join with --unit {}", self.name)))
            }
            Action::Check => self.show().await?.check_startable(self.name),
            Action::Start { .. } => {
                // The cluster counts the failures, so systemd's own limit must not refuse the start.
                let _ = self.systemctl(&["reset-failed"]).await;
                self.systemctl(&["start"]).await?;
                self.show().await?.check_active()
            }
            Action::Monitor => self.monitor().await?,
            Action::Stop => {
                self.systemctl(&["stop"]).await?;
                // With `KillMode=process`, a stop leaves processes behind.
                self.kill().await
            }
            Action::Kill => self.kill().await,
            Action::Migrate { .. } => Err(HostError::NotMigratable),
        }
    }
}

impl Host {
    /// Refuses a unit that this host lacks, or that systemd would start by itself.
    #[boxed]
    pub async fn check_local_unit(settings: &Settings, name: &str) -> Result<(), HostError> {
        let ask = async |runner: Runner| Service { runner: &runner, settings, name }.run(&Action::Check).await;
        Runner::within(QUERY_TIME_MAX, ask).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_that_is_enabled_missing_or_an_alias_is_refused() {
        for (id, load, active, file, sighting, refusal) in [
            ("a.service", "loaded", "inactive", "disabled", Sighting::Absent, ""),
            ("a.service", "loaded", "deactivating", "static", Sighting::Running, ""),
            ("a.service", "loaded", "failed", "enabled", Sighting::Enabled, "systemctl disable a.service"),
            ("a.service", "loaded", "active", "enabled-runtime", Sighting::Running, "disable --runtime a.service"),
            ("a.service", "not-found", "inactive", "", Sighting::Absent, "not installed"),
            ("a.service", "masked", "inactive", "masked", Sighting::Absent, "it is masked"),
            ("b.service", "loaded", "active", "disabled", Sighting::Running, "give the name b.service"),
        ] {
            let shown = Properties(format!("Id={id}\nLoadState={load}\nActiveState={active}\nUnitFileState={file}\n"));
            let said = shown.check_startable("a.service").err().map(|error| error.to_string()).unwrap_or_default();
            assert!(said.contains(refusal) && said.is_empty() == refusal.is_empty(), "{said}");
            assert_eq!(shown.sighting(false), sighting, "{active} {file}");
            assert_eq!(shown.sighting(true) == Sighting::Enabled, file.starts_with("enabled"), "{active} {file}");
        }
    }
}
