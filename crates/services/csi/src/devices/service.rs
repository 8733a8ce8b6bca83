//! The server of the device service: it joins open volumes to devices of the kernel.

use super::attachment::{Attachment, Command};
use super::{Action, DEVICE_PREFIX, Device, Reply, Request, device_id};
use crate::busy::Busy;
use crate::{Error, Result};
use cairn_client::ClientConfig;
use cairn_device::Driver;
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::net::UnixListener;

/// Longest request, in bytes.
const REQUEST_SIZE_MAX: u64 = 16 << 10;
/// A removed device goes away with its last opener, which may be udev.
const RELEASE_POLL_PERIOD: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: u32 = 200;

/// How the service is configured.
#[derive(Clone, Debug)]
pub struct Options {
    /// The client of each volume is made from this.
    pub config: ClientConfig,
    /// The name of this node in Kubernetes.
    pub node: String,
    /// A directory for sockets.
    pub state_dir: PathBuf,
    /// The start of the values of the tag `vm`.
    pub tag_prefix: String,
}

struct Service {
    options: Options,
    busy: Busy,
    attachments: Mutex<BTreeMap<String, Arc<Attachment>>>,
}

/// Serves until `stop` completes. Then it flushes and closes all volumes, and their devices fail.
pub async fn serve(options: Options, listener: UnixListener, stop: impl Future<Output = ()>) {
    cairn_device::abandon(|id| id.starts_with(DEVICE_PREFIX));
    let service = Arc::new(Service { options, busy: Busy::default(), attachments: Mutex::default() });
    let mut stop = std::pin::pin!(stop);
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut stop => break,
            accepted = listener.accept() => accepted,
        };
        match accepted.and_then(|(stream, _)| stream.into_std()) {
            Ok(stream) => {
                let service = Arc::clone(&service);
                tokio::task::spawn_blocking(move || service.answer(stream));
            }
            Err(error) => {
                // Ending would fail all devices.
                tracing::warn!("could not accept a connection: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }
    drop(listener);
    let attachments = std::mem::take(&mut *service.attachments());
    let closing = attachments.into_iter().map(|(volume, attachment)| {
        tracing::warn!("volume {volume} is still attached; its device fails from now on");
        tokio::task::spawn_blocking(move || attachment.close())
    });
    futures::future::join_all(closing).await;
}

impl Service {
    fn attachments(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Attachment>>> {
        self.attachments.lock().expect("no panic holds it")
    }

    fn answer(&self, mut stream: UnixStream) -> io::Result<()> {
        stream.set_nonblocking(false)?;
        let text = io::read_to_string((&stream).take(REQUEST_SIZE_MAX))?;
        let reply = match serde_json::from_str::<Request>(&text) {
            Ok(request) => self.carry_out(&request.volume, request.action),
            Err(error) => Err(Error::invalid(format!("the device service cannot read the request: {error}"))),
        };
        stream.write_all(&serde_json::to_vec(&reply)?)
    }

    fn carry_out(&self, volume: &str, action: Action) -> Reply {
        let _claim = (action != Action::Find).then(|| self.busy.claim("volume", volume)).transpose()?;
        let id = device_id(volume);
        match action {
            Action::Find => {}
            Action::Attach => self.attach(volume)?,
            Action::Detach => self.detach(volume)?,
            Action::Resize => {
                let size = self.command(volume, Command::Refresh)?;
                let found = Driver::find(&id).ok_or_else(|| io::Error::other("there is no device"));
                let resized = found.and_then(|(driver, index)| driver.resize(index, &id, size));
                resized.map_err(Error::io(format!("resize the device of volume {volume}")))?;
            }
            Action::SetFormatting(is_formatting) => {
                self.command(volume, Command::SetFormatting(is_formatting))?;
            }
            Action::SetPod(pod) => {
                self.command(volume, Command::SetPod(pod))?;
            }
        }
        let attachment = self.attachments().get(volume).cloned();
        Ok(Driver::find(&id).map(|(driver, index)| Device {
            path: driver.node(index),
            is_alive: attachment.as_ref().is_some_and(|it| it.is_alive()),
            read_only: attachment.as_ref().is_some_and(|it| it.read_only()),
            is_formatting: attachment.is_some_and(|it| it.is_formatting()),
        }))
    }

    fn command(&self, volume: &str, command: Command) -> Result<u64> {
        let attachment = self.attachments().get(volume).cloned();
        attachment.ok_or_else(|| Error::refused(format!("volume {volume} is not attached")))?.run(command)
    }

    fn attach(&self, volume: &str) -> Result<()> {
        if Driver::find(&device_id(volume)).is_some() {
            return Ok(());
        }
        // Somebody may have disconnected the device by hand.
        self.close(volume);
        let attachment = Attachment::start(&self.options, volume, None)?;
        self.attachments().insert(volume.to_owned(), Arc::new(attachment));
        tracing::info!("attached volume {volume}");
        Ok(())
    }

    fn detach(&self, volume: &str) -> Result<()> {
        remove_device(&device_id(volume)).map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => Error::refused(format!("the device of volume {volume} is still in use")),
            _ => Error::io(format!("remove the device of volume {volume}"))(error),
        })?;
        self.close(volume);
        Ok(())
    }

    fn close(&self, volume: &str) {
        let attachment = self.attachments().remove(volume);
        if let Some(attachment) = attachment {
            attachment.close();
            tracing::info!("detached volume {volume}");
        }
    }
}

/// Flushes and removes a device, if there is one. Fails with `ResourceBusy` while it is mounted or open.
#[expect(clippy::disallowed_methods, reason = "the kernel gives no notice when a device is released")]
fn remove_device(id: &str) -> io::Result<()> {
    let Some((driver, index)) = Driver::find(id) else { return Ok(()) };
    let opened = std::fs::File::options().read(true).custom_flags(libc::O_EXCL).open(driver.node(index));
    match opened.and_then(|file| file.sync_all()) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => return Err(error),
        // A device that has failed must still be removable.
        Err(error) => tracing::warn!("the device of {id} could not be flushed: {error}"),
        Ok(()) => {}
    }
    driver.remove(index, id)?;
    for _ in 0..RELEASE_POLLS_MAX {
        if Driver::find(id).is_none() {
            return Ok(());
        }
        std::thread::sleep(RELEASE_POLL_PERIOD);
    }
    Err(io::ErrorKind::ResourceBusy.into())
}
