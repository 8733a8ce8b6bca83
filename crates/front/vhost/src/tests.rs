use crate::dirty_log::DirtyLog;
use crate::dirty_log::tests::{attach, take_pages};
use crate::disk::Disk;
use crate::inflight::InflightRegion;
use crate::memory::Memory;
use crate::queue::{Queue, Shared};
use crate::request::{Command, Outcome, Response};
use crate::ring::{Chain, Layout, Ring, UsedLog};
use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockOp, BlockReply};
use cairn_stdx::Rng;
use std::cell::RefCell;
use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use vm_memory::{Bytes, GuestAddress, GuestMemoryMmap};

const LAYOUT: Layout = Layout { size: 16, descriptors: 0x1000, available: 0x2000, used: 0x3000 };
const MEMORY_SIZE: usize = 0x10000;
const STATUS: u64 = 0x5000;
const NEXT: u16 = 1;
const WRITE: u16 = 2;
const INDIRECT: u16 = 4;

struct Guest(Memory);

impl Guest {
    fn new() -> Self {
        Self(Rc::new(GuestMemoryMmap::from_ranges(&[(GuestAddress(0), MEMORY_SIZE)]).unwrap()))
    }

    fn put(&self, address: u64, bytes: &[u8]) {
        self.0.write_slice(bytes, GuestAddress(address)).unwrap();
    }

    fn get(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.read_slice(&mut bytes, GuestAddress(address)).unwrap();
        bytes
    }

    fn word(&self, address: u64) -> u16 {
        u16::from_le_bytes(self.get(address, 2).try_into().unwrap())
    }

    fn describe(&self, table: u64, index: u16, address: u64, len: u32, flags: u16) {
        let fields = [&address.to_le_bytes()[..], &len.to_le_bytes(), &flags.to_le_bytes(), &(index + 1).to_le_bytes()];
        self.put(table + 16 * u64::from(index), &fields.concat());
    }

    fn offer(&self, head: u16) {
        let index = self.word(LAYOUT.available + 2);
        self.put(LAYOUT.available + 4 + 2 * u64::from(index % LAYOUT.size), &head.to_le_bytes());
        self.put(LAYOUT.available + 2, &index.wrapping_add(1).to_le_bytes());
    }

    /// Offers a read of sector `head`, through an indirect table.
    fn offer_read(&self, head: u16) {
        let number = u64::from(head);
        let header = 0x4000 + 16 * number;
        let table = 0x6000 + 64 * number;
        self.put(header, &[0, number].map(u64::to_le_bytes).concat());
        self.describe(table, 0, header, 16, NEXT);
        self.describe(table, 1, 0x8000 + 512 * number, 512, NEXT | WRITE);
        self.describe(table, 2, STATUS + number, 1, WRITE);
        self.describe(LAYOUT.descriptors, head, table, 48, INDIRECT);
        self.offer(head);
    }

    fn used(&self) -> Vec<u16> {
        (0..self.word(LAYOUT.used + 2)).map(|index| self.word(LAYOUT.used + 4 + 8 * u64::from(index))).collect()
    }

    fn ring(&self, region: Option<&InflightRegion>) -> Ring {
        let inflight = region.map(|region| region.queue(0, LAYOUT.size).unwrap());
        Ring::new(&self.0, LAYOUT, 0, true, inflight).unwrap()
    }
}

fn inflight_region() -> (InflightRegion, File) {
    let (file, _) = InflightRegion::allocate(1, LAYOUT.size).unwrap();
    (InflightRegion::map(file.try_clone().unwrap(), 0, 1, LAYOUT.size).unwrap(), file)
}

fn take_all(ring: &mut Ring) -> Vec<u16> {
    std::iter::from_fn(|| ring.take().unwrap()).collect()
}

/// Keeps operations until the test answers them.
#[derive(Default)]
struct Held(RefCell<Vec<(BlockOp, BlockDone)>>);

impl Held {
    async fn wait_for(&self, count: usize) {
        while self.0.borrow().len() < count {
            tokio::task::yield_now().await;
        }
    }

    fn answer(&self, index: usize) {
        let (_, done) = self.0.borrow_mut().remove(index);
        done(Ok(BlockReply::Data([Buf::copy_from(&[7; 512])].into())));
    }
}

impl BlockDevice for Held {
    fn size(&self) -> u64 {
        1 << 20
    }

    fn read_only(&self) -> bool {
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        self.0.borrow_mut().push((op, done));
    }
}

