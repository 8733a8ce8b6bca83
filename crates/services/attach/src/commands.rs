//! Attaches and detaches volumes on this host, with the service or with supervisors.

use crate::control::{self, Request};
use crate::{Host, POLL_PERIOD, pause, supervisor, users};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use cairn_admin::attachments::{self, AttachOptions, Attachment, AttachmentKind, Subject};
use cairn_admin::{Error, Local};
use cairn_device::Driver;
use cairn_device::state::{self, Phase, Slot, State};
use cairn_macros::boxed;
use cairn_records::attachments::Fence;
use cairn_service::{Batch, Handle};
use std::os::unix::net::SocketAddr;
use std::process::Command;

/// A server must start or end within this many periods: 3 minutes.
const POLLS_MAX: u32 = 3600;

/// An attachment as the user asks for it.
pub struct NewAttachment<'a> {
    pub volume: &'a str,
    pub read_only: bool,
    pub driver: Option<Driver>,
    pub options: AttachOptions,
}

/// An attachment to which the cluster has no objection.
pub struct Plan {
    host: Host,
    state: State,
    driver: Option<Driver>,
    is_persistent: bool,
}

/// The part of an attach that needs the cluster. It lifts a fence, after it has removed what that was meant for.
#[boxed]
pub async fn plan(local: &Local, host: &Host, new: &NewAttachment<'_>) -> Result<Plan> {
    let mut host = host.clone();
    let mut state = initial_state(&host.cluster, attachments::identify(local, new.volume).await?, new);
    if state.snapshot.is_none() {
        cairn_admin::volumes::check_not_internal(&state.name, "attached")?;
    }
    check_arguments(&host, &state, new)?;
    let asked = host.clone();
    if let Some(identity) = tokio::task::spawn_blocking(move || control::ask(&asked, &Request::Identify)).await?? {
        host.identity = identity;
        state.in_service = true;
    }
    ensure!(state.in_service || (state.is_device() && !new.options.persistent), control::not_running(&host));
    let store = Handle::attach(&local.client, &local.cluster).store();
    for key in host.identity.fence_keys(&state.id) {
        let Some(fence) = store.get::<Fence>(&key).await? else { continue };
        let fenced = host.clone();
        let id = state.id.clone();
        tokio::task::spawn_blocking(move || detach(&fenced, &id, true)).await??;
        store.commit(Batch::new().delete(fence.key)).await?;
    }
    if state.is_exclusive() && host.slot(&state.id).read()?.is_none_or(|old| old.failure().is_some()) {
        attachments::check_free(&store, &state.id, &host.identity.id, state.read_only).await?;
    }
    Ok(Plan { host, state, driver: new.driver, is_persistent: new.options.persistent })
}

/// The state that a new attachment begins with, apart from its driver.
fn initial_state(cluster: &str, Subject { id, name, volume, snapshot }: Subject, new: &NewAttachment<'_>) -> State {
    State {
        cluster: cluster.to_owned(),
        id,
        name,
        volume,
        snapshot,
        read_only: new.read_only || snapshot.is_some(),
        shared: new.options.shared && snapshot.is_none(),
        migratable: new.options.migratable,
        kind: new.options.kind,
        driver: Driver::Nbd,
        may_fall_back: new.driver.is_none(),
        index: None,
        baseline: None,
        unflushed_since: None,
        watch: None,
        size: None,
        error: None,
        in_service: false,
        is_restored: false,
        phase: Phase::Starting,
    }
}

fn check_arguments(host: &Host, state: &State, new: &NewAttachment<'_>) -> Result<(), Error> {
    let refuse = |text: String| Err(Error::Invalid(text));
    if !state::is_link_name(&state.name) {
        return refuse(format!(
            "a device in {} cannot be named {}; rename the volume",
            host.root.display(),
            state.name
        ));
    }
    if state.is_device() {
        return Ok(());
    }
    if new.driver.is_some() {
        return refuse("--driver is only for --as device".to_owned());
    }
    if new.options.shared && state.kind == AttachmentKind::Vhost {
        return refuse("a vhost-user disk cannot be --shared; use --migratable".to_owned());
    }
    match host.slot(&state.id).socket_paths(state).iter().find(|link| SocketAddr::from_pathname(link).is_err()) {
        Some(link) => refuse(format!("{} is too long for a Unix socket", link.display())),
        None => Ok(()),
    }
}

