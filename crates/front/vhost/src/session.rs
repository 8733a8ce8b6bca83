//! One connection of a front end: its control messages, and the queues that they set up.

use crate::dirty_log::DirtyLog;
use crate::disk::{Disk, QUEUES_MAX};
use crate::error::{Error, Result, require};
use crate::inflight::InflightRegion;
use crate::memory::{DESCRIPTION_SIZE, REGIONS_MAX, Regions};
use crate::message::{self, Message, Reply};
use crate::migratable::MigratableVolume;
use crate::queue::{Queue, Shared};
use crate::ring::{self, Layout, Ring, UsedLog};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::UnixStream;
use vhost::vhost_user::message::{BackendReq, FrontendReq, VhostUserVringAddrFlags};
use vhost::vhost_user::{VhostUserProtocolFeatures as Protocol, VhostUserVirtioFeatures};
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_FLUSH;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;
use vm_memory::GuestMemoryMmap;

/// How often the size of the device is compared with the one that the front end knows, or a front end that waits for a
/// reply is checked for being gone.
const SIZE_PERIOD: Duration = Duration::from_millis(200);
const PROTOCOL_FEATURES: Protocol = Protocol::MQ
    .union(Protocol::REPLY_ACK)
    .union(Protocol::BACKEND_REQ)
    .union(Protocol::CONFIG)
    .union(Protocol::INFLIGHT_SHMFD)
    .union(Protocol::CONFIGURE_MEM_SLOTS);
/// Bytes before the data of `GET_CONFIG`: offset, size and flags.
const CONFIG_HEADER_SIZE: usize = 12;
/// Bytes before the first region in the messages about memory.
const REGIONS_AT: usize = 8;

/// What the front end has said about one virtqueue.
#[derive(Default)]
struct Vring {
    /// In addresses of the front end's process.
    layout: Layout,
    /// The address of the used ring in the dirty log, if its changes are to be marked.
    log_address: Option<u64>,
    base: u16,
    kick: Option<File>,
    call: Option<Rc<File>>,
    /// Rings begin enabled, because QEMU before 7.2 never enables those of a disk.
    is_disabled: bool,
    queue: Option<Rc<Queue>>,
}

impl Vring {
    fn used_log(&self, log: &Rc<DirtyLog>) -> Option<UsedLog> {
        self.log_address.map(|address| UsedLog { log: Rc::clone(log), address })
    }

    async fn stop(&mut self, migratable: Option<&MigratableVolume>) {
        if let Some(queue) = &self.queue {
            queue.stop();
            self.base = queue.ended().await;
            if let Some(volume) = migratable {
                queue.mark_drained(volume.token());
            }
        }
        self.queue = None;
    }
}

pub(crate) struct Session {
    shared: Rc<Shared>,
    /// Without it the dirty log is not offered, so that QEMU refuses a migration that could not end well.
    migratable: Option<Rc<MigratableVolume>>,
    features: u64,
    regions: Regions,
    vrings: BTreeMap<u16, Vring>,
    inflight: Option<InflightRegion>,
    /// The socket for our requests to the front end.
    channel: Option<File>,
    /// The size that the front end has read or was told to read. One that reconnects does not read it by itself.
    announced_size: Option<u64>,
}

fn non_blocking(file: File) -> Result<File> {
    let flags = OFlag::from_bits_retain(fcntl(&file, FcntlArg::F_GETFL)?);
    fcntl(&file, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    Ok(file)
}

fn queue_index(number: u32) -> Result<u16> {
    require(number < u32::from(QUEUES_MAX), "there is no such queue")?;
    Ok(number as u16)
}

/// Ends when the front end has disconnected, and reads nothing.
async fn hung_up(stream: &UnixStream) {
    loop {
        tokio::time::sleep(SIZE_PERIOD).await;
        if !stream.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
            return;
        }
    }
}

impl Session {
    pub fn new(disk: Disk, migratable: Option<Rc<MigratableVolume>>) -> Self {
        Self {
            shared: Shared::new(disk, Rc::new(GuestMemoryMmap::new())),
            migratable,
            features: 0,
            regions: Regions::default(),
            vrings: BTreeMap::new(),
            inflight: None,
            channel: None,
            announced_size: None,
        }
    }

    /// Serves the front end until it disconnects or breaks the protocol.
    pub async fn run(&mut self, stream: &UnixStream) -> Result<()> {
        if let Some(volume) = &self.migratable {
            require(volume.connected().await, "its volume was deleted or replaced; restart this server")?;
        }
        loop {
            let mut receiving = pin!(Message::receive(stream));
            let received = loop {
                match tokio::time::timeout(SIZE_PERIOD, &mut receiving).await {
                    Ok(received) => break received?,
                    Err(_) => self.announce_size(),
                }
            };
            let Some(mut message) = received else { return Ok(()) };
            // A stop can wait for a volume that this server never gets.
            let reply = tokio::select! {
                biased;
                reply = self.handle(&mut message) => reply?,
                () = hung_up(stream) => return Ok(()),
            };
            if let Some(reply) = reply.or_else(|| message.needs_reply.then(|| Reply::number(0))) {
                reply.send(stream, message.request).await?;
            }
        }
    }

