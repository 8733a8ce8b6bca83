//! The lengths of the chunk servers' logs, as this client has heard and reported them.

use super::{Server, Servers, State};
use crate::io::Io;
use cairn_wire::mds::{HeardLog, MdsError, MdsReply};

impl Servers {
    /// The last log position that a server has sent; zero if none.
    pub(crate) fn heard(&self, number: u32) -> HeardLog {
        let Server { cs, boot, heard_lsn: durable, written, .. } = self.servers[number as usize];
        HeardLog { cs, boot, durable, written, now: 0 }
    }

    /// As [`Servers::heard`], if this client has not reported it to the metadata servers yet.
    pub(crate) fn news(&self, number: u32) -> Option<HeardLog> {
        Some(self.heard(number)).filter(|log| log.durable > self.servers[number as usize].reported_lsn)
    }

    /// As [`Servers::news`], of all servers.
    pub(crate) fn unreported_logs(&self) -> Vec<HeardLog> {
        (0..self.servers.len() as u32).filter_map(|number| self.news(number)).collect()
    }

    /// Handles the answer to a log report, which also admits or rejects the server's current process.
    pub(crate) fn on_heard(&mut self, io: &mut Io<'_>, log: &HeardLog, result: &Result<MdsReply, MdsError>) {
        let number = self.number(log.cs);
        let server = self.at(number);
        if log.boot == server.boot && result.is_ok() {
            server.reported_lsn = server.reported_lsn.max(log.durable);
        }
        let State::Judged { link, boot } = server.state else { return };
        if log.now != boot {
            return;
        }
        match result {
            Ok(MdsReply::Done) => {
                server.expected_boot = boot;
                self.greeted(number, link, boot);
            }
            other => self.cut(io, number, &format!("it must not be used: {other:?}")),
        }
    }
}
