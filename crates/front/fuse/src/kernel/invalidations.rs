//! Sends cache invalidations to the kernel from a pool of threads.
//!
//! The kernel completes an invalidation only after the file's pending reads are answered, which can take as long as a
//! chunk or a lease is unavailable. So the invalidations of one file are sent in order, and files do not wait for each
//! other.

use cairn_types::InodeId;
use cairn_vfs::core::Notice;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};

/// Most threads. When each of them is held up, further files wait.
const THREADS_MAX: usize = 256;

/// The notices to send, and the threads that send them.
#[derive(Default)]
struct Queues {
    /// An inode has a queue while one of its notices waits or is being sent.
    waiting: BTreeMap<InodeId, VecDeque<Notice>>,
    /// Those whose next notice may be sent.
    ready: VecDeque<InodeId>,
    idle: usize,
    threads: usize,
    is_closed: bool,
}

struct Pool {
    queues: Mutex<Queues>,
    changed: Condvar,
    send: Box<dyn Fn(Notice) + Send + Sync>,
}

/// Gives every notice to `send`, until nobody can send any more.
///
/// # Errors
/// When not even one thread can be started.
pub(crate) fn serve(notices: mpsc::Receiver<Notice>, send: impl Fn(Notice) + Send + Sync + 'static) -> io::Result<()> {
    let pool = Arc::new(Pool { queues: Mutex::default(), changed: Condvar::new(), send: Box::new(send) });
    pool.spawn_worker()?;
    let work = move || {
        notices.into_iter().for_each(|notice| pool.enqueue(notice));
        pool.queues().is_closed = true;
        pool.changed.notify_all();
    };
    std::thread::Builder::new().name("cairn-fuse-note".to_owned()).spawn(work).map(|_| ())
}

impl Pool {
    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn enqueue(self: &Arc<Self>, notice: Notice) {
        let mut queues = self.queues();
        let inode = notice.inode;
        if let Some(queue) = queues.waiting.get_mut(&inode) {
            return queue.push_back(notice);
        }
        queues.waiting.insert(inode, VecDeque::from([notice]));
        queues.ready.push_back(inode);
        let needs_worker = queues.idle < queues.ready.len() && queues.threads < THREADS_MAX;
        drop(queues);
        self.changed.notify_one();
        if needs_worker {
            // Without another thread it waits for one of the others.
            let _ = self.spawn_worker();
        }
    }

    fn spawn_worker(self: &Arc<Self>) -> io::Result<()> {
        let pool = Arc::clone(self);
        std::thread::Builder::new().name("cairn-fuse-tell".to_owned()).spawn(move || pool.work())?;
        self.queues().threads += 1;
        Ok(())
    }

    fn work(&self) {
        let mut queues = self.queues();
        while !(queues.is_closed && queues.ready.is_empty()) {
            let Some(inode) = queues.ready.pop_front() else {
                queues.idle += 1;
                queues = self.changed.wait(queues).unwrap_or_else(PoisonError::into_inner);
                queues.idle -= 1;
                continue;
            };
            let notice =
                queues.waiting.get_mut(&inode).and_then(VecDeque::pop_front).expect("what is ready has a notice");
            drop(queues);
            (self.send)(notice);
            queues = self.queues();
            if queues.waiting[&inode].is_empty() {
                queues.waiting.remove(&inode);
            } else {
                queues.ready.push_back(inode);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(inode: u64, token: u64) -> Notice {
        Notice { inode: InodeId(inode), content: Some((0, 0)), store: None, token }
    }

    #[test]
    fn a_notice_that_waits_holds_up_only_its_own_file() {
        let (notices, received) = mpsc::channel();
        let (release, held) = mpsc::channel::<()>();
        let (sent, seen) = mpsc::channel();
        let held = Mutex::new(held);
        let sent = Mutex::new(sent);
        serve(received, move |notice| {
            if notice.token == 1 {
                held.lock().unwrap().recv().unwrap();
            }
            sent.lock().unwrap().send(notice.token).unwrap();
        })
        .unwrap();
        for (inode, token) in [(7, 1), (7, 2), (8, 3), (9, 4), (8, 5)] {
            notices.send(notice(inode, token)).unwrap();
        }
        let mut others: Vec<u64> = seen.iter().take(3).collect();
        assert!(others.iter().position(|token| *token == 3) < others.iter().position(|token| *token == 5));
        others.sort_unstable();
        assert_eq!(others, [3, 4, 5]);
        release.send(()).unwrap();
        assert_eq!(seen.iter().take(2).collect::<Vec<_>>(), [1, 2]);
        drop(notices);
        assert!(seen.recv().is_err(), "the threads end with those who could ask them");
    }
}
