//! Limited hosts hold a volume and forward to its holder. Design: `docs/design/projects.md`.

use super::migration::Hypervisor;
use super::{Role, Shared, Sites, VOLUME, Verdict, connect};
use crate::checkers::shadow::{Broken, Invariant};
use crate::world::SECOND;
use cairn_admin::projects::{self, ProjectUpdate};
use cairn_client::ClientConfig;
use cairn_env::Buf;
use cairn_env::block::{BlockError, BlockOp, BlockReply, BlockResult};
use cairn_target::Links;
use cairn_target::message::ForwardRequest;
use cairn_types::{Duration, HostId, Timestamp};
use cairn_wire::NetEvent;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::ask;
use cairn_wire::mds::projects::{KeyState, LimitedHost, ProjectRequest, Right};
use cairn_wire::pass::HostKey;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::sync::mpsc;

const PROJECT: &str = "own";
const OTHER_PROJECT: &str = "other";
const HOLDER: HostKey = HostKey([1; 32]);
const GUEST: HostKey = HostKey([2; 32]);
const READER: HostKey = HostKey([3; 32]);
const STRANGER: HostKey = HostKey([4; 32]);
const REVOCATION_TIME_MAX: u64 = 5 * SECOND;
/// The slot of a hypervisor's listener, which follows those of its streams and its client.
const LISTENER_SLOT: usize = 2;
const BLOCK: u32 = 4096;
const READ: BlockOp = BlockOp::Read { offset: 0, len: BLOCK };

fn write(byte: u8) -> BlockOp {
    BlockOp::Write { offset: 0, data: Buf::copy_from(&[byte; BLOCK as usize]), fua: true }
}

fn require(holds: bool, invariant: Invariant, detail: &str) -> Verdict {
    if holds { Ok(()) } else { Err(Box::new(Broken { invariant, detail: detail.to_owned() })) }
}

/// Asks a holder for its volume with all the right numbers. Returns true if the holder has closed the link on it.
async fn intrude(shared: &Shared, config: &ClientConfig, holder: SocketAddr, attach: &ForwardRequest) -> bool {
    let local = connect(config).await;
    let links = Links::listen_in_range(&local.client, 1, holder.ip()).await.expect("no port is bound");
    let (sender, mut events) = mpsc::unbounded_channel();
    links.on_event(move |event| drop(sender.send(event)));
    let link = links.connect(holder);
    if !matches!(events.recv().await, Some(NetEvent::Up { .. })) {
        return false;
    }
    links.send(link, 0, attach, Buf::default());
    if matches!(events.recv().await, Some(NetEvent::Frame { .. })) {
        shared.ledger.fail_as(Invariant::I22, "a holder has admitted a host of another project".to_owned());
    }
    true
}

impl Sites {
    pub(super) fn run_limited(&mut self, seed: u64, has_faults: bool) -> Verdict {
        self.set_up(Duration::ZERO)?;
        let first = (seed & 2 != 0).then_some(HOLDER);
        let mut script = Script(self);
        script.create_projects()?;
        if seed.is_multiple_of(2) {
            return script.try_rights(first);
        }
        self.migrate_between([first, Some(GUEST)], has_faults)
    }
}

struct Script<'a>(&'a mut Sites);

