//! The server of the device service: it joins open volumes to devices of the kernel.

use super::attachment::{Attachment, Command};
use super::journal::{self, Saved};
use super::keys::Keys;
use super::mounter::{self, FileVolume, Mounter};
use super::worker::Front;
use super::{Action, Device, Reply, Request, device_id, guard};
use crate::busy::Busy;
use crate::{Error, Result, names, presence, publication};
use cairn_attach::shutdown;
use cairn_client::ClientConfig;
use cairn_device::Driver;
use cairn_service::{Backoff, Duty, Handle, Local, Store, duty};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::task::JoinSet;

/// A removed device goes away with its last opener, which may be udev.
const RELEASE_POLL_PERIOD: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: u32 = 200;
/// How often the service looks for new keys and for its record in the cluster.
const ANNOUNCE_PERIOD: Duration = Duration::from_secs(5);
/// How long a service that stops waits for the requests in progress, which may need their device.
const DRAIN_WAIT_MAX: Duration = Duration::from_secs(10);

/// How the service is configured.
#[derive(Clone, Debug)]
pub struct Options {
    /// The client of each volume is made from this.
    pub config: ClientConfig,
    pub driver_name: String,
    /// The name of this node in Kubernetes.
    pub node: String,
    /// A directory for sockets, mounts and the state of devices. It must outlive the service.
    pub state_dir: PathBuf,
    /// The start of the values of the tag `vm`.
    pub tag_prefix: String,
    /// The address at which other nodes reach this one, for volumes that several of them write.
    pub link_ip: IpAddr,
    /// A directory with the secret of each encryption key, under the name of the key.
    pub keys_dir: Option<PathBuf>,
}

struct Service {
    options: Options,
    mounter: Mounter,
    store: Store,
    busy: Busy,
    attachments: Mutex<BTreeMap<String, Arc<Attachment>>>,
}

/// Takes over the devices of the previous service, and serves until `stop` completes. Then it flushes and closes all
/// volumes, and their devices stall until the next service starts. Mounts go on.
///
/// # Errors
/// When the cluster does not answer at the start.
pub async fn serve(local: &Local, options: Options, mounter: Mounter, stop: impl Future<Output = ()>) -> Result<()> {
    let store = Handle::attach(&local.client, &local.cluster).store();
    let socket = super::socket_in(&options.state_dir);
    let node = options.node.clone();
    let mut keys = Keys::new(options.keys_dir.clone(), &options.state_dir);
    let mut announce =
        async |is_new: bool| presence::announce(local, &store, &node, keys.refresh(local, &store).await?, is_new).await;
    announce(true).await?;
    let guard = shutdown::can_be_noticed().then(|| guard::start(&mounter, &options));
    if let Some(Err(error)) = &guard {
        tracing::warn!("devices may hang a shutdown of this node once this service has ended: {error}");
    }
    // The socket also keeps a second service from the devices, so it stays until they are closed.
    let listener = crate::listen(&socket)?;
    let store = store.clone();
    let busy = Busy::default();
    let attachments = Mutex::default();
    let service = Arc::new(Service { options, mounter, store, busy, attachments });
    service.resume()?;
    tracing::info!("serving the devices of node {node} on {}", socket.display());
    let announcing = async {
        let duty = Duty::new("csi-node", "could not announce this node and its keys", Backoff::fixed(ANNOUNCE_PERIOD));
        loop {
            tokio::time::sleep(ANNOUNCE_PERIOD).await;
            duty.note("", &duty.step(announce(false)).await);
        }
    };
    let answering = Arc::clone(&service);
    let handler = Arc::new(move |text: &str| answering.answer(text));
    let mut requests = JoinSet::new();
    tokio::select! {
        biased;
        () = stop => {}
        never = cairn_device::socket::serve(&listener, &mut requests, handler) => never,
        () = announcing => {}
        never = duty::publish(service.store.clone(), "csi") => never,
    }
    let _ = tokio::time::timeout(DRAIN_WAIT_MAX, requests.join_all()).await;
    if !service.attachments().is_empty() {
        shutdown::sync_if_begun().await;
    }
    let attachments = std::mem::take(&mut *service.attachments());
    let closing = attachments.into_iter().map(|(volume, attachment)| {
        tracing::info!("the device of volume {volume} waits for the next service");
        tokio::task::spawn_blocking(move || attachment.close())
    });
    futures::future::join_all(closing).await;
    Ok(())
}

