//! The server over a device in memory, against an initiator of our own. Stock initiators are in the system tests.

mod initiator;

use cairn_env::Buf;
use cairn_env::block::{BlockDevice, BlockDone, BlockOp, BlockReply};
use cairn_iscsi::server::{Limits, LunSpec, Rules, SectorFormat, Server, TargetSpec};
use cairn_iscsi_proto::pdu::{FINAL, Header, IMMEDIATE, field, opcode};
use cairn_target::reservations::{Command, Reservations};
use cairn_target::{Abort, LocalUnit, Nexus, Notice, Unit, UnitDone, UnitError, Watcher};
use futures::future::LocalBoxFuture;
use initiator::{GOOD, Initiator, Reply, TEST_UNIT_READY, one_block};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const TARGET: &str = "iqn.target";
const READ: u8 = 0x28;
const WRITE: u8 = 0x2a;
const TASK_ABORTED: Reply = Reply::Status(0x40);

/// A disk whose writes can be held back.
#[derive(Default)]
struct Memory {
    bytes: RefCell<Vec<u8>>,
    is_holding: Cell<bool>,
    held: RefCell<Vec<(BlockOp, BlockDone)>>,
}

impl Memory {
    fn release(&self) {
        self.is_holding.set(false);
        self.held.take().into_iter().for_each(|(op, done)| self.submit(op, done));
    }
}

impl BlockDevice for Memory {
    fn size(&self) -> u64 {
        self.bytes.borrow().len() as u64
    }

    fn read_only(&self) -> bool {
        false
    }

    fn submit(&self, op: BlockOp, done: BlockDone) {
        let reply = match op {
            BlockOp::Write { .. } if self.is_holding.get() => return self.held.borrow_mut().push((op, done)),
            BlockOp::Write { offset, data, .. } => {
                self.bytes.borrow_mut()[offset as usize..][..data.len()].copy_from_slice(&data);
                BlockReply::Done
            }
            BlockOp::Read { offset, len } => {
                BlockReply::Data([Buf::copy_from(&self.bytes.borrow()[offset as usize..][..len as usize])].into())
            }
            other => panic!("no test sends {other:?}"),
        };
        done(Ok(reply));
    }
}

/// A unit of another gateway, whose notices arrive only ahead of its next answer.
struct Distant {
    unit: Rc<LocalUnit>,
    in_transit: Cell<Option<Notice>>,
}

impl Unit for Distant {
    fn size(&self) -> u64 {
        self.unit.size()
    }

    fn read_only(&self) -> bool {
        false
    }

    fn identity(&self) -> [u8; 16] {
        self.unit.identity()
    }

    fn optimized_port(&self) -> Option<u16> {
        None
    }

    fn submit(&self, nexus: &Rc<Nexus>, op: BlockOp, abort: &Abort, done: UnitDone) {
        self.unit.submit(nexus, op, abort, done);
    }

    fn reserve(&self, nexus: &Rc<Nexus>, command: Command) -> LocalBoxFuture<'static, Result<(), UnitError>> {
        self.unit.reserve(nexus, command)
    }

    fn reservations(&self) -> LocalBoxFuture<'static, Result<Reservations, UnitError>> {
        self.in_transit.take().iter().for_each(|notice| self.unit.notify(notice));
        self.unit.reservations()
    }

    fn watch(&self, watcher: Watcher) {
        self.unit.watch(watcher);
    }
}

struct Fixture {
    server: Server,
    address: SocketAddr,
    disk: Rc<Memory>,
    unit: Rc<LocalUnit>,
}

impl Fixture {
    /// Offers the disk under each of `luns`.
    fn configure(&self, rules: Rules, luns: &[u8]) {
        let spec = LunSpec { unit: self.unit.clone(), format: SectorFormat::Native512 };
        let luns = luns.iter().map(|lun| (*lun, Some(spec.clone()))).collect();
        self.server.configure([(TARGET.to_owned(), TargetSpec { rules, luns })].into());
    }