    /// Waits until the device has answered all requests, so that none overtakes a request of the next front end.
    pub async fn end(self) {
        self.queues().for_each(|queue| queue.abandon());
        if let Some(volume) = &self.migratable {
            volume.disconnected().await;
        }
        for queue in self.queues() {
            queue.ended().await;
        }
    }

    fn queues(&self) -> impl Iterator<Item = &Rc<Queue>> {
        self.vrings.values().filter_map(|vring| vring.queue.as_ref())
    }

    fn announce_size(&mut self) {
        let size = Some(self.shared.disk.device.size());
        if self.announced_size != size
            && self.queues().next().is_some()
            && let Some(mut channel) = self.channel.as_ref()
            && channel.write_all(&message::header(BackendReq::CONFIG_CHANGE_MSG.into(), 0, 0)).is_ok()
        {
            self.announced_size = size;
        }
    }

    async fn handle(&mut self, message: &mut Message) -> Result<Option<Reply>> {
        let number = |value| Ok(Some(Reply::number(value)));
        let request = FrontendReq::try_from(message.request).map_err(|_| Error::Unsupported(message.request))?;
        let (log_all, log_shmfd) = match self.migratable {
            Some(_) => (VhostUserVirtioFeatures::LOG_ALL.bits(), Protocol::LOG_SHMFD.bits()),
            None => (0, 0),
        };
        match request {
            FrontendReq::GET_FEATURES => {
                let own = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits() | log_all;
                return number(self.shared.disk.features() | own);
            }
            FrontendReq::GET_PROTOCOL_FEATURES => return number(PROTOCOL_FEATURES.bits() | log_shmfd),
            FrontendReq::GET_QUEUE_NUM => return number(QUEUES_MAX.into()),
            FrontendReq::GET_MAX_MEM_SLOTS => return number(REGIONS_MAX as u64),
            FrontendReq::GET_CONFIG => return self.config(message).map(Some),
            FrontendReq::GET_INFLIGHT_FD => {
                let (file, size) = InflightRegion::allocate(message.u16(16)?, message.u16(18)?)?;
                let body = [&size.to_ne_bytes()[..], &[0; 8], &message.body[16..]].concat();
                return Ok(Some(Reply(body, Some(file))));
            }
            FrontendReq::SET_INFLIGHT_FD => {
                let offset = message.u64(8)?;
                let queue_count = message.u16(16)?;
                let queue_size = message.u16(18)?;
                self.inflight = Some(InflightRegion::map(message.file()?, offset, queue_count, queue_size)?);
            }
            FrontendReq::SET_FEATURES => {
                self.features = message.u64(0)?;
                self.shared.is_write_through.set(self.features & (1 << VIRTIO_BLK_F_FLUSH) == 0);
                self.shared.log.set_enabled(self.features & log_all != 0);
            }
            FrontendReq::SET_LOG_BASE if self.migratable.is_some() => {
                let size = message.u64(0)?;
                let offset = message.u64(8)?;
                self.shared.log.replace(message.file()?, offset, size)?;
                return number(0);
            }
            FrontendReq::SET_BACKEND_REQ_FD => self.channel = Some(non_blocking(message.file()?)?),
            // No field of the configuration is writable, and errors of queues go to the log.
            FrontendReq::SET_OWNER
            | FrontendReq::RESET_OWNER
            | FrontendReq::SET_PROTOCOL_FEATURES
            | FrontendReq::SET_CONFIG
            | FrontendReq::SET_VRING_ERR => {}
            FrontendReq::SET_MEM_TABLE | FrontendReq::ADD_MEM_REG | FrontendReq::REM_MEM_REG => {
                self.change_memory(request, message)?;
            }
            FrontendReq::SET_VRING_NUM
            | FrontendReq::SET_VRING_ADDR
            | FrontendReq::SET_VRING_BASE
            | FrontendReq::GET_VRING_BASE
            | FrontendReq::SET_VRING_KICK
            | FrontendReq::SET_VRING_CALL
            | FrontendReq::SET_VRING_ENABLE => return self.change_vring(request, message).await,
            _ => return Err(Error::Unsupported(message.request)),
        }
        Ok(None)
    }

    /// Fields that are newer than our configuration space read as zeros.
    fn config(&mut self, message: &Message) -> Result<Reply> {
        let offset = message.u32(0)? as usize;
        let size = message.u32(4)? as usize;
        require(message.body.len() == CONFIG_HEADER_SIZE + size, "GET_CONFIG has the wrong length")?;
        let mut body = message.body[..CONFIG_HEADER_SIZE].to_vec();
        body.extend(self.shared.disk.config().iter().skip(offset));
        body.resize(message.body.len(), 0);
        self.announced_size = Some(self.shared.disk.device.size());
        Ok(Reply(body, None))
    }

