//! The vhost-user server and the two iSCSI gateways of the suite.

use super::initiator::Initiator;
use super::wait_until;
use crate::targets::{free_address, output};
use anyhow::{Context as _, Result};
use cairn_command::process::signal;
use cairn_supervisor::{Lifetime, Log, Process, open_log};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

pub const VHOST_VOLUME: &str = "pauses-vhost";
const ISCSI_VOLUME: &str = "pauses-iscsi";
pub const VOLUMES: [&str; 2] = [VHOST_VOLUME, ISCSI_VOLUME];
pub const TARGET: &str = "iqn.2014-08.org.example:pauses";

/// Where guests find the volumes.
#[derive(Clone)]
pub struct Places {
    pub socket: PathBuf,
    pub portals: [SocketAddr; 2],
}

pub struct FrontEnds {
    pub places: Places,
    executable: PathBuf,
    logs: PathBuf,
    vhost: Option<Process>,
    gateways: [Option<Process>; 2],
    /// The gateway that holds the volume: the one that has run for longer.
    holder: usize,
    frozen: Option<Process>,
}

pub fn cairn(executable: &Path, words: &[&str]) -> Result<String> {
    output(Command::new(executable).args(words)).with_context(|| format!("cairn {}", words.join(" ")))
}

impl FrontEnds {
    pub fn start(executable: &Path, dir: &Path) -> Result<Self> {
        cairn(executable, &["iscsi", "create", "-n", "pauses", "--iqn", TARGET, "--no-chap"])?;
        cairn(executable, &["iscsi", "lun-add", "-t", TARGET, "--volume", ISCSI_VOLUME, "--lun", "1"])?;
        cairn(executable, &["iscsi", "start", "-t", TARGET])?;
        let mut all = Self {
            places: Places { socket: dir.join("pauses.sock"), portals: [free_address()?, free_address()?] },
            executable: executable.to_owned(),
            logs: dir.join("log"),
            vhost: None,
            gateways: [None, None],
            holder: 0,
            frozen: None,
        };
        all.start_vhost()?;
        all.start_missing()?;
        Ok(all)
    }

    fn spawn(&self, label: &str, words: &[&str]) -> Result<Process> {
        let log = open_log(&self.logs.join(format!("{label}.log")))?;
        let mut command = Command::new(&self.executable);
        command.args(words).stdin(Stdio::null()).stdout(log.try_clone()?);
        Process::start(&mut command, Lifetime::KilledWithThread, Log::File(log)).context(format!("start {label}"))
    }

    pub fn start_vhost(&mut self) -> Result<()> {
        let socket = self.places.socket.to_string_lossy();
        self.vhost = Some(self.spawn("vhost", &["vhost", "serve", "--unix", &socket, VHOST_VOLUME])?);
        Ok(())
    }

    pub fn kill_vhost(&mut self) -> Result<()> {
        self.vhost.take().map(drop).context("the vhost-user server does not run")
    }

    /// Starts the gateways that do not run, and waits until each serves.
    pub fn start_missing(&mut self) -> Result<()> {
        self.frozen = None;
        for (index, portal) in self.places.portals.into_iter().enumerate() {
            if self.gateways[index].is_none() {
                let words = ["iscsi", "serve", "--listen", &portal.to_string()];
                self.gateways[index] = Some(self.spawn(&format!("iscsi{index}"), &words)?);
                let serves = || Initiator::log_in(portal, "probe")?.transfer(0, false, &|| false);
                wait_until("a gateway serves", Duration::from_millis(20), || Ok(serves().is_ok()))?;
            }
        }
        Ok(())
    }

    fn signal_holder(&mut self, number: libc::c_int) -> Result<Process> {
        let gateway = self.gateways[self.holder].take().context("the gateway does not run")?;
        signal(gateway.id(), number);
        self.holder = 1 - self.holder;
        Ok(gateway)
    }

    pub fn end_holder(&mut self, number: libc::c_int) -> Result<()> {
        self.signal_holder(number)?.wait();
        Ok(())
    }

    /// Returns the index of its portal.
    pub fn freeze_holder(&mut self) -> Result<usize> {
        self.frozen = Some(self.signal_holder(libc::SIGSTOP)?);
        Ok(1 - self.holder)
    }
}
