//! The commands of a connection between its Connect and the proof of its host's secret, and of later proofs.

use crate::admission;
use crate::connection::{Connection, Ending};
use crate::controller::Controller;
use cairn_env_real::panics::isolate;
use cairn_env_real::random_bytes;
use cairn_nvme_proto::auth::{self, Names, Random, Step};
use cairn_nvme_proto::{Connect, Request, Status};
use std::cell::RefCell;
use std::rc::Rc;

pub(crate) struct Authentication {
    machine: RefCell<auth::Authentication>,
    controller: Rc<Controller>,
    connect: Connect,
}

fn random() -> Random {
    Random { challenge: random_bytes(), exponent: random_bytes(), sequence: u32::from_le_bytes(random_bytes()) }
}

impl Authentication {
    pub fn new(controller: Rc<Controller>, connect: Connect) -> Self {
        let names = Names { host_nqn: connect.host_nqn.clone(), subsystem_nqn: connect.subsystem_nqn.clone() };
        Self { machine: RefCell::new(auth::Authentication::new(names)), controller, connect }
    }

    pub fn execute(&self, connection: &Rc<Connection>, Request { ticket, command, data, .. }: Request) {
        let secrets = self.controller.subsystem.secrets_of(&self.connect.host_nqn);
        let Some(secrets) = secrets.filter(|_| auth::carries_message(&command)) else {
            return connection.complete(ticket, &Status::AUTHENTICATION_REQUIRED.into());
        };
        let execute = || self.machine.borrow_mut().execute(&command, &data, &secrets, random);
        let Some((reply, step)) = isolate("an NVMe authentication", execute) else {
            connection.complete(ticket, &Status::INTERNAL_ERROR.into());
            return connection.end(Ending::Panicked);
        };
        connection.complete(ticket, &reply);
        match step {
            Step::Passed if connection.queue().is_none() => {
                if admission::may_still_join(connection, &self.controller, &self.connect) {
                    connection.join(Rc::clone(&self.controller), &self.connect);
                } else {
                    connection.end(Ending::AccessRevoked);
                }
            }
            Step::Passed | Step::Continue => {}
            Step::Failed(failure) => connection.end(Ending::Authentication(failure)),
        }
    }

    /// The connection has ended before it joined. An I/O queue had no part in its controller yet.
    pub fn abandon(&self, ending: Ending) {
        if self.connect.queue_id == 0 {
            self.controller.end(ending);
        }
    }
}
