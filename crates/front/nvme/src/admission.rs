//! The Connect command: which controller a connection joins, if any.

use crate::connection::Connection;
use crate::controller::Controller;
use crate::subsystem::Subsystem;
use cairn_nvme_proto::{Connect, ConnectField, DISCOVERY_NQN, Reply, Request, Status, auth};
use std::rc::{Rc, Weak};

/// The reply to a refused Connect, and the reason for the log.
type Refusal = (Reply, String);

/// Handles a command on a connection that has no queue yet.
pub(crate) fn connect(connection: &Rc<Connection>, Request { ticket, command, data, .. }: Request) {
    let connect = match Connect::decode(&command, &data) {
        Ok(connect) => connect,
        Err(reply) => return connection.complete(ticket, &reply),
    };
    if connection.is_connecting.replace(true) {
        return connection.complete(ticket, &Status::COMMAND_SEQUENCE_ERROR.into());
    }
    let connection = Rc::clone(connection);
    tokio::task::spawn_local(async move {
        connection.server.wait_until(|| connection.has_ended() || !has_old_operations(&connection, &connect)).await;
        if connection.has_ended() {
            return;
        }
        match admit(&connection, &connect) {
            Ok(controller) if controller.subsystem.has_secrets() => {
                let reply = Reply::result(u64::from(controller.id) | auth::REQUIRED);
                connection.require_authentication(controller, connect);
                connection.complete(ticket, &reply);
            }
            Ok(controller) => {
                let reply = Reply::result(controller.id.into());
                connection.join(controller, &connect);
                connection.complete(ticket, &reply);
            }
            // `is_connecting` stays set: a connection gets one attempt, and so one line in the log.
            Err((reply, reason)) => {
                let Connect { host_nqn, subsystem_nqn, .. } = &connect;
                tracing::warn!("refused host {host_nqn} at {} for {subsystem_nqn}: {reason}", connection.peer);
                connection.complete(ticket, &reply);
            }
        }
    });
}

/// True while an ended queue of the same host has operations in progress, which could overtake the new queue's.
fn has_old_operations(connection: &Connection, connect: &Connect) -> bool {
    if connection.server.draining_operations.get() == 0 {
        return false;
    }
    let is_same = |it: &Controller| it.host_nqn == connect.host_nqn && it.subsystem.nqn == connect.subsystem_nqn;
    let connections = connection.server.connections.borrow();
    connections.values().any(|old| old.is_draining() && old.queue().is_some_and(|queue| is_same(&queue.controller)))
}

fn refusal(reply: impl Into<Reply>, reason: &str) -> Refusal {
    (reply.into(), reason.to_owned())
}

fn admit(connection: &Connection, connect: &Connect) -> Result<Rc<Controller>, Refusal> {
    let server = &connection.server;
    let subsystem = match connect.subsystem_nqn.as_str() {
        DISCOVERY_NQN => Some(Rc::clone(&server.discovery)),
        nqn => server.subsystems.borrow().get(nqn).cloned(),
    };
    let subsystem = subsystem.ok_or_else(|| refusal(ConnectField::SubsystemNqn, "there is no such subsystem"))?;
    let access = subsystem.check_access(&connect.host_nqn, connection);
    access.map_err(|reason| refusal(Status::CONNECT_INVALID_HOST, &reason))?;
    if connect.lacks_keep_alive() {
        return Err(refusal(Status::KEEP_ALIVE_INVALID, "it has no keep-alive timeout; connect with one"));
    }
    let busy = |reason| refusal(Status::CONNECT_CONTROLLER_BUSY, reason);
    if !subsystem.is_online.get() {
        return Err(busy("the subsystem is stopped or still starting"));
    }
    if subsystem.has_secrets() && subsystem.secrets_of(&connect.host_nqn).is_none() {
        return Err(busy("its secret is not known here; see `cairn nvme set-secret`"));
    }
    if connect.queue_id != 0 {
        return controller_of(&subsystem, connect);
    }
    let id = subsystem.allocate_controller_id(server.config.port);
    let id = id.ok_or_else(|| busy("all controller ids are in use"))?;
    Ok(Controller::new(Rc::clone(server), subsystem, id, connect))
}

/// Checks an admitted connection again, after its host has authenticated.
pub(crate) fn may_still_join(connection: &Connection, controller: &Controller, connect: &Connect) -> bool {
    let subsystem = &controller.subsystem;
    let is_free = connect.queue_id == 0 || controller_of(subsystem, connect).is_ok();
    is_free && !controller.has_ended.get() && subsystem.check_access(&connect.host_nqn, connection).is_ok()
}

fn controller_of(subsystem: &Subsystem, connect: &Connect) -> Result<Rc<Controller>, Refusal> {
    let controller = subsystem.controllers.borrow().get(&connect.controller_id).and_then(Weak::upgrade);
    let controller = controller.filter(|it| it.host_nqn == connect.host_nqn && it.host_id == connect.host_id);
    // Without Do Not Retry: the controller may have ended while its host was still connecting queues.
    let unknown = Reply { status: Status::CONNECT_INVALID_PARAMETERS.retryable(), ..ConnectField::ControllerId.into() };
    let controller = controller.ok_or_else(|| refusal(unknown, "it has no controller with that id"))?;
    let io_queues = controller.state.borrow().io_queues();
    let is_taken = controller.queues.borrow().get(&connect.queue_id).and_then(Weak::upgrade);
    if io_queues == 0 {
        Err(refusal(Status::COMMAND_SEQUENCE_ERROR, "the controller is not ready for I/O queues"))
    } else if connect.queue_id > io_queues {
        Err(refusal(ConnectField::QueueId, "the queue id is too high"))
    } else if is_taken.is_some_and(|queue| !queue.has_ended()) {
        Err(refusal(Status::COMMAND_SEQUENCE_ERROR, "the queue is connected already"))
    } else {
        Ok(controller)
    }
}
