//! The metadata server that `node init` runs on a host without units, while it creates the chunk servers.

use crate::units::error_in;
use anyhow::{Context as _, Result};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::thread::JoinHandle;

pub(super) struct Temporary {
    child: Child,
    last_error: JoinHandle<Option<String>>,
}

impl Temporary {
    /// It also ends when this command ends or is killed.
    pub fn start(dir: &Path) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["mds", "run", "-r"]).arg(dir).stdin(Stdio::null()).stderr(Stdio::piped());
        crate::supervisor::end_with_this_thread(&mut command);
        let mut child = command.spawn().context("start the metadata server")?;
        let stderr = child.stderr.take().expect("it is piped");
        let last_error = std::thread::Builder::new().spawn(move || last_error_in(stderr))?;
        Ok(Self { child, last_error })
    }

    /// Kills it. Returns its error, if it had ended with one.
    pub fn stop(mut self) -> Option<String> {
        self.child.kill().and_then(|()| self.child.wait()).ok()?;
        self.last_error.join().ok()?
    }
}

fn last_error_in(stderr: ChildStderr) -> Option<String> {
    let lines = BufReader::new(stderr).lines().map_while(Result::ok);
    lines.filter_map(|line| error_in(&line).map(str::to_owned)).last()
}