/// Returns when the attachment is served. `command` is this executable, for a supervisor.
pub fn attach(Plan { host, mut state, driver, is_persistent }: Plan, command: Command) -> Result<Attachment> {
    if state.is_device() {
        state.driver = Driver::choose(driver)?;
    }
    let slot = host.slot(&state.id);
    let _lock = slot.lock()?;
    if slot.is_detaching() {
        // A `detach` was interrupted.
        stop(&slot, &state)?;
        slot.clear()?;
    }
    let served = bring_up(&host, &slot, &state, command)?;
    if is_persistent {
        host.persistent.write(State { name: served.name.clone(), ..state })?;
    }
    Ok(host.describe(&served))
}

/// Starts the server of the attachment unless it runs, and waits until it serves.
fn bring_up(host: &Host, slot: &Slot, new: &State, mut command: Command) -> Result<State> {
    if let Some(saved) = host.persistent.read(&new.id)? {
        check_same(&saved, new)?;
    }
    let mut has_started = false;
    for _ in 0..POLLS_MAX {
        let running = slot.try_run()?;
        let old = slot.read()?;
        if let Some(old) = old.as_ref().filter(|old| running.is_none() || old.is_resumable()) {
            check_same(old, new)?;
        }
        match (running, old) {
            (None, Some(state)) if state.phase == Phase::Serving => return Ok(state),
            (None, _) => pause(POLL_PERIOD),
            (Some(_), old) if has_started => return Err(failure(slot, old.as_ref().unwrap_or(new))?),
            (Some(running), old) => {
                prepare(host, slot, old, new)?;
                if new.in_service {
                    drop(running);
                    control::ask(host, &Request::Serve(new.id.clone()))?.with_context(|| control::not_running(host))?;
                } else {
                    supervisor::start(&mut command, &new.id, running)?;
                    supervisor::start_clean_up_unit(&host.cluster);
                }
                has_started = true;
            }
        }
    }
    bail!("the attachment is not ready yet; run this command again, or see {}", log_of(new))
}

fn log_of(state: &State) -> String {
    if state.in_service {
        format!("the log of cairn-attach@{}", state.cluster)
    } else {
        format!("its log in {}", supervisor::LOG_DIR)
    }
}

fn check_same(old: &State, new: &State) -> Result<()> {
    let with = |flag: bool| if flag { "with" } else { "without" };
    let difference = if old.cluster != new.cluster {
        format!("from the cluster {}", old.cluster)
    } else if old.read_only != new.read_only {
        if old.read_only { "read-only" } else { "for writing" }.to_owned()
    } else if old.kind != new.kind {
        format!("with --as {}", old.kind.name())
    } else if old.shared != new.shared {
        format!("{} --shared", with(old.shared))
    } else if old.migratable != new.migratable {
        format!("{} --migratable", with(old.migratable))
    } else {
        return Ok(());
    };
    bail!("volume {} is attached {difference}; detach it first", old.name)
}

/// Writes the state for the server that is about to start: that of the attachment which has lost its own, or a new one.
fn prepare(host: &Host, slot: &Slot, old: Option<State>, new: &State) -> Result<()> {
    slot.finish_adoption()?;
    match old {
        Some(old) if old.is_resumable() => return Ok(slot.write(&State { phase: Phase::Resuming, ..old })?),
        Some(mut old) => slot.remove_device(&mut old)?,
        None => {}
    }
    let [link, _] = slot.links(new);
    // Another program has replaced the link of an earlier attachment, and has removed its target since.
    if link.is_symlink() && !link.try_exists()? && !is_name_taken(host, new)? {
        std::fs::remove_file(&link).with_context(|| format!("remove {}", link.display()))?;
    }
    if link.is_symlink() {
        slot.remove()?;
        bail!("{} is the device of another volume; detach that, or rename this volume", link.display());
    }
    Ok(slot.write(new)?)
}