#[test]
fn a_new_server_repeats_exactly_the_requests_that_were_not_completed() {
    let guest = Guest::new();
    let (region, _) = inflight_region();
    [9, 2, 5, 7].into_iter().for_each(|head| guest.offer(head));
    let mut first = guest.ring(Some(&region));
    assert_eq!(take_all(&mut first), [9, 2, 5, 7]);
    first.complete(5, 1).unwrap();
    guest.offer(5);
    let mut second = guest.ring(Some(&region));
    assert_eq!(take_all(&mut second), [9, 2, 7, 5]);

    // The server dies after the guest can see the completion of 2, and before that is recorded.
    region.queue(0, LAYOUT.size).unwrap().completing(2).unwrap();
    guest.put(LAYOUT.used + 2, &2u16.to_le_bytes());
    assert_eq!(take_all(&mut guest.ring(Some(&region))), [9, 7, 5]);
}

#[test]
fn the_inflight_region_is_read_in_its_documented_form() {
    use std::os::unix::fs::FileExt;
    let guest = Guest::new();
    let (region, file) = inflight_region();
    file.write_all_at(&[0u16, 0, 0, 0, 1, 16, 0, 0].map(u16::to_ne_bytes).concat(), 0).unwrap();
    for (head, sequence) in [(3u64, 41u64), (1, 42)] {
        file.write_all_at(&[[1, 0, 0, 0, 0, 0, 0, 0], sequence.to_ne_bytes()].concat(), 16 + 16 * head).unwrap();
    }
    [3, 1].into_iter().for_each(|head| guest.offer(head));
    assert_eq!(take_all(&mut guest.ring(Some(&region))), [3, 1]);
}

#[test]
fn the_event_index_decides_on_interrupts_and_kicks_across_the_wrap() {
    let guest = Guest::new();
    let mut ring = guest.ring(None);
    for round in 0..40_000u16 {
        let first = round.wrapping_mul(2);
        guest.put(LAYOUT.available + 4 + 2 * 16, &first.wrapping_add(1).to_le_bytes());
        [0, 1].into_iter().for_each(|head| guest.offer(head));
        assert_eq!(take_all(&mut ring), [0, 1]);
        assert_eq!(guest.word(LAYOUT.used + 4 + 8 * 16), first.wrapping_add(2));
        for (head, is_wanted) in [(0, false), (1, true)] {
            ring.complete(head, 1).unwrap();
            assert_eq!(ring.needs_interrupt().unwrap(), is_wanted);
        }
        assert!(!ring.needs_interrupt().unwrap());
    }
}

#[test]
fn buffers_may_be_divided_anywhere() {
    let guest = Guest::new();
    let payload: Vec<u8> = (0..512u32).map(|byte| byte as u8).collect();
    guest.put(0x4000, &[&[1u64, 3].map(u64::to_le_bytes).concat()[..], &payload].concat());
    let parts = [(0x4000, 5, NEXT), (0x4005, 111, NEXT), (0x4074, 412, NEXT), (0x8000, 3, NEXT | WRITE)];
    for ((address, len, flags), index) in parts.into_iter().zip(0..) {
        guest.describe(LAYOUT.descriptors, index, address, len, flags);
    }
    guest.describe(LAYOUT.descriptors, 4, 0x9000, 3, WRITE);
    guest.put(0x9000, &[9; 3]);
    let mut chain = Chain::default();
    guest.ring(None).walk(0, &guest.0, &mut chain).unwrap();
    let response = Response::new(Rc::clone(&guest.0), &mut chain).unwrap();
    let command = response.command(&chain.readable, true).unwrap();
    assert!(
        matches!(&command, Command::Device(BlockOp::Write { offset: 1536, data, fua: true }) if **data == *payload),
        "{command:?}"
    );
    let outcome = Outcome::Done(vec![Buf::copy_from(b"ab"), Buf::copy_from(b"cde")].into());
    assert_eq!(response.write(&outcome, &DirtyLog::default()).unwrap(), 6);
    assert_eq!([guest.get(0x8000, 3), guest.get(0x9000, 3)], [b"abc", b"de\0"]);
}

#[test]
fn each_change_of_the_used_ring_is_marked_at_its_log_address() {
    let guest = Guest::new();
    let log = Rc::new(DirtyLog::default());
    log.set_enabled(true);
    let file = attach(&log, 8);
    let mut ring = guest.ring(None);
    // The index is in one page, and the entries and the event index are in the next.
    ring.set_used_log(Some(UsedLog { log, address: 40 * 4096 - 4 }));
    guest.offer(0);
    assert_eq!((ring.take().unwrap(), take_pages(&file)), (Some(0), vec![]));
    assert_eq!((ring.take().unwrap(), take_pages(&file)), (None, vec![40]));
    ring.complete(0, 1).unwrap();
    assert_eq!(take_pages(&file), [39, 40]);
}