    async fn initiator(&self, name: &str) -> Initiator {
        Initiator::ready(self.address, name, TARGET).await
    }

    /// Starts a write that stays in the disk until it is released, and returns its tag.
    async fn stall(&self, initiator: &mut Initiator) -> u32 {
        self.disk.is_holding.set(true);
        let tag = initiator.submit(1, &one_block(WRITE, 0), &[1; 512]).await;
        assert_quiet(initiator).await;
        assert_eq!(self.disk.held.borrow().len(), 1);
        tag
    }
}

fn with_server(limits: Limits, test: impl AsyncFnOnce(Fixture)) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let disk = Rc::new(Memory { bytes: RefCell::new(vec![0; 1 << 20]), ..Memory::default() });
        let server = Server::new(1, Vec::new, limits);
        let unit = Rc::new(LocalUnit::new(disk.clone(), [1; 16], 1));
        let fixture = Fixture { server: server.clone(), address: listener.local_addr().unwrap(), disk, unit };
        fixture.configure(Rules::default(), &[1]);
        tokio::task::spawn_local(async move { server.serve(listener).await });
        tokio::time::timeout(Duration::from_secs(120), test(fixture)).await.expect("the test hangs");
    });
}

/// Checks that the target has nothing to say: it answers pings, and nothing else.
async fn assert_quiet(initiator: &mut Initiator) {
    for _ in 0..3 {
        initiator.send(Header::new(IMMEDIATE | opcode::NOP_OUT, FINAL, 7777), b"ping").await;
        let (header, data) = initiator.receive().await.expect("the session is open");
        assert_eq!((header.opcode(), &data[..]), (opcode::NOP_IN, &b"ping"[..]));
    }
}

async fn manage(initiator: &mut Initiator, function: u8, task: u32) {
    let header = Header::new(IMMEDIATE | opcode::MANAGEMENT, FINAL | function, 8888);
    initiator.send(header.with_bytes(9, &[1]).with(field::REFERENCED_TAG, task), &[]).await;
}

async fn management_response(initiator: &mut Initiator) -> u8 {
    let (header, _) = initiator.receive().await.unwrap();
    assert_eq!(header.opcode(), opcode::MANAGEMENT_RESPONSE);
    header.0[2]
}

#[test]
fn an_abort_is_answered_only_when_the_write_has_ended() {
    with_server(Limits::default(), async |it| {
        let mut initiator = it.initiator("iqn.a").await;
        let tag = it.stall(&mut initiator).await;
        manage(&mut initiator, 1, tag).await;
        assert_quiet(&mut initiator).await;
        it.disk.release();
        assert_eq!(management_response(&mut initiator).await, 0);
        manage(&mut initiator, 1, tag).await;
        assert_eq!(management_response(&mut initiator).await, 1);
    });
}

#[test]
fn test_unit_ready_reports_an_attention_that_was_on_its_way_from_another_gateway() {
    with_server(Limits::default(), async |it| {
        let unit = Rc::new(Distant { unit: it.unit.clone(), in_transit: Cell::new(None) });
        let luns = [(1, Some(LunSpec { unit: unit.clone(), format: SectorFormat::Native512 }))].into();
        it.server.configure([(TARGET.to_owned(), TargetSpec { rules: Rules::default(), luns })].into());
        let mut initiator = it.initiator("iqn.a").await;
        unit.in_transit.set(Some(Notice::Resized));
        assert_eq!(initiator.command(1, TEST_UNIT_READY, &[]).await, Reply::Sense(0x6_2a09));
        assert_eq!(initiator.command(1, TEST_UNIT_READY, &[]).await, GOOD);
    });
}

