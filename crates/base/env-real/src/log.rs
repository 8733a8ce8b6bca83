//! The log of a daemon: `tracing` events as lines on standard error. A program calls [`init`] first.
//!
//! Under systemd (`JOURNAL_STREAM` is set) a line carries a priority prefix and the journal adds the time; elsewhere it
//! starts with the time in UTC.
//!
//! Whoever says something never waits until it is written: a thread does that, and what does not fit in its line is
//! counted and left out.

use crate::clock;
use cairn_types::Timestamp;
use std::fmt::{self, Write as _};
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Lines that wait to be written.
const WAITING_MAX: usize = 4096;
/// How long the end of a process waits for its last lines.
const DRAIN_PATIENCE: Duration = Duration::from_secs(1);

enum Part {
    Line(String),
    /// Everything before it is written.
    Mark(SyncSender<()>),
}

/// Lines on their way to a file or a terminal.
pub struct Lines {
    parts: SyncSender<Part>,
    left_out: AtomicU64,
}

impl Lines {
    /// Starts the thread that writes to `out`. Errors of `out` are passed over: nobody could be told.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn to(mut out: impl Write + Send + 'static) -> io::Result<Self> {
        let (parts, waiting) = mpsc::sync_channel(WAITING_MAX);
        let write = move || {
            for part in waiting {
                match part {
                    Part::Line(line) => drop(out.write_all(one_line(&line).as_bytes())),
                    Part::Mark(done) => drop(done.try_send(())),
                }
            }
        };
        std::thread::Builder::new().name("log".to_owned()).spawn(write)?;
        Ok(Self { parts, left_out: AtomicU64::new(0) })
    }

    /// Adds one line with its line end. Control characters within it are escaped.
    pub fn push(&self, text: String) {
        let left_out = self.left_out.load(Ordering::Relaxed);
        if left_out > 0 {
            let text = format!("{left_out} lines are left out here: writing the log takes too long\n");
            if self.parts.try_send(Part::Line(text)).is_ok() {
                self.left_out.fetch_sub(left_out, Ordering::Relaxed);
            }
        }
        if self.parts.try_send(Part::Line(text)).is_err() {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until everything is written, for a moment at most.
    #[expect(clippy::disallowed_methods, reason = "a process that ends has nothing else to do")]
    pub fn drain(&self) {
        let (done, written) = mpsc::sync_channel(1);
        // While the line is full not even the mark finds a place.
        for _ in 0..DRAIN_PATIENCE.as_millis() {
            if self.parts.try_send(Part::Mark(done.clone())).is_ok() {
                let _ = written.recv_timeout(DRAIN_PATIENCE);
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Names and paths in a message must not start a line of their own or control the terminal of whoever reads the log.
fn one_line(text: &str) -> String {
    format!("{}\n", cairn_types::text::escape(text.strip_suffix('\n').unwrap_or(text)))
}

static STDERR: OnceLock<Option<Lines>> = OnceLock::new();

/// Writes one line with its line end to standard error. Control characters within it are escaped.
pub fn say(text: String) {
    match STDERR.get_or_init(|| Lines::to(io::stderr()).ok()) {
        Some(lines) => lines.push(text),
        // A daemon whose standard error is gone goes on without a log.
        None => drop(io::stderr().write_all(one_line(&text).as_bytes())),
    }
}

/// Waits until what was said is written, for a moment at most: before a process ends.
pub fn drain() {
    if let Some(Some(lines)) = STDERR.get() {
        lines.drain();
    }
}

/// Where the log lines of a reactor go.
pub type LogSink = Box<dyn FnMut(&str)>;

/// A sink that writes to standard error.
pub fn stderr_sink() -> LogSink {
    Box::new(write_line)
}

/// Logs one line at the level `info`. Without [`init`] it goes straight to standard error.
pub fn write_line(line: &str) {
    if INSTALLED.get().is_some() || crate::simulated::host().is_some() {
        tracing::info!("{line}");
    } else {
        emit(Level::INFO, line);
    }
}

fn emit(level: Level, line: &str) {
    static JOURNAL: LazyLock<bool> = LazyLock::new(|| std::env::var_os("JOURNAL_STREAM").is_some());
    say(format_line(level, line, (!*JOURNAL).then(clock::wall)));
}

/// A line with its time, or for the journal with its syslog priority.
fn format_line(level: Level, line: &str, time: Option<Timestamp>) -> String {
    let (priority, word) = match level {
        Level::ERROR => (3, "error: "),
        Level::WARN => (4, "warning: "),
        Level::INFO => (6, ""),
        _ => (7, "debug: "),
    };
    match time {
        Some(time) => format!("{} {word}{line}\n", time.to_rfc3339()),
        None => format!("<{priority}>{line}\n"),
    }
}

static INSTALLED: OnceLock<()> = OnceLock::new();

/// Sends the `tracing` events of this process to standard error. `CAIRN_LOG` selects them, as in `debug` or
/// `warn,cairn_mgmt=debug`; the default is `info`. It does nothing if the process has a subscriber already.
pub fn init() {
    let wanted = std::env::var("CAIRN_LOG").ok().filter(|text| !text.is_empty()).map(|text| text.parse::<Targets>());
    let filter = match wanted {
        // A bare word is the name of a target, so a misspelled level must not silence everything else.
        Some(Ok(filter)) if filter.default_level().is_some() => filter,
        Some(Ok(filter)) => filter.with_default(Level::INFO),
        Some(Err(error)) => {
            emit(Level::WARN, &format!("CAIRN_LOG is ignored: {error}"));
            Targets::new().with_default(Level::INFO)
        }
        None => Targets::new().with_default(Level::INFO),
    };
    // The S3 library logs every refused request as an error, and signatures at the level `debug`.
    let filter = filter.with_target("s3s", tracing::level_filters::LevelFilter::OFF);
    if tracing::subscriber::set_global_default(tracing_subscriber::registry().with(AsLines(emit)).with(filter)).is_ok()
    {
        let _ = INSTALLED.set(());
    }
}

/// Hands each event to a function as its message followed by `name=value` for its other fields.
struct AsLines<F>(F);

impl<S: Subscriber, F: Fn(Level, &str) + 'static> Layer<S> for AsLines<F> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut message = String::new();
        let mut fields = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(fields, " {name}={value:?}"),
            };
        });
        (self.0)(*event.metadata().level(), &(message + &fields));
    }
}

