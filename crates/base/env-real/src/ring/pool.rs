//! Disk commands as blocking system calls on worker threads: the fallback where io_uring is forbidden.
//!
//! Each disk has its own queue and workers, so a disk that hangs does not delay the others. Workers start on demand.

use super::engine::{Command, Completion};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Most worker threads of one disk, which is also its queue depth.
const WORKERS_MAX: usize = 32;
/// A worker only makes system calls.
const STACK_SIZE: usize = 128 << 10;

/// The workers of all disks of one reactor.
pub(super) struct Pool {
    disks: Vec<Arc<DiskQueue>>,
    completions: Arc<Completions>,
    /// Holds one byte while the list of completions is not empty.
    readable: UnixStream,
}

struct Completions {
    list: Mutex<Vec<Completion>>,
    wake: UnixStream,
}

struct DiskQueue {
    file: File,
    state: Mutex<QueueState>,
    changed: Condvar,
    completions: Arc<Completions>,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    workers: usize,
    idle: usize,
    closed: bool,
}

struct Job(Command);

// SAFETY: the caller of `Pool::push` lends the memory behind the pointers until the completion; one worker uses it.
unsafe impl Send for Job {}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Pool {
    pub fn new() -> io::Result<Self> {
        let (readable, wake) = UnixStream::pair()?;
        readable.set_nonblocking(true)?;
        Ok(Self { disks: Vec::new(), completions: Arc::new(Completions { list: Mutex::default(), wake }), readable })
    }

    /// Starts the first worker at once, so that every command is executed even if no further thread can be created.
    pub fn add_disk(&mut self, file: &File) -> io::Result<()> {
        let completions = Arc::clone(&self.completions);
        let queue =
            DiskQueue { file: file.try_clone()?, state: Mutex::default(), changed: Condvar::new(), completions };
        let queue = Arc::new(queue);
        queue.start_worker()?;
        self.disks.push(queue);
        Ok(())
    }

    /// # Safety
    /// See [`super::engine::Engine::push`].
    pub unsafe fn push(&mut self, command: Command) {
        let queue = &self.disks[command.disk];
        let mut state = lock(&queue.state);
        state.jobs.push_back(Job(command));
        let needs_worker = state.idle < state.jobs.len() && state.workers < WORKERS_MAX;
        drop(state);
        queue.changed.notify_one();
        if needs_worker {
            // On failure the command waits for one of the existing workers.
            let _ = queue.start_worker();
        }
    }

    pub fn has_completions(&self) -> bool {
        !lock(&self.completions.list).is_empty()
    }

    pub fn reap(&mut self, out: &mut Vec<Completion>) {
        let mut list = lock(&self.completions.list);
        if !list.is_empty() {
            let _ = self.readable.read(&mut [0]);
            out.append(&mut list);
        }
    }
}

impl AsFd for Pool {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.readable.as_fd()
    }
}

impl Drop for Pool {
    /// The workers finish what is queued and exit. They are not joined, because one may hang on a failed disk.
    fn drop(&mut self) {
        for queue in &self.disks {
            lock(&queue.state).closed = true;
            queue.changed.notify_all();
        }
    }
}

impl DiskQueue {
    fn start_worker(self: &Arc<Self>) -> io::Result<()> {
        let queue = Arc::clone(self);
        std::thread::Builder::new().name("cairn-disk".to_owned()).stack_size(STACK_SIZE).spawn(move || queue.work())?;
        lock(&self.state).workers += 1;
        Ok(())
    }

    fn work(&self) {
        while let Some(job) = self.next_job() {
            // SAFETY: the caller of `Pool::push` keeps the memory valid until this job's completion is reaped.
            let result = unsafe { job.0.execute(&self.file) };
            let mut list = lock(&self.completions.list);
            if list.is_empty() {
                // This fails only when the pool has been dropped.
                let _ = (&self.completions.wake).write_all(&[1]);
            }
            list.push((job.0.ticket, result));
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = lock(&self.state);
        while state.jobs.is_empty() && !state.closed {
            state.idle += 1;
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
        }
        state.jobs.pop_front()
    }
}
