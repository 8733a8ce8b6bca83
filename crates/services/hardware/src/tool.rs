//! Runs the system's tools with a time limit.

use std::ffi::OsStr;
use std::io::Write;
use std::process::{Command, Output, Stdio};

/// Exit codes of timeout(1).
const TIMED_OUT: i32 = 124;
const NOT_FOUND: i32 = 127;

/// Why a tool did not do its work.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// It is not installed.
    #[error("{program} is not installed; install the package {package}")]
    Missing {
        program: &'static str,
        /// The Debian package that provides the program.
        package: &'static str,
    },
    /// It failed, or did not end in time.
    #[error("{program} failed: {reason}")]
    Failed { program: &'static str, reason: String },
}

#[derive(Clone, Copy)]
pub(crate) struct Tool {
    pub program: &'static str,
    pub package: &'static str,
    pub seconds_max: u32,
}

impl Tool {
    pub fn failed(self, reason: impl ToString) -> ToolError {
        ToolError::Failed { program: self.program, reason: reason.to_string() }
    }

    /// Runs it with a few bytes of input, whatever its exit code.
    pub fn output(self, args: &[&dyn AsRef<OsStr>], input: &str) -> Result<Output, ToolError> {
        let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        path.push(":/usr/sbin:/sbin");
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", &self.seconds_max.to_string(), self.program]);
        command.args(args).env("PATH", path).env("LC_ALL", "C");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| self.failed(format!("start timeout(1): {error}")))?;
        // A program that ends without reading says why itself.
        let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
        let output = child.wait_with_output().map_err(|error| self.failed(error))?;
        match output.status.code() {
            Some(NOT_FOUND) if output.stdout.is_empty() => {
                Err(ToolError::Missing { program: self.program, package: self.package })
            }
            Some(TIMED_OUT) if output.stdout.is_empty() => {
                Err(self.failed(format!("it did not end within {} s", self.seconds_max)))
            }
            _ => Ok(output),
        }
    }

    /// Its standard output, if it succeeds.
    pub fn run(self, args: &[&dyn AsRef<OsStr>], input: &str) -> Result<String, ToolError> {
        let output = self.output(args, input)?;
        if !output.status.success() {
            return Err(self.failed(format!("{} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status)));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
