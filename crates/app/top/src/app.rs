//! The loop of `cairn top`: the terminal, keys, signals and updates.

use crate::screen::Screen;
use crate::status::{Source, Status};
use cairn_env_real::clock;
use cairn_service::Handle;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use std::io;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

/// Reports are sent at whole seconds; they are fetched this much later.
const FETCH_OFFSET: Duration = Duration::from_millis(500);
/// Without an update the screen is still drawn this often.
const REDRAW_PERIOD: Duration = Duration::from_secs(2);
/// Figures older than this are marked as stale.
const STALE: Duration = Duration::from_secs(4);

#[derive(Default)]
struct Latest {
    status: Option<Status>,
    error: Option<String>,
}

async fn update(handle: &Handle, latest: &watch::Sender<Latest>) -> ! {
    let mut source = Source::default();
    loop {
        match source.fetch(handle).await {
            Ok(status) => drop(latest.send_replace(Latest { status: Some(status), error: None })),
            Err(error) => latest.send_modify(|latest| latest.error = Some(error.to_string())),
        }
        cairn_env_real::metrics::next_second(FETCH_OFFSET).await;
    }
}

fn problem(latest: &Latest) -> Option<String> {
    let age = clock::wall().as_secs().saturating_sub(latest.status.as_ref().map_or(u64::MAX, |it| it.figures.time));
    let why = latest.error.as_deref().or((age > STALE.as_secs()).then_some("the metadata servers do not answer"))?;
    Some(format!("Not updated for {age} s: {why}"))
}

/// Reading the terminal blocks, so a thread does it. The thread ends with the process.
fn read_terminal() -> io::Result<mpsc::Receiver<io::Result<Event>>> {
    let (sender, events) = mpsc::channel(16);
    std::thread::Builder::new()
        .name("keys".to_owned())
        .spawn(move || while sender.blocking_send(event::read()).is_ok() {})?;
    Ok(events)
}

async fn show(terminal: &mut DefaultTerminal, mut latest: watch::Receiver<Latest>) -> io::Result<()> {
    let mut screen = Screen::default();
    let mut events = read_terminal()?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        terminal.draw(|frame| {
            let latest = latest.borrow_and_update();
            screen.draw(frame, latest.status.as_ref(), problem(&latest).as_deref());
        })?;
        tokio::select! {
            Some(event) = events.recv() => match event?.as_key_press_event() {
                Some(key) if key.modifiers == KeyModifiers::CONTROL => match key.code {
                    KeyCode::Char('c') => return Ok(()),
                    _ => terminal.clear()?,
                },
                Some(key) if !screen.press(key.code) => return Ok(()),
                _ => {}
            },
            _ = tokio::time::timeout(REDRAW_PERIOD, latest.changed()) => {}
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        }
    }
}

/// Shows the screen until the user quits, and restores the terminal.
///
/// # Errors
/// When the terminal cannot be used.
pub async fn run(handle: &Handle) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let (sender, latest) = watch::channel(Latest::default());
    let outcome = tokio::select! {
        outcome = show(&mut terminal, latest) => outcome,
        never = update(handle, &sender) => never,
    };
    outcome.and(ratatui::try_restore())
}