    fn change_memory(&mut self, request: FrontendReq, message: &mut Message) -> Result<()> {
        match request {
            FrontendReq::ADD_MEM_REG => self.regions.add(message, REGIONS_AT)?,
            FrontendReq::REM_MEM_REG => self.regions.remove(message, REGIONS_AT)?,
            _ => {
                self.regions = Regions::default();
                for index in 0..message.u32(0)? as usize {
                    self.regions.add(message, REGIONS_AT + index * DESCRIPTION_SIZE)?;
                }
            }
        }
        self.shared.memory.replace(self.regions.memory()?);
        Ok(())
    }

    async fn change_vring(&mut self, request: FrontendReq, message: &mut Message) -> Result<Option<Reply>> {
        let index = match request {
            FrontendReq::SET_VRING_KICK | FrontendReq::SET_VRING_CALL => u16::from(message.u64(0)? as u8),
            _ => queue_index(message.u32(0)?)?,
        };
        let vring = self.vrings.entry(index).or_default();
        let migratable = self.migratable.clone();
        match request {
            FrontendReq::SET_VRING_NUM => {
                vring.layout.size = message.u32(4)?.try_into().map_err(|_| Error::Protocol("a queue is too large"))?;
            }
            FrontendReq::SET_VRING_ADDR => {
                let descriptors = message.u64(8)?;
                let used = message.u64(16)?;
                let available = message.u64(24)?;
                vring.layout = Layout { descriptors, used, available, ..vring.layout };
                let is_logged = message.u32(4)? & VhostUserVringAddrFlags::VHOST_VRING_F_LOG.bits() != 0;
                vring.log_address = is_logged.then(|| message.u64(32)).transpose()?;
                vring.queue.iter().for_each(|queue| queue.set_used_log(vring.used_log(&self.shared.log)));
            }
            FrontendReq::SET_VRING_BASE => vring.base = message.u32(4)? as u16,
            FrontendReq::SET_VRING_CALL => {
                vring.call = message.files.pop().map(non_blocking).transpose()?.map(Rc::new);
                vring.queue.iter().for_each(|queue| queue.set_call(vring.call.clone()));
            }
            FrontendReq::SET_VRING_KICK => {
                vring.stop(migratable.as_deref()).await;
                vring.kick = Some(message.file()?);
                self.start(index)?;
            }
            FrontendReq::SET_VRING_ENABLE => {
                vring.is_disabled = message.u32(4)? == 0;
                if vring.is_disabled {
                    vring.stop(migratable.as_deref()).await;
                }
                self.start(index)?;
            }
            _ => {
                vring.stop(migratable.as_deref()).await;
                vring.kick = None;
                vring.is_disabled = false;
                let state = [index, vring.base].map(|it| u32::from(it).to_ne_bytes()).concat();
                if let Some(volume) = self.migratable.as_ref().filter(|_| self.queues().next().is_none()) {
                    volume.stopped(self.shared.log.is_enabled()).await;
                }
                return Ok(Some(Reply(state, None)));
            }
        }
        Ok(None)
    }

    /// Starts a queue if it has a kick, is enabled and does not run yet.
    fn start(&mut self, index: u16) -> Result<()> {
        let Some(vring) = self.vrings.get_mut(&index) else { return Ok(()) };
        let (Some(kick), false, None) = (&vring.kick, vring.is_disabled, &vring.queue) else { return Ok(()) };
        let layout = Layout {
            size: vring.layout.size,
            descriptors: self.regions.translate(vring.layout.descriptors)?,
            available: self.regions.translate(vring.layout.available)?,
            used: self.regions.translate(vring.layout.used)?,
        };
        let inflight = self.inflight.as_ref().map(|region| region.queue(index, layout.size)).transpose()?;
        let has_event_index = self.features & (1 << VIRTIO_RING_F_EVENT_IDX) != 0;
        let memory = Rc::clone(&self.shared.memory.borrow());
        if let (Some(_), Some(inflight)) = (&self.migratable, &inflight) {
            ring::check_arrival(&memory, layout, inflight)?;
        }
        // With an inflight region that is in use, the guest has stayed, and this server has restarted.
        let has_moved = inflight.as_ref().map_or(Ok(true), |inflight| inflight.is_new())?;
        let mut ring = Ring::new(&memory, layout, vring.base, has_event_index, inflight)?;
        ring.set_used_log(vring.used_log(&self.shared.log));
        let token = ring.take_mark()?;
        self.migratable.iter().for_each(|volume| volume.started(token, has_moved));
        vring.queue = Some(Queue::start(Rc::clone(&self.shared), ring, kick, vring.call.clone())?);
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.queues().for_each(|queue| queue.abandon());
    }
}
