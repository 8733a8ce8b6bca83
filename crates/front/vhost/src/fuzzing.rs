//! One virtqueue without a runtime, for the fuzz target `vhost_ring`.

use crate::dirty_log::DirtyLog;
use crate::inflight::InflightRegion;
use crate::request::{Command, Outcome, Response};
use crate::ring::{Chain, Layout, Ring, UsedLog};
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use std::fs::File;
use std::rc::Rc;
use vm_memory::GuestMemoryMmap;

/// Takes and completes at most 64 requests. `inflight` is that region of one queue, and `device` returns what is read.
pub fn serve(
    memory: &Rc<GuestMemoryMmap<()>>,
    size: u16,
    [descriptors, available, used]: [u64; 3],
    base: u16,
    has_event_index: bool,
    inflight: Option<File>,
    mut device: impl FnMut(BlockOp) -> Vec<Buf>,
) -> Result<(), Box<dyn std::error::Error>> {
    let inflight = inflight.map(|file| InflightRegion::map(file, 0, 1, size)?.queue(0, size)).transpose()?;
    let layout = Layout { size, descriptors, available, used };
    let mut ring = Ring::new(memory, layout, base, has_event_index, inflight)?;
    let mut chain = Chain::default();
    let log = Rc::new(DirtyLog::default());
    log.set_enabled(true);
    ring.set_used_log(Some(UsedLog { log: Rc::clone(&log), address: used }));
    for _ in 0..64 {
        let Some(head) = ring.take()? else { break };
        ring.walk(head, memory, &mut chain)?;
        let response = Response::new(Rc::clone(memory), &mut chain)?;
        let outcome = match response.command(&chain.readable, false) {
            Ok(Command::Device(op)) => Outcome::Done(device(op).into()),
            Ok(Command::Serial) => response.serial("serial"),
            Ok(Command::Unsupported) => Outcome::Unsupported,
            Err(_) => Outcome::Failed,
        };
        ring.complete(head, response.write(&outcome, &log)?)?;
        ring.needs_interrupt()?;
    }
    Ok(())
}
