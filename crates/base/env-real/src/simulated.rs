//! Lets the simulator stand in for the machine. Design: `docs/design/simulator.md`, "Whole processes".
//!
//! While a [`Host`] is [entered](enter), the clocks, random bytes, [`runtime`](crate::runtime) and every
//! [`Reactor`](crate::Reactor) that starts on this thread use it. So a client, a gateway or a bridge runs unchanged.

use cairn_types::{Duration, NodeId};
use cairn_wire::{Now, Process};
use futures::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::io::DuplexStream;
use tokio::sync::oneshot;

/// The machine of one simulated process.
pub trait Host {
    fn now(&self) -> Now;
    /// Fills `bytes` from the seed.
    fn fill(&self, bytes: &mut [u8]);
    /// A channel that ends after `duration`.
    fn timer(&self, duration: Duration) -> oneshot::Receiver<()>;
    /// Adds a task. It is not polled before this returns.
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    /// Drives a reactor's process, which introduces itself as `node`.
    fn drive(&self, node: NodeId, process: Box<dyn Driven>);
    /// Where the process of the next [`Host::drive`] accepts links.
    fn next_address(&self) -> SocketAddr;
    /// Opens what stands for a TCP connection.
    fn connect(&self, address: &str) -> oneshot::Receiver<io::Result<DuplexStream>>;
}

/// The process of a reactor, with its hooks.
pub trait Driven: Process {
    /// True once for each time that a turn has become due.
    fn take_turn(&self) -> bool;
}

thread_local! {
    /// Spares real processes the destructor's check on the data path.
    static IS_ENTERED: Cell<bool> = const { Cell::new(false) };
    static HOST: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
}

/// The simulated machine on which the calling code runs; none in a real process.
#[inline]
pub fn host() -> Option<Rc<dyn Host>> {
    if IS_ENTERED.get() { HOST.with_borrow(Clone::clone) } else { None }
}

/// Runs `work` on a simulated machine.
pub fn enter<R>(host: Rc<dyn Host>, work: impl FnOnce() -> R) -> R {
    struct Leave(Option<Rc<dyn Host>>);
    impl Drop for Leave {
        fn drop(&mut self) {
            IS_ENTERED.set(self.0.is_some());
            HOST.set(self.0.take());
        }
    }
    let _leave = Leave(HOST.replace(Some(host)));
    IS_ENTERED.set(true);
    work()
}
