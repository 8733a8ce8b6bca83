//! The audit event of the command that this process runs.
//!
//! The command line [arms](arm) it for a command that changes something. The record is written when the command first
//! reaches a cluster, and a session of its own keeps it open until [`finish`], however many sessions the command takes.

use crate::exit;
use cairn_admin::audit::subject::{self, COMMENT};
use cairn_admin::audit::{self, Audit, AuditRequest, Intent, Outcome};
use cairn_client::ClientConfig;
use cairn_service::{Batch, Handle};
use cairn_wire::mds::{MdsError, SessionKind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Tells a command for whom a bridge runs it.
pub const REQUESTER_VARIABLE: &str = "CAIRN_REQUESTED_BY";
const HIDDEN: &str = "(hidden)";
/// How long the end of a command waits for its event. After that, the record becomes an event without the outcome.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

/// A command that changes something.
pub struct Change {
    /// Its words after `cairn`.
    pub words: Vec<String>,
    /// The values of its arguments that must not be recorded.
    pub secrets: Vec<String>,
    /// It stops the metadata servers, so its event is added before it runs.
    pub ends_cluster: bool,
    /// The path of its route in the API, or nothing. It tells what its `subjects` are.
    pub route: &'static str,
    /// The values of its first operand, which may be ids.
    pub subjects: Vec<String>,
}

struct Open {
    handle: Handle,
    intent: Intent,
    revision: u64,
    secrets: Vec<String>,
}

struct State {
    armed: Option<Change>,
    open: Option<Open>,
    /// The cluster and the request of a command whose event was added before it ran.
    announced: Option<(ClientConfig, Audit)>,
    /// The command commits its event together with its change.
    has_own_event: bool,
    note: Option<String>,
}

static STATE: Mutex<State> =
    Mutex::new(State { armed: None, open: None, announced: None, has_own_event: false, note: None });

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Has the command of this process recorded.
pub fn arm(change: Change) {
    state().armed = Some(change);
}

/// Leaves the event of this command to the metadata servers.
pub fn disarm() {
    state().armed = None;
}

/// Adds an effect that the words of the command do not show to its event. `text` continues the sentence about it.
pub fn note(text: String) {
    state().note = Some(text);
}

/// Keeps a text out of the event, should the command fail with it.
pub fn conceal(text: String) {
    // It may contain one of the other secrets, so it is replaced first.
    if let Some(open) = state().open.as_mut().filter(|open| !open.secrets.contains(&text)) {
        open.secrets.insert(0, text);
    }
}

/// True when a bridge runs this command, for a member or for a user of a manager.
pub fn is_requested_remotely() -> bool {
    std::env::var_os(REQUESTER_VARIABLE).is_some_and(|value| !value.is_empty())
}

/// A request with who runs this process, and from where: `cli:root on node1 for ann from 10.0.0.5`.
fn attributed(request: AuditRequest) -> Audit {
    let uid = nix::unistd::getuid();
    let login = nix::unistd::User::from_uid(uid).ok().flatten().map_or(uid.to_string(), |user| user.name);
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let origin = match variable(REQUESTER_VARIABLE) {
        Some(requester) => format!(" for {requester}"),
        None => {
            let user = variable("SUDO_USER").map(|user| format!(" for {user}"));
            let address = variable("SSH_CONNECTION").and_then(|it| Some(format!(" from {}", it.split(' ').next()?)));
            user.unwrap_or_default() + &address.unwrap_or_default()
        }
    };
    Audit::new(&format!("cli:{login}"), &format!("on {}{origin}", cairn_client::cluster::host_name()), request)
}

/// A batch with the event of this command, which commits it together with its change. It is empty unless the command
/// is armed and has reached its cluster.
pub fn own_event() -> Batch {
    let mut state = state();
    state.has_own_event = state.open.is_some();
    state.open.as_ref().map_or_else(Batch::new, |open| Outcome::Done.add_to(Batch::new(), open.intent.request()))
}

/// A batch with the event of one step of a command that is not armed.
pub fn step_event(command: &str) -> Batch {
    let words = command.split(' ').map(str::to_owned).collect();
    Outcome::Done.add_to(Batch::new(), &attributed(AuditRequest::Command { words }))
}

impl Change {
    /// The command as it was typed, without its secrets.
    pub fn request(&self) -> AuditRequest {
        AuditRequest::Command { words: self.shown_words() }
    }

    /// The same, followed by the names behind its ids.
    async fn named_request(&self, handle: &Handle) -> AuditRequest {
        let mut names = Vec::new();
        for id in &self.subjects {
            names.extend(subject::name(handle, self.route, id).await);
            names.extend(cairn_objects::audit::key_user(handle, self.route, id).await);
        }
        let mut words = self.shown_words();
        if !names.is_empty() {
            words.push(COMMENT.to_owned());
            words.extend(names.iter().map(crate::quote::shell));
        }
        AuditRequest::Command { words }
    }

    fn shown_words(&self) -> Vec<String> {
        let shown = |word: &String| match self.secrets.iter().find_map(|secret| word.strip_suffix(secret.as_str())) {
            Some(option) if option.is_empty() || option.starts_with('-') => format!("{option}{HIDDEN}"),
            _ => crate::quote::shell(word),
        };
        self.words.iter().map(shown).collect()
    }
}

/// Records that an armed command runs in the cluster of `config`, which has just answered. A failure is reported and
/// does not stop the command, which may be the one that repairs the cluster.
pub(crate) async fn begin(config: ClientConfig) {
    let Some(change) = state().armed.take() else { return };
    let purpose = "command line (audit)".to_owned();
    let config = ClientConfig { purpose, kind: SessionKind::Client, keep_servers: None, ..config };
    let for_failure = ClientConfig { patience: FINISH_TIME_MAX, ..config.clone() };
    let Ok(Ok(handle)) = tokio::task::spawn_blocking(move || Handle::spawn(config)).await else {
        return eprintln!("warning: this command is not recorded in the audit log: no session could be opened");
    };
    let store = handle.store();
    let intent = Intent::new(attributed(change.named_request(&handle).await));
    let batch = if change.ends_cluster { Outcome::Done.add_to(Batch::new(), intent.request()) } else { intent.begin() };
    match store.commit(batch).await {
        Ok(revision) if !change.ends_cluster => {
            // A cluster may have no management service, which does this too.
            let _ = audit::recover(&store).await;
            state().open = Some(Open { handle, intent, revision, secrets: change.secrets });
            return;
        }
        Ok(_) => state().announced = Some((for_failure, intent.request().clone())),
        Err(error) => eprintln!("warning: this command is not recorded in the audit log: {error}"),
    }
    let _ = tokio::task::spawn_blocking(move || handle.shutdown()).await;
}

/// Adds the event of the command, which has ended with an exit code or an error.
pub fn finish(result: &anyhow::Result<i32>) {
    let announced = state().announced.take();
    if let (Some((config, request)), Err(error)) = (announced, result)
        && let Ok(handle) = Handle::spawn(config)
    {
        let outcome = Outcome::Uncertain(format!("failed and may have taken effect: {}", exit::in_words(error)));
        return conclude(handle, outcome.add_to(Batch::new(), &request));
    }
    let Some(Open { handle, intent, revision, secrets }) = state().open.take() else { return };
    let note = state().note.take();
    let batch = match outcome(result, &secrets) {
        Outcome::Done if state().has_own_event => intent.withdraw(revision),
        Outcome::Done => intent.end(revision, &note.map_or(Outcome::Done, Outcome::Noted)),
        Outcome::Uncertain(how) => intent.end(revision, &Outcome::Uncertain(with_note(how, note))),
        outcome => intent.end(revision, &outcome),
    };
    conclude(handle, batch);
}

/// A command that did only a part says in its note how much.
fn with_note(how: String, note: Option<String>) -> String {
    match note {
        Some(note) => format!("{how}: {note}"),
        None => how,
    }
}

fn conclude(handle: Handle, batch: Batch) {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_time().build() else { return };
    match runtime.block_on(async { tokio::time::timeout(FINISH_TIME_MAX, handle.store().commit(batch)).await }) {
        Ok(Ok(_)) => drop(handle.shutdown()),
        _ => eprintln!("warning: the audit log has this command, but not its outcome"),
    }
}

fn outcome(result: &anyhow::Result<i32>, secrets: &[String]) -> Outcome {
    let error = match result {
        Ok(exit::DONE) => return Outcome::Done,
        Ok(code) => return Outcome::Uncertain(format!("ended with exit code {code} and may have taken effect")),
        Err(error) => error,
    };
    let reason = secrets.iter().fold(exit::in_words(error), |text, secret| text.replace(secret, HIDDEN));
    let is_uncertain = error.chain().any(|cause| {
        matches!(cause.downcast_ref(), Some(cairn_admin::Error::Partial(_)))
            || matches!(cause.downcast_ref(), Some(MdsError::Unknown | MdsError::Unavailable(_)))
    });
    if is_uncertain {
        Outcome::Uncertain(format!("failed and may have taken effect: {reason}"))
    } else {
        Outcome::Refused(format!("was refused or failed: {reason}"))
    }
}