#[test]
fn a_reset_waits_for_the_writes_of_other_initiators_and_tells_them() {
    with_server(Limits::default(), async |it| {
        let mut writer = it.initiator("iqn.a").await;
        let mut other = it.initiator("iqn.b").await;
        it.stall(&mut writer).await;
        manage(&mut other, 5, u32::MAX).await;
        assert_quiet(&mut other).await;
        it.disk.release();
        assert_eq!(management_response(&mut other).await, 0);
        assert_eq!(writer.reply().await, TASK_ABORTED);
        assert_eq!(writer.command(1, TEST_UNIT_READY, &[]).await, Reply::Sense(0x6_2900));
    });
}

#[test]
fn a_new_session_begins_only_when_the_writes_of_the_old_one_have_ended() {
    with_server(Limits::default(), async |it| {
        let mut old = it.initiator("iqn.a").await;
        let mut other = it.initiator("iqn.b").await;
        it.stall(&mut old).await;
        let mut new = Initiator::connect(it.address, "iqn.a", TARGET).await;
        assert!(old.receive().await.is_none());
        assert_quiet(&mut other).await;
        assert!(new.stream.try_read(&mut [0]).is_err(), "the login was answered early");
        it.disk.release();
        assert_eq!(new.receive().await.unwrap().0.array(36), [0, 0]);
        assert_eq!(it.server.sessions().len(), 2);
    });
}

#[test]
fn a_write_that_is_read_after_its_initiator_hung_up_is_dropped() {
    with_server(Limits::default(), async |it| {
        let mut initiator = it.initiator("iqn.a").await;
        // The command and the end of the stream arrive in one segment.
        socket2::SockRef::from(&initiator.stream).set_tcp_cork(true).unwrap();
        initiator.submit(1, &one_block(WRITE, 0), &[1; 512]).await;
        initiator.stream.shutdown().await.unwrap();
        assert!(initiator.receive().await.is_none());
        assert_eq!(it.disk.bytes.borrow()[0], 0);
    });
}

#[test]
fn a_logout_waits_for_writes_and_frees_the_memory() {
    with_server(Limits::default(), async |it| {
        let mut leaving = it.initiator("iqn.a").await;
        let mut other = it.initiator("iqn.b").await;
        it.stall(&mut leaving).await;
        leaving.send(Header::new(IMMEDIATE | opcode::LOGOUT, FINAL, 5), &[]).await;
        assert_quiet(&mut other).await;
        assert!(leaving.stream.try_read(&mut [0]).is_err() && it.server.memory_used() > 0);
        it.disk.release();
        assert_eq!(leaving.receive().await.unwrap().0.opcode(), opcode::LOGOUT_RESPONSE);
        assert!(leaving.receive().await.is_none());
        assert_eq!(it.server.memory_used(), 0);
    });
}

#[test]
fn sessions_follow_the_configuration() {
    with_server(Limits::default(), async |it| {
        let mut first = it.initiator("iqn.a").await;
        let mut second = it.initiator("iqn.b").await;
        it.disk.bytes.borrow_mut().resize(2 << 20, 0);
        it.unit.notify(&Notice::Resized);
        assert_eq!(first.command(1, &[0x25], &[]).await, Reply::Sense(0x6_2a09));
        assert_eq!(first.command(1, &[0x25], &[]).await, Reply::Good(vec![0, 0, 15, 255, 0, 0, 2, 0]));

        let allow = Rules { allow: Some(vec!["iqn.a".parse().unwrap()]), ..Rules::default() };
        it.configure(allow.clone(), &[1, 2]);
        assert!(second.receive().await.is_none());
        assert_eq!(Initiator::log_in(it.address, "iqn.b", TARGET).await.err(), Some(0x0202));
        assert_eq!(first.command(1, TEST_UNIT_READY, &[]).await, Reply::Sense(0x6_3f0e));

        it.stall(&mut first).await;
        it.configure(allow, &[2]);
        it.disk.release();
        assert_eq!(first.reply().await, TASK_ABORTED);
        assert_eq!(first.command(1, &one_block(READ, 0), &[]).await, Reply::Sense(0x5_2500));
        let luns = first.command(0, &[0xa0, 0, 0, 0, 0, 0, 0, 0, 1, 0], &[]).await;
        assert_eq!(luns, Reply::Good(vec![0, 0, 0, 8, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0]));

        it.configure(Rules { accounts: Some(Vec::new()), ..Rules::default() }, &[1]);
        assert!(first.receive().await.is_none());
        assert_eq!(Initiator::log_in(it.address, "iqn.a", TARGET).await.err(), Some(0x0201));
    });
}

