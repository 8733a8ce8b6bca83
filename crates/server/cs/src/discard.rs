//! Discards on a raw device: all of a new one, and the zones that a running server names.

use crate::CsServer;
use cairn_env_real::log::write_line;
use cairn_env_real::{DiscardHandle, Disk, Reactor};
use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::Arc;

/// Bytes in one discard call, which a signal cannot interrupt.
const CALL_BYTES_MAX: u64 = 2 << 30;

/// None for a file, and with `CAIRN_DISCARD=off`, which is for drives that handle discards badly.
pub(crate) fn handle(disk: &Disk) -> io::Result<Option<DiscardHandle>> {
    if std::env::var_os("CAIRN_DISCARD").is_some_and(|value| value == "off") {
        return Ok(None);
    }
    DiscardHandle::of(disk)
}

/// Discards a device that is about to be formatted. The store works without that, so a failure is only logged.
pub(crate) fn whole_device(disk: &Disk) {
    let discard = || {
        let Some(handle) = handle(disk)? else { return Ok(()) };
        let mut starts = (0..disk.size()).step_by(CALL_BYTES_MAX as usize);
        starts.try_for_each(|start| handle.discard(start..disk.size().min(start + CALL_BYTES_MAX)))
    };
    if let Err(error) = discard()
        && error.kind() != ErrorKind::Unsupported
    {
        write_line(&format!("warning: the device could not be discarded: {error}"));
    }
}

/// Carries out the server's discards on another thread, for as long as the reactor runs.
pub(crate) fn serve(reactor: &Reactor<CsServer>, handle: DiscardHandle) {
    let handle = Arc::new(handle);
    let is_running = Rc::new(Cell::new(false));
    reactor.after_turn(move |reactor| {
        let Some(range) = reactor.peek(CsServer::due_discard) else { return };
        if is_running.replace(true) {
            return;
        }
        let handle = Arc::clone(&handle);
        let is_running = Rc::clone(&is_running);
        let reactor = reactor.clone();
        cairn_env_real::spawn_local(async move {
            // No deadline: the zone must stay unused for as long as the device may act on it.
            let joined = tokio::task::spawn_blocking(move || handle.discard(range)).await;
            let result = joined.unwrap_or_else(|error| Err(io::Error::other(error)));
            if let Err(error) = &result {
                write_line(&format!("free space is not discarded until the next start: {error}"));
            }
            reactor.with(|server, now, _| server.end_discard(now.mono, result.is_ok()));
            is_running.set(false);
        });
    });
}
