//! Runs a process as a coroutine, so that its steps can wait for file I/O without blocking the reactor.
//!
//! A core nearly always finds its data in memory, but a page of the metadata image may have been evicted from the page
//! cache. Reading it inside a step would block the thread, and with it every link and timer. So the steps of a
//! [`CoroutineProcess`] run on a separate stack. [`wait_for`] hands blocking work to another thread and suspends that
//! stack. The reactor keeps running, queues the events for the process, and resumes the step when the work is done. The
//! core sees an ordinary blocking call. A step that never waits costs two stack switches, on the order of ten
//! nanoseconds.

use crate::reactor::{Reactor, ReactorConfig};
use crate::sys;
use cairn_stdx::panics;
use cairn_wire::{Effects, Event, LinkId, NetEffect, Now, Process};
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr::NonNull;
use std::rc::Rc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// Work that is not done when this has passed once or twice has met a device that hangs, and the process ends.
const DEADLINE: Duration = Duration::from_secs(30);
/// Events kept for a process whose step waits. More come only while a disk hangs, and then the process is of no use.
const KEPT_MAX: usize = 65_536;

type Work = Box<dyn FnOnce() + Send>;

/// Why a stack was left.
enum Left {
    /// The step has ended.
    Done,
    /// It waits for this.
    Waits(Work),
}

type Exit = Yielder<(), Left>;

thread_local! {
    /// The way out of the step that this thread is in.
    static EXIT: Cell<Option<NonNull<Exit>>> = const { Cell::new(None) };
}

/// Does blocking work. In a step of a [`CoroutineProcess`] process another thread does it, and this one serves others
/// meanwhile; elsewhere it is done at once.
pub fn wait_for<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> R {
    let Some(exit) = EXIT.get() else { return work() };
    let (tell, told) = std::sync::mpsc::sync_channel(1);
    let is_caught = panics::is_caught();
    let work = move || {
        let _scope = panics::Scope::enter(is_caught);
        let _ = tell.send(catch_unwind(AssertUnwindSafe(work)));
    };
    leave(exit, Left::Waits(Box::new(work)));
    match told.recv().expect("a step goes on when its work is done") {
        Ok(result) => result,
        Err(panic) => resume_unwind(panic),
    }
}

#[expect(unsafe_code, reason = "a stack's way out lies on that stack, which no lifetime can say")]
fn leave(exit: NonNull<Exit>, why: Left) {
    // Whether a panic is caught belongs to a stack. This restores it when the step goes on.
    let _scope = panics::Scope::enter(false);
    // SAFETY: `CoroutineProcess::resume` sets `EXIT` to the exit of the stack it enters, and only while this thread is
    // on it. The exit lies in the frame below all others of that stack, so it outlives whoever runs there.
    unsafe { exit.as_ref() }.suspend(why);
}

/// Reads `out.len()` bytes, as [`FileExt::read_exact_at`] does, by way of [`wait_for`] unless the page cache has them.
///
/// # Errors
/// As there.
pub fn read_exact_at(file: &File, offset: u64, out: &mut [u8]) -> io::Result<()> {
    if EXIT.get().is_none() {
        return file.read_exact_at(out, offset);
    }
    if sys::read_cached(file, offset, out) {
        return Ok(());
    }
    // Without a descriptor to spare this thread has to do it: an error would be taken for one of the disk.
    let Ok(file) = file.try_clone() else { return file.read_exact_at(out, offset) };
    let len = out.len();
    let bytes = wait_for(move || {
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, offset).map(|()| bytes)
    })?;
    out.copy_from_slice(&bytes);
    Ok(())
}

type Call<P> = Box<dyn FnOnce(&mut P, Now, &mut Effects)>;

/// Speaks for a process while one of its steps waits, so that its peers do not take it for dead.
pub trait Standby {
    /// A step has begun to wait, which shows that its last wait has ended.
    fn begin(&mut self, now: Now, effects: &mut Effects);
    /// An event has come meanwhile. The process gets it later.
    fn see(&mut self, now: Now, event: &Event, effects: &mut Effects);
}

/// Something to do with the process.
enum Task<P> {
    Step(Event),
    Call(Call<P>),
}

impl<P> Task<P> {
    fn is_of(&self, link: LinkId) -> bool {
        matches!(self, Task::Step(Event::Net(event)) if event.link() == link)
    }
}

