//! A connection from its acceptance to the end of its login.

use super::access::Ends;
use super::connection::{Connection, Ending};
use super::{Shared, socket};
use cairn_env_real::panics::isolate;
use cairn_iscsi_proto::pdu::{HEADER_SIZE, Header};
use cairn_iscsi_proto::{Account, Chap, Established, Gate, Login, LoginError, Step};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

/// The lifetime of a discovery session, in login timeouts.
const DISCOVERY_TIMEOUTS: u32 = 4;

struct Door<'a> {
    server: &'a Shared,
    ends: Ends,
}

impl Gate for Door<'_> {
    fn admit(&self, initiator: &str, target: &str) -> Result<Chap, LoginError> {
        let targets = self.server.targets.borrow();
        let rules = &targets.get(target).ok_or(LoginError::NotFound)?.rules;
        rules.admit(initiator, self.ends)?;
        let sessions = self.server.sessions.borrow();
        // An initiator whose connection broke may need to replace its session.
        let has_session = || sessions.values().any(|it| it.login.initiator == initiator);
        if sessions.len() >= self.server.limits.sessions_max + usize::from(has_session()) {
            return Err(LoginError::OutOfResources);
        }
        Ok(rules.chap())
    }

    fn account(&self, target: Option<&str>, user: &str) -> Option<Account> {
        let targets = self.server.targets.borrow();
        let mut candidates = targets.iter().filter(|(name, _)| target.is_none_or(|target| target == *name));
        candidates.find_map(|(_, target)| target.rules.account(user).cloned())
    }
}

/// Starts the task of an accepted connection.
pub(super) fn start(server: &Rc<Shared>, stream: TcpStream) {
    let Ok(ends) = socket::prepare(&stream, server.limits.local_users) else { return };
    let id = server.connection_count.replace(server.connection_count.get() + 1);
    let close = Rc::new(Notify::new());
    evict_if_full(server);
    server.pending.borrow_mut().insert(id, (ends.peer.ip(), Rc::clone(&close)));
    let server = Rc::clone(server);
    cairn_env_real::spawn_local(async move {
        let session = tokio::select! {
            biased;
            () = close.notified() => None,
            session = establish(&server, id, stream, ends) => session,
        };
        server.pending.borrow_mut().remove(&id);
        let Some(session) = session else { return };
        server.sessions.borrow_mut().insert(id, Rc::clone(&session));
        server.sessions_changed.notify_one();
        // The configuration may have changed since the login began.
        session.reconfigure();
        session.run().await;
        server.sessions.borrow_mut().remove(&id);
        server.progress.notify_waiters();
    });
}

/// Connections that never log in must not lock others out.
fn evict_if_full(server: &Shared) {
    let mut pending = server.pending.borrow_mut();
    if pending.len() < server.limits.pending_max {
        return;
    }
    let mut by_address = BTreeMap::new();
    for (id, (address, _)) in pending.iter() {
        by_address.entry(*address).or_insert((0, *id)).0 += 1;
    }
    let oldest = by_address.into_values().max_by_key(|&(count, id)| (count, std::cmp::Reverse(id)));
    if let Some((address, close)) = oldest.and_then(|(_, id)| pending.remove(&id)) {
        server.warn(format_args!("too many logins are in progress; closing the oldest one from {address}"));
        close.notify_one();
    }
}

/// Returns a normal session. A discovery session is served here.
async fn establish(server: &Rc<Shared>, id: u64, mut stream: TcpStream, ends: Ends) -> Option<Rc<Connection>> {
    let handle = (id % u64::from(u16::MAX)) as u16 + 1;
    let mut login = Login::new(server.port, handle, cairn_env_real::random_bytes());
    let limit = server.limits.login_timeout;
    let reason = match timeout(limit, converse(&Door { server, ends }, &mut stream, &mut login)).await {
        Ok(Ok(Ok(established))) => {
            let connection = Connection::new(server, stream, ends, established);
            if connection.login.target.is_some() {
                return Some(connection);
            }
            let _ = timeout(limit * DISCOVERY_TIMEOUTS, connection.run()).await;
            return None;
        }
        Ok(Ok(Err(error))) => error.to_string(),
        // Health checks connect and leave.
        Ok(Err(_)) => return None,
        Err(_) => format!("it did not end within {limit:?}"),
    };
    let Established { initiator, target, .. } = login.session();
    let target = target.as_deref().unwrap_or_default();
    server.warn(format_args!("login of {initiator:?} from {} to {target:?} failed: {reason}", ends.peer));
    None
}

async fn converse(
    door: &Door<'_>,
    stream: &mut TcpStream,
    login: &mut Login,
) -> std::io::Result<Result<Established, LoginError>> {
    loop {
        let mut header = Header([0; HEADER_SIZE]);
        stream.read_exact(&mut header.0).await?;
        let mut body = vec![0; Login::body_size(&header)];
        stream.read_exact(&mut body).await?;
        let Some((response, step)) = isolate("an iSCSI login", || login.step(&header, &body, door)) else {
            return Err(std::io::Error::other("the parser has panicked"));
        };
        if let Step::Done(established) = &step {
            retire_predecessors(door.server, established).await;
        }
        stream.write_all(&response).await?;
        match step {
            Step::Continue => {}
            Step::Done(established) => return Ok(Ok(established)),
            Step::Failed(error) => return Ok(Err(error)),
        }
    }
}

/// Session reinstatement (RFC 7143, section 6.3.5). Some initiators reconnect with a new ISID, so this also waits for
/// the initiator's other sessions that are closing.
async fn retire_predecessors(server: &Shared, new: &Established) {
    let is_related = |old: &Connection| old.login.initiator == new.initiator && old.login.target == new.target;
    let are_gone = || {
        let related: Vec<_> = server.sessions().into_iter().filter(|old| is_related(old)).collect();
        for old in related.iter().filter(|old| old.login.isid == new.isid) {
            old.close(Ending::Closed("the initiator has logged in again"));
        }
        !related.iter().any(|old| old.is_closing())
    };
    server.wait_until(are_gone).await;
}
