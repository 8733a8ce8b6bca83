//! The polling mode for dedicated cores: after a turn the thread looks for more work instead of sleeping.

use crate::clock;
use crate::reactor::Reactor;
use cairn_types::Duration;
use cairn_wire::Process;
use std::rc::Rc;
use tokio::sync::Notify;

/// Microseconds to poll after the last turn. Unset or 0 switches polling off.
const VARIABLE: &str = "CAIRN_POLL_US";

/// Starts polling if the environment asks for it.
pub(crate) fn start<P: Process + 'static>(reactor: &Reactor<P>) {
    let Some(text) = std::env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return };
    match text.to_str().and_then(|text| text.parse::<u32>().ok()) {
        Some(0) => {}
        Some(microseconds) => {
            let turned = Rc::new(Notify::new());
            reactor.0.spawn(poll(reactor.clone(), Rc::clone(&turned), Duration::from_micros(microseconds.into())));
            reactor.after_turn(move |_| turned.notify_one());
        }
        None => reactor.0.state().log(&format!("{VARIABLE} is ignored: it is not a number of microseconds")),
    }
}

async fn poll<P: Process + 'static>(reactor: Reactor<P>, turned: Rc<Notify>, period: Duration) {
    loop {
        // A turn during the last period has left a permit, so polling goes on without a pause.
        turned.notified().await;
        let until = clock::monotonic() + period;
        while clock::monotonic() < until {
            // While a task yields, the runtime asks epoll for events without blocking.
            tokio::task::yield_now().await;
            reactor.0.poll_disks();
        }
    }
}