/// What the two stacks share.
struct Shared<P> {
    process: RefCell<P>,
    /// What the process's stack is to do next; nothing ends it.
    task: RefCell<Option<(Now, Task<P>)>>,
    effects: RefCell<Effects>,
    exit: Cell<Option<NonNull<Exit>>>,
}

impl<P: Process> Shared<P> {
    /// What the process's stack does all its life.
    fn run(&self, exit: &Exit) {
        self.exit.set(Some(NonNull::from(exit)));
        exit.suspend(Left::Done);
        while let Some((now, task)) = self.task.take() {
            self.carry_out(now, task);
            exit.suspend(Left::Done);
        }
    }

    fn carry_out(&self, now: Now, task: Task<P>) {
        let process = &mut *self.process.borrow_mut();
        let effects = &mut *self.effects.borrow_mut();
        match task {
            Task::Step(event) => process.step(now, event, effects),
            Task::Call(call) => call(process, now, effects),
        }
    }
}

/// A process on a stack of its own. See the module.
pub struct CoroutineProcess<P: Process> {
    shared: Rc<Shared<P>>,
    stack: Option<Coroutine<(), Left, ()>>,
    /// A step is waiting.
    waits: bool,
    kept: VecDeque<Task<P>>,
    works: Sender<Work>,
    /// How many steps had to wait.
    waited: u64,
    standby: Option<Box<dyn Standby>>,
}

impl<P: Process + 'static> CoroutineProcess<P> {
    /// Starts driving `process` on this thread, as [`Reactor::start`] does.
    ///
    /// # Errors
    /// As there, or when no thread can be started.
    pub fn start(config: ReactorConfig, process: P) -> io::Result<Reactor<Self>> {
        // One is enough, as a process waits for one thing at a time. It is there before it is needed.
        let (works, queue) = channel::<Work>();
        let (tell, told) = unbounded_channel();
        std::thread::Builder::new().name("waits".to_owned()).spawn(move || {
            for work in queue {
                work();
                if tell.send(()).is_err() {
                    return;
                }
            }
        })?;
        let reactor = Reactor::start(config, Self::new(process, works))?;
        reactor.0.spawn(return_to_steps(reactor.clone(), told));
        Ok(reactor)
    }

    fn new(process: P, works: Sender<Work>) -> Self {
        let shared = Rc::new(Shared {
            process: RefCell::new(process),
            task: RefCell::default(),
            effects: RefCell::default(),
            exit: Cell::new(None),
        });
        let inside = Rc::clone(&shared);
        let stack = Some(Coroutine::new(move |exit: &Exit, ()| inside.run(exit)));
        let mut new = Self { shared, stack, waits: false, kept: VecDeque::new(), works, waited: 0, standby: None };
        new.resume();
        new
    }

    /// Has `standby` speak for the process while a step waits.
    pub fn set_standby(&mut self, standby: impl Standby + 'static) {
        self.standby = Some(Box::new(standby));
    }

    /// Runs `call` on the process, after what has arrived before.
    pub fn call(&mut self, now: Now, effects: &mut Effects, call: impl FnOnce(&mut P, Now, &mut Effects) + 'static) {
        self.run(now, Task::Call(Box::new(call)), effects);
    }

    /// Looks at the process; not while one of its steps waits.
    pub fn look<R>(&self, look: impl FnOnce(&P) -> R) -> Option<R> {
        self.shared.process.try_borrow().ok().map(|process| look(&process))
    }

    fn run(&mut self, now: Now, task: Task<P>, effects: &mut Effects) {
        if self.waits {
            if let (Some(standby), Task::Step(event)) = (&mut self.standby, &task) {
                standby.see(now, event, effects);
            }
            return self.keep(task, effects);
        }
        self.shared.task.replace(Some((now, task)));
        self.go_on(now, effects);
    }

    fn keep(&mut self, task: Task<P>, effects: &mut Effects) {
        let is_turn = |task: Option<&Task<P>>| matches!(task, Some(Task::Step(Event::Turn)));
        if is_turn(Some(&task)) && is_turn(self.kept.back()) {
            return;
        }
        if self.kept.len() >= KEPT_MAX {
            effects.fatal = Some("the disk is not responding, and too many requests are waiting for it".to_owned());
            return;
        }
        self.kept.push_back(task);
        assert!(self.kept.len() <= KEPT_MAX, "{} events are kept", self.kept.len());
    }

    /// Enters the process's stack until its step ends or waits.
    fn go_on(&mut self, now: Now, effects: &mut Effects) {
        self.waits = match self.resume() {
            Left::Done => {
                let mut left = self.shared.effects.borrow_mut();
                for effect in &left.net {
                    // What came on that link while the step waited must not follow.
                    if let NetEffect::Close { link } = effect {
                        self.kept.retain(|task| !task.is_of(*link));
                    }
                }
                effects.append(&mut left);
                false
            }
            Left::Waits(work) => {
                // Without the thread the program is ending, and nobody returns to this step.
                let _ = self.works.send(work);
                self.waited += 1;
                if let Some(standby) = &mut self.standby {
                    standby.begin(now, effects);
                }
                true
            }
        };
    }

    /// The work that the step waited for is done.
    fn work_done(&mut self, now: Now, effects: &mut Effects) {
        self.go_on(now, effects);
        while !self.waits
            && let Some(task) = self.kept.pop_front()
        {
            self.run(now, task, effects);
        }
    }
}

