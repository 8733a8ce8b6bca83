//! The end of a link that accepts its spare connections.

use super::Keeper;
use crate::networks::spare::{self, Greeting, StreamId};
use crate::networks::status::SpareState;
use cairn_macros::boxed;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::{Rc, Weak};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::Notify;

thread_local! {
    /// The listeners of a reactor run on the thread of its links.
    static ACCEPTORS: RefCell<BTreeMap<StreamId, Weak<Acceptor>>> = const { RefCell::new(BTreeMap::new()) };
}

struct Acceptor {
    keeper: Rc<Keeper>,
    offered: RefCell<Option<TcpStream>>,
    has_offer: Notify,
}

/// Gives a connection that begins with a greeting to its link. The caller sets the deadline.
#[boxed]
pub(crate) async fn accept_spare(socket: TcpStream) -> io::Result<()> {
    let mut socket = socket;
    let greeting = Greeting::read(&mut socket).await?;
    // Short links often end while their spare connection is on its way.
    let Some(acceptor) = ACCEPTORS.with_borrow(|all| all.get(&greeting.id())?.upgrade()) else { return Ok(()) };
    let keeper = &acceptor.keeper;
    let answer = keeper.key.answer(&greeting, keeper.last_number.get())?;
    keeper.last_number.set(greeting.number());
    spare::prepare(&socket)?;
    socket.write_all(&answer).await?;
    acceptor.offered.replace(Some(socket));
    acceptor.has_offer.notify_one();
    Ok(())
}

/// Ends only with an error, which ends the link.
pub(super) async fn run(keeper: &Rc<Keeper>) -> io::Result<()> {
    let acceptor =
        Rc::new(Acceptor { keeper: Rc::clone(keeper), offered: RefCell::new(None), has_offer: Notify::new() });
    ACCEPTORS.with_borrow_mut(|all| all.insert(keeper.key.id(), Rc::downgrade(&acceptor)));
    loop {
        let Some(mut spare) = acceptor.offered.take() else {
            keeper.set_spare(SpareState::Absent);
            acceptor.has_offer.notified().await;
            continue;
        };
        keeper.set_spare(SpareState::Ready);
        tokio::select! {
            biased;
            peer_received = move_when_needed(keeper, &mut spare) => keeper.finish_move(spare, peer_received)?,
            () = acceptor.wait_for_offer() => keeper.abandon(spare),
        }
    }
}

async fn move_when_needed(keeper: &Keeper, spare: &mut TcpStream) -> io::Result<u64> {
    tokio::select! {
        biased;
        request = spare::wait_for_request(spare) => request?,
        () = keeper.stalled.notified() => {}
    }
    spare::negotiate_move(spare, &keeper.stream).await
}

impl Acceptor {
    async fn wait_for_offer(&self) {
        while self.offered.borrow().is_none() {
            self.has_offer.notified().await;
        }
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        // The table may be gone at the end of the thread.
        let _ = ACCEPTORS.try_with(|all| all.borrow_mut().remove(&self.keeper.key.id()));
    }
}
