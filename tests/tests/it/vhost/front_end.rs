//! A vhost-user front end with one queue that migrates as QEMU does, and the memory of its guest.

use cairn_tests::process::{self, HANGS};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{IoSlice, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

pub const PAGE: u64 = 4096;
pub const READ: u64 = 0;
pub const WRITE: u64 = 1;
/// The pages of the guest. Those after `STATUSES` are for data.
const DESCRIPTORS: u64 = 0;
const AVAILABLE: u64 = 1;
pub const USED: u64 = 2;
const HEADERS: u64 = 3;
pub const STATUSES: u64 = 4;
const PAGE_COUNT: u64 = 64;
/// Descriptors are not reused, and a request takes three.
const QUEUE_SIZE: u16 = 256;

const GET_FEATURES: u32 = 1;
const SET_FEATURES: u32 = 2;
const SET_MEM_TABLE: u32 = 5;
const SET_LOG_BASE: u32 = 6;
const SET_VRING_NUM: u32 = 8;
const SET_VRING_ADDR: u32 = 9;
const SET_VRING_BASE: u32 = 10;
const GET_VRING_BASE: u32 = 11;
const SET_VRING_KICK: u32 = 12;
const GET_PROTOCOL_FEATURES: u32 = 15;
const GET_CONFIG: u32 = 24;
const SET_INFLIGHT_FD: u32 = 32;
/// Version 1 of the protocol, and a request for a reply.
const FLAGS: u32 = 9;
/// virtio 1, and flushes. Without the latter every write would be durable at once.
const FEATURES: u64 = (1 << 32) | (1 << 9);
const LOG_ALL: u64 = 1 << 26;
const LOG_SHMFD: u64 = 1 << 1;

fn file_of(size: u64) -> File {
    let file = tempfile::tempfile().expect("a temporary file");
    file.set_len(size).expect("set its size");
    file
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

pub struct Guest {
    memory: File,
    /// The pages that the guest itself has changed, which a hypervisor tracks without the server.
    pub dirty: BTreeSet<u64>,
}

impl Guest {
    pub fn new() -> Self {
        Self { memory: file_of(PAGE_COUNT * PAGE), dirty: BTreeSet::new() }
    }

    pub fn page(&self, page: u64) -> Vec<u8> {
        let mut bytes = vec![0; PAGE as usize];
        self.memory.read_exact_at(&mut bytes, page * PAGE).expect("read guest memory");
        bytes
    }

    pub fn put(&mut self, page: u64, offset: u64, bytes: &[u8]) {
        self.memory.write_all_at(bytes, page * PAGE + offset).expect("write guest memory");
        self.dirty.insert(page);
    }

    pub fn copy_from(&mut self, source: &Self, pages: impl IntoIterator<Item = u64>) {
        pages.into_iter().for_each(|page| self.put(page, 0, &source.page(page)));
    }

    pub fn differences(&self, other: &Self) -> Vec<u64> {
        (0..PAGE_COUNT).filter(|page| self.page(*page) != other.page(*page)).collect()
    }

    fn index(&self, ring: u64) -> u16 {
        let page = self.page(ring);
        u16::from_le_bytes([page[2], page[3]])
    }

    pub fn used_count(&self) -> u16 {
        self.index(USED)
    }

    /// Offers the transfer of a block of 4 KiB to or from a page.
    pub fn offer(&mut self, kind: u64, block: u64, page: u64) {
        let number = u64::from(self.index(AVAILABLE));
        let head = 3 * number;
        let next = 1;
        let writable = 2;
        assert!(head + 3 <= QUEUE_SIZE.into());
        self.put(HEADERS, 16 * number, &words(&[kind, 8 * block]));
        let buffers = [
            (HEADERS * PAGE + 16 * number, 16, next),
            (page * PAGE, PAGE, if kind == READ { next | writable } else { next }),
            (STATUSES * PAGE + number, 1, writable),
        ];
        for (index, (address, len, flags)) in (head..).zip(buffers) {
            self.put(DESCRIPTORS, 16 * index, &words(&[address, len | (flags << 32) | ((index + 1) << 48)]));
        }
        self.put(AVAILABLE, 4 + 2 * number, &(head as u16).to_le_bytes());
        self.put(AVAILABLE, 2, &(number as u16 + 1).to_le_bytes());
    }

    /// Waits for all requests, and returns whether none has ever failed.
    pub fn finish(&self) -> bool {
        process::poll("all requests complete", HANGS, || (self.used_count() == self.index(AVAILABLE)).then_some(()));
        self.page(STATUSES).iter().all(|status| *status == 0)
    }
}

pub struct FrontEnd {
    socket: UnixStream,
    kick: Option<UnixStream>,
    log: Option<File>,
    inflight: File,
}

impl FrontEnd {
    pub fn connect(path: &Path) -> Self {
        let socket = process::poll("the server accepts", HANGS, || UnixStream::connect(path).ok());
        socket.set_read_timeout(Some(HANGS)).expect("set a timeout");
        Self { socket, kick: None, log: None, inflight: file_of(2 * PAGE) }
    }

    /// Connects to a restarted server, with the same inflight region.
    pub fn reconnect(self, path: &Path) -> Self {
        Self { inflight: self.inflight, ..Self::connect(path) }
    }

    fn send(&self, request: u32, body: &[u8], files: &[RawFd]) {
        let header = [request, FLAGS, body.len() as u32].map(u32::to_le_bytes).concat();
        let parts = [IoSlice::new(&header), IoSlice::new(body)];
        let rights = [ControlMessage::ScmRights(files)];
        let control = &rights[..usize::from(!files.is_empty())];
        sendmsg::<()>(self.socket.as_raw_fd(), &parts, control, MsgFlags::empty(), None).expect("send a message");
    }

    /// Returns the last eight bytes of the reply.
    fn call(&self, request: u32, body: &[u8], files: &[RawFd]) -> u64 {
        self.send(request, body, files);
        let mut header = [[0; 4]; 3];
        (&self.socket).read_exact(header.as_flattened_mut()).expect("a reply");
        let [answered, _, size] = header.map(u32::from_le_bytes);
        assert_eq!(answered, request);
        let mut reply = vec![0; size as usize];
        (&self.socket).read_exact(&mut reply).expect("the body of the reply");
        u64::from_le_bytes(*reply.last_chunk().expect("eight bytes"))
    }

    /// Whether each of the two features that QEMU needs for a migration is offered.
    pub fn offers_log(&self) -> [bool; 2] {
        [(GET_FEATURES, LOG_ALL), (GET_PROTOCOL_FEATURES, LOG_SHMFD)]
            .map(|(get, bit)| self.call(get, &[], &[]) & bit != 0)
    }

    pub fn capacity(&self) -> u64 {
        512 * self.call(GET_CONFIG, &[0u32, 8, 0, 0, 0].map(u32::to_le_bytes).concat(), &[])
    }

    fn describe_queue(&self) {
        let is_logged = u64::from(self.log.is_some());
        self.call(SET_FEATURES, &words(&[FEATURES | (is_logged * LOG_ALL)]), &[]);
        let addresses = [is_logged << 32, DESCRIPTORS * PAGE, USED * PAGE, AVAILABLE * PAGE, USED * PAGE];
        self.call(SET_VRING_ADDR, &words(&addresses), &[]);
    }

    /// Starts the queue of a guest that has no request in flight.
    pub fn start(&mut self, guest: &Guest) {
        let theirs = self.prepare(guest);
        self.call(SET_VRING_KICK, &words(&[0]), &[theirs.as_raw_fd()]);
    }

    /// Whether the server hangs up instead of starting the queue.
    pub fn is_refused(&mut self, guest: &Guest) -> bool {
        let theirs = self.prepare(guest);
        self.send(SET_VRING_KICK, &words(&[0]), &[theirs.as_raw_fd()]);
        self.socket.read(&mut [0]).expect("a reply or the end") == 0
    }

    /// Returns the server's end of the kick.
    fn prepare(&mut self, guest: &Guest) -> UnixStream {
        let region = words(&[2 * PAGE, 0, 1 | (u64::from(QUEUE_SIZE) << 16)]);
        self.call(SET_INFLIGHT_FD, &region, &[self.inflight.as_raw_fd()]);
        self.call(SET_MEM_TABLE, &words(&[1, 0, PAGE_COUNT * PAGE, 0, 0]), &[guest.memory.as_raw_fd()]);
        self.call(SET_VRING_NUM, &words(&[u64::from(QUEUE_SIZE) << 32]), &[]);
        self.call(SET_VRING_BASE, &words(&[u64::from(guest.used_count()) << 32]), &[]);
        self.describe_queue();
        let (ours, theirs) = UnixStream::pair().expect("a socket pair");
        self.kick = Some(ours);
        theirs
    }

    pub fn kick(&self) {
        self.kick.as_ref().expect("the queue runs").write_all(&[1]).expect("kick");
    }

    /// Stops the queue, and returns the number of requests that the server has taken.
    pub fn stop(&self) -> u16 {
        (self.call(GET_VRING_BASE, &words(&[0]), &[]) >> 32) as u16
    }

    /// Goes away while it waits for the queue to stop.
    pub fn die_stopping(self) {
        self.send(GET_VRING_BASE, &words(&[0]), &[]);
    }

    /// Switches the log on, and returns the first copy of the guest's memory.
    pub fn begin_migration(&mut self, guest: &mut Guest) -> Guest {
        let log = file_of(PAGE_COUNT / 8);
        self.call(SET_LOG_BASE, &words(&[PAGE_COUNT / 8, 0]), &[log.as_raw_fd()]);
        self.log = Some(log);
        self.describe_queue();
        guest.dirty.clear();
        let mut copy = Guest::new();
        copy.copy_from(guest, 0..PAGE_COUNT);
        copy
    }

    pub fn cancel_migration(&mut self) {
        self.log = None;
        self.describe_queue();
    }

    pub fn marked_pages(&self) -> Vec<u64> {
        let mut bits = [0; 8];
        self.log.as_ref().expect("a migration runs").read_exact_at(&mut bits, 0).expect("read the log");
        (0..PAGE_COUNT).filter(|page| u64::from_le_bytes(bits) & (1 << page) != 0).collect()
    }
}