impl<P: Process> CoroutineProcess<P> {
    fn resume(&mut self) -> Left {
        /// Puts the exit of whoever runs this back, also after a panic.
        struct Before(Option<NonNull<Exit>>);
        impl Drop for Before {
            fn drop(&mut self) {
                EXIT.set(self.0);
            }
        }
        let _before = Before(EXIT.replace(self.shared.exit.get()));
        let _scope = panics::Scope::enter(panics::is_caught());
        match self.stack.as_mut().expect("it is there until the end").resume(()) {
            CoroutineResult::Yield(left) => left,
            CoroutineResult::Return(()) => Left::Done,
        }
    }
}

impl<P: Process> Drop for CoroutineProcess<P> {
    fn drop(&mut self) {
        if self.waits {
            // Nobody returns to that step: what it holds is left to the end of the program.
            std::mem::forget(self.stack.take());
        } else if self.stack.as_ref().is_some_and(|stack| !stack.done()) {
            self.resume();
        }
    }
}

impl<P: Process + 'static> Process for CoroutineProcess<P> {
    fn step(&mut self, now: Now, event: Event, effects: &mut Effects) {
        self.run(now, Task::Step(event), effects);
    }
}

/// Returns to each step whose work is done.
async fn return_to_steps<P: Process + 'static>(reactor: Reactor<CoroutineProcess<P>>, mut told: UnboundedReceiver<()>) {
    let mut seen = None;
    loop {
        match tokio::time::timeout(DEADLINE, told.recv()).await {
            Ok(Some(())) => reactor.with(CoroutineProcess::work_done),
            Ok(None) => return,
            Err(_) => {
                let waits = reactor.peek(|patient| patient.waits.then_some(patient.waited));
                if waits.is_some() && std::mem::replace(&mut seen, waits) == waits {
                    let why = format!("the disk has not responded for {} s", DEADLINE.as_secs());
                    reactor.with(|_, _, effects| effects.fatal = Some(why));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env::Buf;
    use cairn_types::Instant;
    use cairn_wire::NetEvent;
    use cairn_wire::frame::{Frame, FrameKind};

    const NOW: Now = Now { mono: Instant(1), wall_ns: 1 };

    /// Logs each event, and waits in some.
    struct Waits(std::sync::mpsc::Receiver<&'static str>);

    impl Process for Waits {
        fn step(&mut self, _now: Now, event: Event, out: &mut Effects) {
            out.log.push(format!("{event:?} begins"));
            if matches!(event, Event::Timer) {
                let word = self.0.try_recv().expect("the test sent one");
                out.log.push(wait_for(move || word.to_uppercase()));
            }
            out.log.push(format!("{event:?} ends"));
        }
    }

    #[test]
    fn a_step_waits_while_others_are_kept_for_it_in_order() {
        let (words, receiver) = std::sync::mpsc::channel();
        words.send("first").expect("it listens");
        words.send("second").expect("it listens");
        let (works, queue) = channel();
        let mut patient = CoroutineProcess::new(Waits(receiver), works);
        let mut effects = Effects::default();
        patient.step(NOW, Event::Start, &mut effects);
        assert_eq!(std::mem::take(&mut effects.log), ["Start begins", "Start ends"]);
        for event in [Event::Timer, Event::Turn, Event::Turn, Event::Timer] {
            patient.step(NOW, event, &mut effects);
        }
        patient.call(NOW, &mut effects, |_, _, out| out.log.push("called".to_owned()));
        assert!(effects.log.is_empty() && patient.look(|_| ()).is_none(), "the first timer waits, the rest for it");
        let mut finish = |patient: &mut CoroutineProcess<Waits>| {
            queue.try_recv().expect("work")();
            patient.work_done(NOW, &mut effects);
            std::mem::take(&mut effects.log)
        };
        let first = ["Timer begins", "FIRST", "Timer ends", "Turn begins", "Turn ends"];
        assert_eq!(finish(&mut patient), first, "two turns in a row are one, and the second timer waits");
        assert_eq!(finish(&mut patient), ["Timer begins", "SECOND", "Timer ends", "called"]);
        assert!(patient.look(|_| ()).is_some());
    }

    #[test]
    fn the_standby_speaks_only_while_a_step_waits() {
        struct Logs;
        impl Standby for Logs {
            fn begin(&mut self, _now: Now, out: &mut Effects) {
                out.log.push("standing by".to_owned());
            }

            fn see(&mut self, _now: Now, event: &Event, out: &mut Effects) {
                out.log.push(format!("{event:?} seen"));
            }
        }
        let (words, receiver) = std::sync::mpsc::channel();
        words.send("word").expect("it listens");
        let (works, queue) = channel();
        let mut patient = CoroutineProcess::new(Waits(receiver), works);
        let mut effects = Effects::default();
        patient.set_standby(Logs);
        for event in [Event::Start, Event::Timer, Event::Turn] {
            patient.step(NOW, event, &mut effects);
        }
        assert_eq!(std::mem::take(&mut effects.log), ["Start begins", "Start ends", "standing by", "Turn seen"]);
        queue.try_recv().expect("work")();
        patient.work_done(NOW, &mut effects);
        assert_eq!(effects.log, ["Timer begins", "WORD", "Timer ends", "Turn begins", "Turn ends"]);
    }

    #[test]
    fn nothing_that_was_kept_follows_on_a_link_that_is_closed() {
        /// Closes the link of the first frame; each step waits.
        struct Closes;
        impl Process for Closes {
            fn step(&mut self, _now: Now, event: Event, out: &mut Effects) {
                let Event::Net(NetEvent::Frame { link, frame }) = event else { return };
                wait_for(|| ());
                out.log.push(format!("{} on {}", frame.id, link.0));
                if frame.id == 1 {
                    out.net.push(NetEffect::Close { link });
                }
            }
        }
        let (works, queue) = channel();
        let mut patient = CoroutineProcess::new(Closes, works);
        let mut effects = Effects::default();
        for (id, link) in [(1, 7), (2, 7), (3, 8), (4, 7)] {
            let frame = Frame { kind: FrameKind::MdsCall, id, prefix: Default::default(), payload: Buf::default() };
            patient.step(NOW, Event::Net(NetEvent::Frame { link: LinkId(link), frame }), &mut effects);
        }
        while patient.waits {
            queue.try_recv().expect("work")();
            patient.work_done(NOW, &mut effects);
            // A turn carries them out, and the close with them.
            effects.net.clear();
        }
        assert_eq!(effects.log, ["1 on 7", "3 on 8"]);
    }

    /// Nobody can say how often the page cache has what is read; both ways give the same bytes.
    #[test]
    fn files_are_read_in_and_beside_the_page_cache() {
        struct Reads(File);
        impl Process for Reads {
            fn step(&mut self, _now: Now, _event: Event, out: &mut Effects) {
                let mut bytes = [0; 5000];
                read_exact_at(&self.0, 4000, &mut bytes).expect("it is that long");
                assert!(bytes.iter().zip(4000..).all(|(byte, at)| *byte == (at % 251) as u8));
                let error = read_exact_at(&self.0, 4000, &mut [0; 7000]).expect_err("it is not");
                out.log.push(error.kind().to_string());
            }
        }
        let file = tempfile::tempfile().expect("a file");
        let bytes: Vec<u8> = (0..10_000u32).map(|at| (at % 251) as u8).collect();
        file.write_all_at(&bytes, 0).expect("written");
        file.sync_all().expect("synced");
        sys::drop_cached(&file);
        let (works, queue) = channel();
        let mut patient = CoroutineProcess::new(Reads(file), works);
        let mut effects = Effects::default();
        patient.step(NOW, Event::Start, &mut effects);
        while patient.waits {
            queue.try_recv().expect("work")();
            patient.work_done(NOW, &mut effects);
        }
        assert_eq!(effects.log, ["unexpected end of file"]);
    }
}
