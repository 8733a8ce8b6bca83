//! From I/O commands to operations on a unit. Reads, writes and flushes need no task; the rare commands get one.

use crate::connection::Connection;
use crate::controller::Controller;
use crate::reservations;
use crate::subsystem::Namespace;
use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_nvme_proto::command::{FUSE_FIRST, FUSE_SECOND};
use cairn_nvme_proto::io::{self, Io};
use cairn_nvme_proto::{Command, Reply, Request, Status, Ticket};
use cairn_target::reservations::Refusal;
use cairn_target::{Abort, Nexus, UnitError};
use std::rc::Rc;

/// The first half of a fused Compare and Write, until the session yields the second, which it does next.
pub(crate) struct FusedCompare {
    ticket: Ticket,
    command: Command,
    offset: u64,
    data: Buf,
}

/// Starts a command of an I/O queue. The connection gets its reply, perhaps before this returns.
pub(crate) fn execute(connection: &Rc<Connection>, controller: &Rc<Controller>, request: Request) {
    let Request { ticket, command, data, .. } = request;
    let namespace = controller.subsystem.namespaces.borrow().get(&command.namespace()).cloned();
    let mut io = io::decode(&command, data, namespace.as_ref().map(|it| it.geometry()).as_ref());
    if let Ok(Io::Block(BlockOp::Write { fua, .. } | BlockOp::WriteZeroes { fua, .. })) = &mut io {
        *fua |= !controller.state.borrow().has_write_cache();
    }
    match (io, namespace, connection.fused.take()) {
        (Ok(Io::Block(BlockOp::Write { offset, data, fua })), Some(namespace), Some(first))
            if (first.command.namespace(), first.offset, first.data.len())
                == (command.namespace(), offset, data.len()) =>
        {
            let op = BlockOp::CompareAndWrite { offset, compare: first.data, data, fua };
            compare_and_write(connection, controller, namespace, op, first.ticket, ticket);
        }
        (io, _, Some(first)) => {
            connection.complete(first.ticket, &Status::ABORTED_FAILED_FUSED.into());
            connection.complete(ticket, &io.err().unwrap_or(Status::INVALID_FIELD).into());
        }
        (Err(status), ..) => connection.complete(ticket, &status.into()),
        (_, None, _) => connection.complete(ticket, &Status::INVALID_NAMESPACE.into()),
        _ if command.fuse() == FUSE_SECOND => connection.complete(ticket, &Status::ABORTED_FAILED_FUSED.into()),
        (Ok(Io::Compare { offset, data }), ..) if command.fuse() == FUSE_FIRST => {
            connection.fused.set(Some(FusedCompare { ticket, command, offset, data }));
        }
        (Ok(Io::Block(op)), Some(namespace), _) => {
            connection.begin_operation(controller);
            let owner = Rc::clone(connection);
            let unit = Rc::clone(&namespace.unit);
            // The completion keeps the volume open if the namespace is removed meanwhile.
            let done = move |result| owner.complete_operation(ticket, &reply(&namespace, result));
            unit.submit(&controller.nexus, op, &connection.abort, Box::new(done));
        }
        (Ok(io), Some(namespace), _) => {
            connection.begin_operation(controller);
            let connection = Rc::clone(connection);
            let controller = Rc::clone(controller);
            tokio::task::spawn_local(async move {
                let outcome = run_steps(&connection.abort, &controller, &namespace, io, command.data_size()).await;
                connection.complete_operation(ticket, &outcome.unwrap_or_else(|error| reply(&namespace, Err(error))));
            });
        }
    }
}

fn compare_and_write(
    connection: &Rc<Connection>,
    controller: &Controller,
    namespace: Rc<Namespace>,
    op: BlockOp,
    compare: Ticket,
    write: Ticket,
) {
    connection.begin_operation(controller);
    let owner = Rc::clone(connection);
    let unit = Rc::clone(&namespace.unit);
    let done = move |result| {
        let first = reply(&namespace, result);
        let second = if first.status == Status::COMPARE_FAILURE { Status::ABORTED_FAILED_FUSED } else { first.status };
        owner.complete(compare, &first);
        owner.complete_operation(write, &second.into());
    };
    unit.submit(&controller.nexus, op, &connection.abort, Box::new(done));
}

async fn run_steps(
    abort: &Abort,
    controller: &Controller,
    namespace: &Namespace,
    io: Io,
    data_size: usize,
) -> Result<Reply, UnitError> {
    let nexus = &controller.nexus;
    match io {
        _ if abort.is_aborted() => return Err(UnitError::Aborted),
        Io::Block(op) => return Ok(reply(namespace, run(namespace, nexus, op, abort).await)),
        Io::Compare { offset, data } => {
            let read = run(namespace, nexus, BlockOp::Read { offset, len: data.len() as u32 }, abort).await?;
            let is_equal = |pieces: &[Buf]| {
                pieces.iter().try_fold(&data[..], |rest, piece| rest.strip_prefix(&piece[..])) == Some(&[])
            };
            if !matches!(read, BlockReply::Data(pieces) if is_equal(&pieces)) {
                return Ok(Status::COMPARE_FAILURE.into());
            }
        }
        Io::Deallocate(ranges) => {
            for (offset, len) in ranges {
                run(namespace, nexus, BlockOp::Discard { offset, len }, abort).await?;
            }
        }
        // Hosts without an identifier cannot be told apart.
        Io::Reservation(_) if controller.host_id == [0; 16] => return Ok(Status::COMMAND_SEQUENCE_ERROR.into()),
        Io::Reservation(command) => namespace.unit.reserve(nexus, reservations::command(command)).await?,
        Io::Report => return Ok(reservations::report(&namespace.unit.reservations().await?, data_size)),
    }
    Ok(Reply::result(0))
}

/// Carries out one operation and waits for it.
pub(crate) async fn run(
    namespace: &Namespace,
    nexus: &Rc<Nexus>,
    op: BlockOp,
    abort: &Abort,
) -> Result<BlockReply, UnitError> {
    if abort.is_aborted() {
        return Err(UnitError::Aborted);
    }
    let (sender, outcome) = tokio::sync::oneshot::channel();
    namespace.unit.submit(nexus, op, abort, Box::new(|result| drop(sender.send(result))));
    outcome.await.unwrap_or(Err(UnitError::Aborted))
}

fn reply(namespace: &Namespace, result: Result<BlockReply, UnitError>) -> Reply {
    let error = match result {
        Ok(BlockReply::Data(pieces)) => return Reply::data(pieces.into_vec()),
        Ok(_) => return Reply::result(0),
        Err(error) => error,
    };
    tracing::debug!("a command for namespace {} failed: {error}", namespace.settings.id);
    Reply::from(match error {
        UnitError::Block(error) => Status::from(&error),
        UnitError::Reservation(Refusal::Conflict) => Status::RESERVATION_CONFLICT,
        UnitError::Reservation(Refusal::TooMany) => Status::INTERNAL_ERROR,
        UnitError::Reservation(_) => Status::INVALID_FIELD,
        UnitError::Unavailable(_) | UnitError::Aborted => Status::INTERNAL_PATH_ERROR,
    })
}