#[test]
fn a_preempted_initiator_is_told_and_can_no_longer_write() {
    with_server(Limits::default(), async |it| {
        let mut first = it.initiator("iqn.a").await;
        let mut second = it.initiator("iqn.b").await;
        assert_eq!([first.reserve_out(0, 0, 1).await, first.reserve_out(1, 1, 0).await], [GOOD, GOOD]);
        assert_eq!([second.reserve_out(0, 0, 2).await, second.reserve_out(5, 2, 1).await], [GOOD, GOOD]);
        assert_eq!(first.command(1, &one_block(WRITE, 0), &[1; 512]).await, Reply::Sense(0x6_2a05));
        assert_eq!(first.command(1, &one_block(WRITE, 0), &[1; 512]).await, Reply::Status(0x18));
        assert_eq!(first.command(1, &one_block(READ, 0), &[]).await, Reply::Good(vec![0; 512]));
        let Reply::Good(status) = first.command(1, &[0x5e, 3, 0, 0, 0, 0, 0, 1, 0], &[]).await else { panic!() };
        assert_eq!((status[15], status[20], status[21], status[27]), (2, 1, 1, 1), "key, holder, type and port");
        assert_eq!(&status[32..], b"\x45\0\0\x18iqn.b,i,0x000000000000\0\0");
    });
}

#[test]
fn a_login_that_never_ends_is_closed() {
    with_server(Limits { login_timeout: Duration::from_millis(50), ..Limits::default() }, async |it| {
        let mut stream = TcpStream::connect(it.address).await.unwrap();
        let _ = stream.write_all(&[0x43, 0x87]).await;
        assert_eq!(stream.read(&mut [0]).await.unwrap_or(0), 0);
    });
}

#[test]
fn bad_connections_do_not_disturb_others() {
    let limits =
        Limits { pending_max: 4, sessions_max: 3, login_timeout: Duration::from_secs(600), ..Limits::default() };
    with_server(limits, async |it| {
        let mut good = it.initiator("iqn.good").await;
        let mut idle = Vec::new();
        for _ in 0..10 {
            idle.push(TcpStream::connect(it.address).await.unwrap());
        }
        assert_eq!(idle[0].read(&mut [0]).await.unwrap_or(0), 0);

        let mut garbage = TcpStream::connect(it.address).await.unwrap();
        garbage.write_all(&[0xff; 48]).await.unwrap();
        let mut response = Vec::new();
        garbage.read_to_end(&mut response).await.unwrap();
        assert_eq!(response[36..38], [0x02, 0x0b]);

        let mut oversized = it.initiator("iqn.bad").await;
        let _third = it.initiator("iqn.third").await;
        assert_eq!(Initiator::log_in(it.address, "iqn.fourth", TARGET).await.err(), Some(0x0302));
        oversized.stream.write_all(&Header::new(opcode::COMMAND, FINAL, 9).with(4, 0xff_ffff).0).await.unwrap();
        assert_eq!(oversized.receive().await.unwrap().0.opcode(), opcode::REJECT);
        assert!(oversized.receive().await.is_none());

        assert_eq!(good.command(1, &[0xee], &[]).await, Reply::Sense(0x5_2000));
        assert_eq!(good.command(1, &one_block(WRITE, 3), &[9; 512]).await, GOOD);
        assert_eq!(good.command(1, &one_block(READ, 3), &[]).await, Reply::Good(vec![9; 512]));
        it.server.shutdown().await;
        assert!(good.receive().await.is_none());
    });
}