fn is_name_taken(host: &Host, new: &State) -> Result<bool> {
    Ok(state::list(&host.root)?.iter().any(|other| other.name == new.name && other.id != new.id))
}

/// Why the server has ended before the attachment was ready.
fn failure(slot: &Slot, state: &State) -> Result<anyhow::Error> {
    if let Some(failure) = state.failure() {
        slot.remove()?;
        return Ok(failure.into());
    }
    Ok(anyhow!("the server of the attachment has ended; see {}", log_of(state)))
}

/// Ends the server of an attachment, which flushes and gives the lease back.
fn stop(slot: &Slot, state: &State) -> Result<()> {
    slot.ask_to_stop()?;
    for _ in 0..POLLS_MAX {
        if slot.try_run()?.is_some() {
            return Ok(());
        }
        pause(POLL_PERIOD);
    }
    bail!("the server of the attachment does not end; see {}", log_of(state))
}

/// The ids of the attachments of `name` on this host. A failed one may have the name of a later one. `resolve` asks
/// the cluster for the id, which is needed only for a volume that was renamed.
pub fn find(host: &Host, name: &str, resolve: impl FnOnce() -> Result<Option<String>>) -> Result<Vec<String>> {
    let mut all = host.states()?;
    let mut ids = host.persistent.ids()?;
    ids.retain(|id| all.iter().all(|state| state.id != *id));
    // An entry that cannot be read is still found by its id.
    all.extend(ids.iter().filter_map(|id| host.persistent.read(id).ok().flatten()));
    ids.extend(all.iter().map(|state| state.id.clone()));
    all.retain(|state| state.name == name || state.id == name);
    if all.is_empty() && !ids.is_empty() {
        return Ok(resolve()?.into_iter().filter(|id| ids.contains(id)).collect());
    }
    Ok(all.into_iter().map(|state| state.id).collect())
}

/// True while the server of an attachment runs. That deletes its claim when it ends.
pub fn is_served(host: &Host, id: &str) -> bool {
    host.slot(id).try_run().is_ok_and(|lock| lock.is_none())
}

/// Removes an attachment. Without `force`, one that is in use is refused.
pub fn detach(host: &Host, id: &str, force: bool) -> Result<()> {
    let slot = host.slot(id);
    let _lock = slot.lock()?;
    let Some(state) = slot.read()? else {
        host.persistent.remove(id)?;
        return Ok(slot.remove()?);
    };
    let name = &state.name;
    let is_careful = !force && state.failure().is_none();
    if is_careful && !state.is_device() {
        // A connection keeps the path of the socket that accepted it, through every hand-over. Release 0.5.0 had
        // that socket in place of the link.
        for [_, socket] in [slot.socket_paths(&state), slot.links(&state)] {
            users::check_unconnected(&socket, name)?;
        }
        // A guest that still had the disk would have reconnected.
        if is_served(host, id) {
            crate::release_socket(host, name, id)?;
        }
    }
    // While it is open exclusively, nobody can mount it.
    let claim = state.node().filter(|_| !force).map(|node| users::claim(&node, name)).transpose()?;
    if let Some(device) = &claim
        && !slot.is_stopping()
        && slot.try_run()?.is_none()
    {
        let advice = || format!("flush volume {name}; `cairn volume detach --force` gives up what was not written");
        device.sync_all().with_context(advice)?;
    }
    host.persistent.remove(id)?;
    stop(&slot, &state)?;
    drop(claim);
    let failure = slot.read()?.and_then(|state| state.failure());
    slot.remove()?;
    match failure.filter(|_| is_careful) {
        Some(failure) => Err(failure).context(format!("volume {name} is detached, but its last writes may be lost")),
        None => Ok(()),
    }
}