impl Service {
    fn attachments(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Attachment>>> {
        self.attachments.lock().expect("no panic holds it")
    }

    fn resume(&self) -> Result<()> {
        for saved in journal::list(&self.options.state_dir) {
            let volume = saved.volume.clone();
            let Some((driver, index)) = Driver::find(&device_id(&self.options.driver_name, &volume)) else {
                journal::remove(&self.options.state_dir, &volume);
                continue;
            };
            let attachment = Attachment::start(&self.options, saved, Front::OldDevice(driver, index))?;
            self.attachments().insert(volume, Arc::new(attachment));
        }
        // A device whose state is lost or unreadable cannot be taken over.
        let prefix = device_id(&self.options.driver_name, "");
        cairn_device::abandon(|id| id.strip_prefix(&prefix).is_some_and(|it| !self.attachments().contains_key(it)));
        Ok(())
    }

    fn answer(&self, text: &str) -> serde_json::Result<Vec<u8>> {
        let reply = match serde_json::from_str::<Request>(text) {
            Ok(request) => self.carry_out(&request.volume, request.action),
            Err(error) => Err(Error::invalid(format!("the device service cannot read the request: {error}"))),
        };
        serde_json::to_vec(&reply)
    }

    fn carry_out(&self, volume: &str, action: Action) -> Reply {
        let _claim = (action != Action::Find).then(|| self.busy.claim("volume", volume)).transpose()?;
        let id = device_id(&self.options.driver_name, volume);
        match action {
            Action::Find => {}
            Action::Mount(flags) => return self.mount(volume, &flags).map(Some),
            Action::Unmount => {
                return mounter::unmount(&mounter::mount_point(&self.options.state_dir, volume)).map(|()| None);
            }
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

    fn mount(&self, volume: &str, flags: &[String]) -> Result<Device> {
        let Options { state_dir, node, .. } = &self.options;
        let directory =
            names::directory(volume).ok_or_else(|| Error::invalid(format!("{volume} is no file volume")))?;
        let access = publication::access(&self.store, volume, node, &[]);
        let read_only = tokio::runtime::Handle::current().block_on(access)?.read_only;
        let path = mounter::mount_point(state_dir, volume);
        self.mounter.mount(&FileVolume { handle: volume, path: directory, node, read_only }, &path, flags)?;
        Ok(Device { path, is_alive: true, read_only, is_formatting: false })
    }

    fn command(&self, volume: &str, command: Command) -> Result<u64> {
        let attachment = self.attachments().get(volume).cloned();
        attachment.ok_or_else(|| Error::refused(format!("volume {volume} is not attached")))?.run(command)
    }

    fn attach(&self, volume: &str) -> Result<()> {
        if Driver::find(&device_id(&self.options.driver_name, volume)).is_some() {
            // Until an old device has its volume again, it is not known whether that is being formatted.
            let _ = self.command(volume, Command::Wait);
            return Ok(());
        }
        // Somebody may have disconnected the device by hand.
        self.close(volume);
        let attachment = Attachment::start(&self.options, Saved::new(volume), Front::NewDevice);
        let attachment = attachment.inspect_err(|_| journal::remove(&self.options.state_dir, volume))?;
        self.attachments().insert(volume.to_owned(), Arc::new(attachment));
        tracing::info!("attached volume {volume}");
        Ok(())
    }

    fn detach(&self, volume: &str) -> Result<()> {
        remove_device(&device_id(&self.options.driver_name, volume)).map_err(|error| match error.kind() {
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
        journal::remove(&self.options.state_dir, volume);
    }
}

/// Flushes and removes a device, if there is one. Fails with `ResourceBusy` while it is mounted or open.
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
        cairn_supervisor::pause(RELEASE_POLL_PERIOD);
    }
    Err(io::ErrorKind::ResourceBusy.into())
}
