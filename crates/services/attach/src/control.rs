//! The messages by which commands ask the service of their host. Format: `docs/formats/devices.md`.

use crate::{Failure, Host, Identity, POLL_PERIOD, pause};
use anyhow::{Context as _, Result};
use cairn_records::attachments::Attachment;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// A socket without a listener may be that of a service that is restarting. It gets this many periods: 3 s.
const RESTART_POLLS_MAX: u32 = 60;
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    Identify,
    /// Begins to serve the attachment with this id, whose state the command has written.
    Serve(String),
}

pub(crate) type Reply = Result<Identity, Failure>;

pub(crate) fn socket(host: &Host) -> PathBuf {
    host.service_slot().dir().join("socket")
}

/// Returns none if no service runs.
pub(crate) fn ask(host: &Host, request: &Request) -> Result<Option<Identity>> {
    let path = socket(host);
    let asking = || format!("ask `cairn attach serve` on {}", path.display());
    for _ in 0..RESTART_POLLS_MAX {
        let reply = UnixStream::connect(&path).and_then(|stream| {
            stream.set_read_timeout(Some(ANSWER_WAIT_MAX))?;
            cairn_device::socket::exchange::<Reply>(stream, request)
        });
        match reply.as_ref().map_err(std::io::Error::kind) {
            Err(ErrorKind::NotFound) => break,
            Err(ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
                pause(POLL_PERIOD)
            }
            _ => return Ok(Some(reply.with_context(asking)??)),
        }
    }
    Ok(None)
}

pub(crate) fn not_running(host: &Host) -> String {
    format!("the attachment service does not run on this host; start cairn-attach@{}", host.cluster)
}

/// The attachments of this host, including those that have failed. It fails unless the service answers.
pub fn status(mut host: Host) -> Result<Vec<Attachment>> {
    host.identity = ask(&host, &Request::Identify)?.with_context(|| not_running(&host))?;
    Ok(host.states()?.iter().map(|state| host.describe(state)).collect())
}