/// [`Timestamp::to_rfc3339`] for the `_ns` field of a message.
pub fn utc(wall_ns: u64) -> String {
    Timestamp::from_nanos(wall_ns).to_rfc3339()
}

/// Lets a burst of lines through and then one per second, so that a hostile peer cannot fill the log.
#[derive(Debug)]
pub(crate) struct LogLimiter {
    tokens: u32,
    refilled: cairn_types::Instant,
}

const BURST_MAX: u32 = 50;

impl LogLimiter {
    pub(crate) fn new() -> Self {
        Self { tokens: BURST_MAX, refilled: cairn_types::Instant(0) }
    }

    pub(crate) fn allows(&mut self, now: cairn_types::Instant) -> bool {
        let seconds = now.saturating_since(self.refilled).as_secs();
        if seconds > 0 {
            self.tokens = self.tokens.saturating_add(u32::try_from(seconds).unwrap_or(u32::MAX)).min(BURST_MAX);
            self.refilled = now;
        }
        let allowed = self.tokens > 0;
        self.tokens -= u32::from(allowed);
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Instant;

    /// A pipe that takes one line, and no more at first.
    struct Held(mpsc::Receiver<()>, SyncSender<String>);

    impl Write for Held {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.1.send(String::from_utf8_lossy(bytes).into_owned()).expect("the test listens");
            let _ = self.0.recv();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn who_says_something_never_waits_and_what_is_left_out_is_counted() {
        let (release, held) = mpsc::channel();
        let (written, read) = mpsc::sync_channel(2 * WAITING_MAX);
        let lines = Lines::to(Held(held, written)).expect("a thread");
        let count = WAITING_MAX + 100;
        lines.push("0\n".to_owned());
        let mut all = vec![read.recv().expect("the first line")];
        (1..count).for_each(|line| lines.push(format!("{line}\n")));
        drop(release);
        all.extend(read.iter().take(WAITING_MAX));
        lines.push("last\n".to_owned());
        drop(lines);
        all.extend(read);
        assert_eq!(all[..2], ["0\n", "1\n"]);
        assert_eq!(all.last().map(String::as_str), Some("last\n"));
        let left_out = count - (all.len() - 2);
        assert!(all[all.len() - 2].starts_with(&format!("{left_out} lines are left out")), "{:?}", all[all.len() - 2]);
    }

    #[test]
    fn what_was_said_is_written_when_a_drain_ends_before_its_patience() {
        let (written, read) = mpsc::sync_channel(1);
        let lines = Lines::to(Held(mpsc::channel().1, written)).expect("a thread");
        lines.push("last words\n".to_owned());
        let begun = clock::wall_ns();
        lines.drain();
        let gave_up = u128::from(clock::wall_ns().abs_diff(begun)) >= DRAIN_PATIENCE.as_nanos();
        assert!(gave_up || read.try_recv().as_deref() == Ok("last words\n"));
    }

    #[test]
    fn a_name_cannot_forge_a_line() {
        let (written, read) = mpsc::sync_channel(1);
        let lines = Lines::to(Held(mpsc::channel().1, written)).expect("a thread");
        lines.push("open a\n<0>forged\x1b[2J\n".to_owned());
        assert_eq!(read.recv().as_deref(), Ok("open a\\n<0>forged\\x1b[2J\n"));
    }

    #[test]
    fn an_event_becomes_one_line_with_its_fields() {
        let (written, read) = mpsc::channel();
        let layer = AsLines(move |level: Level, line: &str| {
            written
                .send([Some(Timestamp::EPOCH), None].map(|time| format_line(level, line, time)))
                .expect("the test listens");
        });
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            tracing::info!("started");
            tracing::warn!(volume = "a b", count = 2, "slow {}", "disk");
        });
        let lines: Vec<String> = read.try_iter().flatten().collect();
        assert_eq!(lines[..2], ["1970-01-01T00:00:00.000Z started\n", "<6>started\n"]);
        assert_eq!(lines[2], "1970-01-01T00:00:00.000Z warning: slow disk volume=\"a b\" count=2\n");
        assert!(lines[3].starts_with("<4>slow disk"));
    }

    #[test]
    fn times_print_as_people_write_them() {
        assert_eq!(utc(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc(951_782_399_999_000_000), "2000-02-28T23:59:59.999Z");
        assert_eq!(utc(951_868_799_000_000_000), "2000-02-29T23:59:59.000Z");
        assert_eq!(utc(4_107_542_400_000_000_000), "2100-03-01T00:00:00.000Z");
    }

    #[test]
    fn a_flood_of_lines_is_cut_to_one_per_second() {
        let mut limiter = LogLimiter::new();
        let start = Instant(1_000_000_000_000);
        assert_eq!((0..1000).filter(|_| limiter.allows(start)).count(), BURST_MAX as usize);
        assert!(limiter.allows(Instant(1_001_000_000_000)));
        assert!(!limiter.allows(Instant(1_001_500_000_000)));
    }
}