impl Script<'_> {
    fn create_projects(&mut self) -> Verdict {
        self.0.check("the projects", async |sites| {
            for name in [PROJECT, OTHER_PROJECT] {
                projects::create(&sites[0].local, name, ProjectUpdate::default()).await?;
            }
            projects::assign(&sites[0].local, Some(PROJECT), &[VOLUME.to_owned()], &[], false).await.map(drop)
        })?;
        let host = |key, project: &str, right| LimitedHost {
            key,
            state: KeyState::Joined,
            name: String::new(),
            host: HostId::default(),
            joined: Timestamp::default(),
            grants: [(project.to_owned(), right)].into(),
        };
        let hosts = vec![
            host(HOLDER, PROJECT, Right::Use),
            host(GUEST, PROJECT, Right::Use),
            host(READER, PROJECT, Right::Read),
            host(STRANGER, OTHER_PROJECT, Right::Manage),
        ];
        self.call(ProjectRequest::Add { hosts })
    }

    fn call(&mut self, request: ProjectRequest) -> Verdict {
        self.0.check("a change of rights", async |sites| {
            sites[0].cluster.call(MdsRequest::Project(request)).await?;
            Ok(())
        })
    }

    fn try_rights(&mut self, holder_key: Option<HostKey>) -> Verdict {
        let holder = self.start("holder", holder_key);
        let holder_addr = self.0.processes.last().expect("it was just added").machine.addrs[LISTENER_SLOT];
        self.exchange(&holder, &holder, 1)?;
        let writer = self.start("writer", Some(GUEST));
        let reader = self.start("reader", Some(READER));
        let admin = self.start("admin", None);
        self.exchange(&writer, &admin, 2)?;
        self.exchange(&admin, &reader, 3)?;
        self.send_stranger(holder_addr)?;
        let len = u64::from(BLOCK);
        for change in
            [write(4), BlockOp::Discard { offset: 0, len }, BlockOp::WriteZeroes { offset: 0, len, fua: true }]
        {
            let is_refused = matches!(self.run(&reader, change)?, Err(BlockError::ReadOnly));
            require(is_refused, Invariant::I22, "a reader has written through a holder")?;
        }
        self.expect_block(&holder, 3)?;
        self.lower_right(GUEST, Some(Right::Read), &writer, &write(5))?;
        self.exchange(&holder, &writer, 6)?;
        self.lower_right(GUEST, None, &writer, &READ)?;
        self.exchange(&admin, &reader, 7)?;
        if let Some(key) = holder_key {
            self.lower_right(key, None, &holder, &write(8))?;
            self.exchange(&admin, &reader, 9)?;
        }
        Ok(())
    }

    fn start(&mut self, name: &str, key: Option<HostKey>) -> Rc<Hypervisor> {
        let host = Rc::<Hypervisor>::default();
        host.wants_volume.set(true);
        self.0.add_hypervisor(name, Rc::clone(&host), key);
        host
    }

    fn run(&mut self, host: &Rc<Hypervisor>, op: BlockOp) -> Verdict<BlockResult> {
        let host = Rc::clone(host);
        self.0.check("a command", async move |_| Ok(host.run(op).await))
    }

    fn exchange(&mut self, from: &Rc<Hypervisor>, to: &Rc<Hypervisor>, byte: u8) -> Verdict {
        let written = self.run(from, write(byte))?;
        require(written.is_ok(), Invariant::I17, &format!("write {byte}: {written:?}"))?;
        self.expect_block(to, byte)
    }

    fn expect_block(&mut self, host: &Rc<Hypervisor>, byte: u8) -> Verdict {
        let read = self.run(host, READ)?;
        let is_right = matches!(&read, Ok(BlockReply::Data(pieces)) if pieces[0][0] == byte);
        require(is_right, Invariant::Multipath, &format!("write {byte} is not read back: {:?}", read.err()))
    }

    /// From then on `op` must fail, and soon.
    fn lower_right(&mut self, key: HostKey, right: Option<Right>, host: &Rc<Hypervisor>, op: &BlockOp) -> Verdict {
        let calm = self.0.rng.range(1, SECOND);
        self.0.run_for(calm);
        let deadline = self.0.world.now() + REVOCATION_TIME_MAX;
        self.call(ProjectRequest::Grant { key, project: PROJECT.to_owned(), right })?;
        while self.run(host, op.clone())?.is_ok() && self.0.world.now() <= deadline {
            self.0.run_for(SECOND / 10);
        }
        let detail = format!("the I/O of host {key:.2} does not fail in time with the right {right:?}");
        require(self.0.world.now() <= deadline, Invariant::I22, &detail)?;
        self.0.run_for(2 * SECOND);
        require(self.run(host, op.clone())?.is_err(), Invariant::I22, "a host has got a lost right back")
    }

    fn send_stranger(&mut self, holder: SocketAddr) -> Verdict {
        let attach = self.0.check("the holder's record", async |sites| {
            let cluster = &sites[0].cluster;
            let volume = cluster.volume(VOLUME).await?.volume;
            let record = cluster.ask(ask::services::Get { key: format!("holders/{}", volume.0) }).await?;
            let term = record.expect("the volume has a holder").revision;
            Ok(ForwardRequest::Attach { volume, term, gateway: 1, generation: 1 })
        })?;
        let was_refused = Rc::new(Cell::new(false));
        let outcome = Rc::clone(&was_refused);
        let shared = Rc::clone(&self.0.shared);
        let machine = self.0.add(("stranger", Some(0), Role::Spared), move |_, config| {
            let outcome = Rc::clone(&outcome);
            let shared = Rc::clone(&shared);
            let attach = attach.clone();
            async move {
                outcome.set(intrude(&shared, &config, holder, &attach).await);
                std::future::pending::<()>().await;
            }
        });
        for node in &machine.nodes {
            self.0.world.nodes[node.0].limited_key = Some(STRANGER);
        }
        self.0.run_until(30 * SECOND, |_| was_refused.get());
        self.0.verdict()?;
        require(was_refused.get(), Invariant::I17, "the stranger has not reached the holder")
    }
}
