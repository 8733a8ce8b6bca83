//! Puts the pieces of a large append with `O_DIRECT` back in order.
//!
//! Linux sends all pieces of an asynchronous write at once, and the threads of a mount pass them on in any order. Their
//! offsets give the order, but no piece is marked as the first. A piece is known to be next if it starts at EOF, or
//! where the previous one ended. After a change by another mount the kernel's EOF may be stale, so any other piece goes
//! on when no earlier one has come for a while.

use crate::file::table::File;
use crate::operation::{Guard, in_task};
use cairn_env_real::clock::monotonic;
use cairn_env_real::runtime::{since, sleep};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const POLL_PAUSE: Duration = Duration::from_millis(1);
/// The wait of a piece that starts past EOF, and so almost certainly has a predecessor.
const GAP_WAIT_MAX: Duration = Duration::from_secs(2);
/// The wait while other mounts move EOF, which a program may meet at each append.
const SHARED_WAIT_MAX: Duration = Duration::from_millis(50);

/// The direct appends to one file. All offsets are those of the kernel.
#[derive(Default)]
pub(crate) struct AppendOrder {
    waiting: RefCell<Vec<u64>>,
    is_writing: Cell<bool>,
    previous_end: Cell<Option<u64>>,
}

impl AppendOrder {
    pub fn note_truncation(&self) {
        self.previous_end.set(None);
    }
}

/// Waits until the earlier pieces are written. The later ones wait until the guard is dropped.
pub(crate) async fn take_turn(file: &Rc<File>, offset: u64, len: u64) -> Guard {
    let order = &file.append_order;
    order.waiting.borrow_mut().push(offset);
    let mut first_since = monotonic();
    loop {
        let is_first = !order.is_writing.get() && order.waiting.borrow().iter().all(|other| *other >= offset);
        if !is_first {
            first_since = monotonic();
        } else if since(first_since) >= wait_for_predecessor(file, offset) {
            break;
        }
        in_task(sleep(POLL_PAUSE)).await;
    }
    let index = order.waiting.borrow().iter().position(|other| *other == offset).expect("the piece is waiting");
    order.waiting.borrow_mut().swap_remove(index);
    order.is_writing.set(true);
    order.previous_end.set(Some(offset.saturating_add(len)));
    let file = Rc::clone(file);
    Guard::new(move || file.append_order.is_writing.set(false))
}

fn wait_for_predecessor(file: &File, offset: u64) -> Duration {
    let size = file.is_exclusive().then(|| file.size());
    if offset == 0 || size == Some(offset) || file.append_order.previous_end.get() == Some(offset) {
        Duration::ZERO
    } else if size.is_some_and(|size| size < offset) {
        GAP_WAIT_MAX
    } else {
        SHARED_WAIT_MAX
    }
}

#[cfg(test)]
mod tests {
    use crate::completion;
    use crate::core::Settings;
    use crate::kernel::interrupts::Caller;
    use crate::ops::file::WriteArgs;
    use crate::snapshots::tests::{FILE, SIZE, mount_with, open, run};
    use cairn_env::Buf;

    #[test]
    fn pieces_land_in_the_order_of_their_offsets_even_if_the_kernel_has_a_stale_size() {
        for kernel_size in [SIZE, SIZE - 7] {
            run(async {
                let (world, core) = mount_with(Settings::default());
                let flags = libc::O_WRONLY | libc::O_APPEND | libc::O_DIRECT;
                let handle = open(&core, FILE, libc::O_WRONLY).await;
                let piece = |number: u8| {
                    let offset = kernel_size + u64::from(number - 1);
                    let data = Buf::copy_from(&[number]);
                    let caller = Caller::Thread(0);
                    let write = WriteArgs { offset, data, flags, from_cache: false, caller, kill_privileges: false };
                    completion(|done| core.write(handle, write, done))
                };
                let outcomes = tokio::join!(biased; piece(3), piece(2), piece(1));
                assert_eq!(outcomes, (Ok(1), Ok(1), Ok(1)));
                assert_eq!(world.written.take(), [(SIZE, 1), (SIZE + 1, 2), (SIZE + 2, 3)]);
            });
        }
    }
}
