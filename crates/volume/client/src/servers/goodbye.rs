//! Skips the timeout for a server that has shut down cleanly. Design: `docs/design/take-over.md`, "Planned stops".

use super::{Server, ServerEvent, Servers, State};
use cairn_stdx::planted;
use cairn_types::{Duration, Instant};

/// Servers that say goodbye within this time of each other may be those of a cluster that shuts down.
const TOGETHER: Duration = Duration::from_secs(1);

impl Server {
    /// Reads are no reason to give a server up: they go to another replica.
    fn holds_up_a_writer(&self) -> bool {
        let mut owners = self.window.iter().flatten().chain(&self.waiting).filter_map(|sent| sent.owner);
        owners.any(|owner| owner.ask.read_part().is_none())
    }

    pub(super) fn is_first_write_since_stop(&self) -> bool {
        self.goodbye.is_some() && self.in_flight + self.waiting.len() == 1 && self.holds_up_a_writer()
    }

    fn may_be_leaving(&self, now: Instant) -> bool {
        let is_up = matches!(self.state, State::Up { .. });
        self.goodbye.is_some_and(|at| is_up || now < at + TOGETHER) || (self.down_since.is_some() && self.is_wanted())
    }
}

impl Servers {
    /// A connection was refused. The usual wait shows whether the others outlive this server, so it is skipped only
    /// while none of them is in doubt.
    pub(super) fn report_if_stopped(&mut self, now: Instant, number: u32) {
        let server = &self.servers[number as usize];
        let is_alone = || self.servers.iter().all(|other| other.cs == server.cs || !other.may_be_leaving(now));
        if server.goodbye.is_some()
            && server.holds_up_a_writer()
            && is_alone()
            && !planted!("stopped_server_is_waited_for")
        {
            self.at(number).reported = Some(now);
            self.events.push_back(ServerEvent::Unreachable(number));
        }
    }
}