#[test]
fn a_read_that_runs_out_of_guest_memory_fails_and_marks_what_it_has_changed() {
    let guest = Guest::new();
    let log = DirtyLog::default();
    let mut chain = Chain::default();
    log.set_enabled(true);
    let file = attach(&log, 8);
    guest.describe(LAYOUT.descriptors, 0, MEMORY_SIZE as u64 - 100, 512, NEXT | WRITE);
    guest.describe(LAYOUT.descriptors, 1, STATUS, 1, WRITE);
    guest.ring(None).walk(0, &guest.0, &mut chain).unwrap();
    let response = Response::new(Rc::clone(&guest.0), &mut chain).unwrap();
    assert_eq!(response.write(&Outcome::Done(vec![Buf::zeroed(512)].into()), &log).unwrap(), 1);
    assert_eq!((guest.get(STATUS, 1), take_pages(&file)), (vec![1], vec![5, 15]));
}

#[test]
fn damaged_requests_end_in_an_error_and_never_in_a_panic() {
    let guest = Guest::new();
    let mut rng = Rng::new(1);
    let mut chain = Chain::default();
    let mut served = 0;
    let mut refused = 0;
    for _ in 0..20_000 {
        guest.put(LAYOUT.available, &[0; 4]);
        guest.put(LAYOUT.used, &[0; 4]);
        guest.offer_read(0);
        for _ in 0..rng.range(1, 4) {
            let (start, len) = *rng.choose(&[(0x1000, 16), (0x2000, 6), (0x4000, 16), (0x6000, 48)]).unwrap();
            let byte = *rng.choose(&[0, 1, 2, 4, 11, 13, 0x80, 0xff]).unwrap();
            guest.put(start + rng.below(len), &[byte; 8][..rng.range(1, 8) as usize]);
        }
        let mut ring = guest.ring(None);
        let outcome = ring.take().and_then(|head| {
            ring.walk(head.unwrap_or(0), &guest.0, &mut chain)?;
            let response = Response::new(Rc::clone(&guest.0), &mut chain)?;
            response.command(&chain.readable, false)?;
            response.write(&Outcome::Done(vec![Buf::zeroed(512)].into()), &DirtyLog::default())
        });
        *(if outcome.is_ok() { &mut served } else { &mut refused }) += 1;
    }
    assert!(served > 1000 && refused > 1000, "{served} served, {refused} refused");
}

#[test]
fn completions_share_an_interrupt_and_an_abandoned_queue_leaves_guest_memory_alone() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let guest = Guest::new();
        let device = Rc::new(Held::default());
        let disk = Disk { name: "test".into(), serial: "test".into(), sector_size: 512, device: device.clone() };
        let shared = Shared::new(disk, Rc::clone(&guest.0));
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.set_nonblocking(true).unwrap();
        let mut interrupts = || theirs.read(&mut [0; 256]).unwrap_or(0) / 8;
        let events = Rc::new(File::from(OwnedFd::from(ours)));
        let start = |base| {
            let ring = Ring::new(&guest.0, LAYOUT, base, false, None).unwrap();
            Queue::start(Rc::clone(&shared), ring, &events, Some(Rc::clone(&events))).unwrap()
        };

        (0..3).for_each(|head| guest.offer_read(head));
        let queue = start(0);
        device.wait_for(3).await;
        assert_eq!(interrupts(), 1, "one at the start");
        queue.stop();
        guest.offer_read(3);
        [2, 0, 0].into_iter().for_each(|index| device.answer(index));
        assert_eq!((queue.ended().await, guest.used(), interrupts()), (3, vec![2, 0, 1], 1));
        assert_eq!(guest.get(0x8000, 3 * 512), [7; 3 * 512]);

        let queue = start(3);
        device.wait_for(1).await;
        queue.abandon();
        let before = guest.get(0, MEMORY_SIZE);
        device.answer(0);
        queue.ended().await;
        assert!(guest.get(0, MEMORY_SIZE) == before);
    });
}

#[test]
fn a_polled_queue_needs_no_kicks_and_asks_for_them_when_it_is_idle_or_polling_ends() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let guest = Guest::new();
        let device = Rc::new(Held::default());
        let disk = Disk { name: "test".into(), serial: "test".into(), sector_size: 512, device: device.clone() };
        let shared = Shared::new(disk, Rc::clone(&guest.0));
        shared.is_polling.set(|| true);
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let kick_at = || guest.word(LAYOUT.used + 4 + 8 * 16);
        let pass = async |turns: u32| {
            for _ in 0..turns {
                tokio::task::yield_now().await;
            }
        };

        guest.offer_read(0);
        let _queue = Queue::start(Rc::clone(&shared), guest.ring(None), &OwnedFd::from(ours).into(), None).unwrap();
        device.wait_for(1).await;
        guest.offer_read(1);
        device.wait_for(2).await;
        assert_eq!(kick_at(), 0);
        pass(1000).await;
        assert_eq!(kick_at(), 2);

        guest.offer_read(2);
        std::io::Write::write_all(&mut theirs, &[1]).unwrap();
        device.wait_for(3).await;
        assert_eq!(kick_at(), 2);
        shared.is_polling.set(|| false);
        pass(3).await;
        assert_eq!(kick_at(), 3);
    });
}
