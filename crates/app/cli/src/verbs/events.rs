//! `cairn event`: shows and follows the event log.

use super::cluster::utc;
use crate::context::{Context, block_on_config};
use crate::quote::escape;
use crate::report::{Listing, Report, Stream};
use crate::thing::Thing;
use anyhow::Result;
use cairn_admin::access::Role;
use cairn_admin::audit::index;
use cairn_admin::audit::search::{self, Filter, Search};
use cairn_admin::events::{self, severity_word};
use cairn_admin::syslog::{self, AuditSyslog};
use cairn_client::LocalClient;
use cairn_command::facts::{Api, Destroys, Facts, Mark, Stdout};
use cairn_service::Handle;
use cairn_types::Timestamp;
use cairn_wire::mds::{ClusterEvent, MdsError, SessionKind, ask};
use clap::{Args, Subcommand};
use serde_json::json;
use std::cell::Cell;

const EVENT: Thing = Thing::new("event", "event").by(&["number"]);

/// How often a follower asks. Unlike the change feed, asking works on a cluster of any level.
const FOLLOW_PERIOD: std::time::Duration = std::time::Duration::from_millis(250);

/// Commands for the event log.
#[derive(Subcommand, Debug)]
pub enum EventCommand {
    /// Shows the event log.
    #[command(add = Facts::READS.stdout(Stdout::Stream))]
    List(GetEventArgs),
    /// Shows one event.
    #[command(add = Facts::READS)]
    Show {
        /// Number of the event.
        number: String,
    },
    /// Shows where the audit log is sent, or changes that.
    #[command(add = Facts::READS)]
    Syslog {
        /// `tcp://HOST:PORT`, `udp://HOST:PORT`, `local` for the host of the agent that sends, or `off`.
        #[arg(long, value_name = "DESTINATION", add = Mark::Changes(Api::Route("PATCH /syslog"), Destroys::Nothing))]
        to: Option<String>,
    },
}

/// Options of `event list`.
#[derive(Args, Debug)]
pub struct GetEventArgs {
    /// Shows only events after this event number.
    #[arg(long, default_value_t = 0)]
    after: u64,
    /// Shows at most this many of the newest events.
    #[arg(short = 'n', long, default_value_t = 100)]
    count: u32,
    /// Shows only events with this code. MDS-3005, for example, is the history of space usage.
    #[arg(long)]
    code: Option<String>,
    /// Shows only audit events: who has changed what, and who was refused.
    #[arg(long)]
    audit: bool,
    /// Shows only audit events that name this volume, user, bucket or other object, in full.
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Shows only audit events of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Shows only audit events with this action, such as create, set or delete.
    #[arg(long, value_name = "VERB", value_parser = parse_action)]
    action: Option<String>,
    /// Shows only audit events from this time on, such as 2026-12-29 or 2026-12-29T14:30 in UTC.
    #[arg(long, value_name = "TIME", value_parser = crate::units::time)]
    since: Option<Timestamp>,
    /// Shows only audit events before this time.
    #[arg(long, value_name = "TIME", value_parser = crate::units::time)]
    until: Option<Timestamp>,
    /// Keeps running, and prints new events as they happen.
    #[arg(short = 'f', long)]
    follow: bool,
}

fn parse_action(verb: &str) -> Result<String, String> {
    search::parse_action(verb).map_err(|error| error.to_string())
}

pub fn run(context: &Context, command: &EventCommand) -> Result<Report> {
    match command {
        EventCommand::List(args) => list(context, args),
        EventCommand::Show { number } => {
            let after = crate::thing::number_in(number).unwrap_or(0).saturating_sub(1);
            let events = context.block_on(async |client| page(&client, after).await)?;
            EVENT.show(events.iter().take(1).map(describe), number)
        }
        EventCommand::Syslog { to } => {
            let status = context.with_cluster(async |client, cluster| {
                let local = cairn_admin::Local { client: client.clone(), cluster: cluster.clone() };
                if let Some(destination) = to {
                    syslog::set(&local, destination).await?;
                }
                Ok(syslog::status(&local).await?)
            })?;
            Ok(Report::new(status, print_syslog))
        }
    }
}

fn print_syslog(status: AuditSyslog) {
    let Some(destination) = status.destination else {
        return println!("The audit log is not sent to syslog; name a server with --to.");
    };
    println!("Destination: {destination}");
    if let Some(since_ns) = status.waiting_since_ns {
        println!("Not sent yet: the events since {} UTC; an agent sends them", utc(Timestamp::from_nanos(since_ns)));
    }
    if let Some(error) = status.error {
        println!("Last error: {}", escape(&error));
    }
}

fn list(context: &Context, args: &GetEventArgs) -> Result<Report> {
    // Printing may block for longer than a session lasts, and a follower must not hold up an upgrade.
    let kind = if args.follow { SessionKind::Admin } else { SessionKind::Client };
    block_on_config(context.client_config(kind, "command line")?, async |client| {
        let mut after = args.after;
        let events = read(&client, args, &mut after).await?;
        if !args.follow {
            return Ok(listing().report(events));
        }
        let mut stream = listing().stream_lines(context.json());
        stream.print(&events);
        tokio::select! {
            outcome = super::nbd::stop_signal() => outcome?,
            outcome = follow(&mut stream, &client, args, after) => outcome?,
        }
        Ok(stream.finish())
    })
}

/// Prints the events that come after a number, also through outages of the metadata servers.
async fn follow(
    stream: &mut Stream<ClusterEvent>,
    client: &LocalClient,
    args: &GetEventArgs,
    mut after: u64,
) -> Result<()> {
    loop {
        tokio::time::sleep(FOLLOW_PERIOD).await;
        let page = match page(client, after).await {
            Err(error) if matches!(error.downcast_ref(), Some(MdsError::Unavailable(_) | MdsError::Unknown)) => {
                eprintln!("warning: {error}; still trying");
                continue;
            }
            page => page?,
        };
        if let Some(first) = page.first().filter(|first| first.number - 1 > after) {
            eprintln!("warning: {} events left the log before they could be read", first.number - 1 - after);
        }
        after = page.last().map_or(after, |last| last.number);
        let mut wanted = Vec::from_iter(page.into_iter().filter(|event| args.wants(event)));
        if !args.filter().is_empty() {
            let entries = search::select(client, &args.filter(), wanted, Role::Admin).await?;
            wanted = entries.into_iter().map(|(event, _)| event).collect();
        }
        stream.print(&wanted);
    }
}

impl GetEventArgs {
    fn filter(&self) -> Filter {
        Filter {
            object: self.object.clone(),
            user: self.user.clone(),
            action: self.action.clone(),
            since: self.since,
            until: self.until,
        }
    }

    fn wants(&self, event: &ClusterEvent) -> bool {
        self.code.as_deref().is_none_or(|code| event.code.eq_ignore_ascii_case(code))
            && (!self.audit || events::is_audit(event))
    }
}

fn listing() -> Listing<ClusterEvent> {
    Listing { heading: format!("{:<19} {:<3} {:<7} {:<8} MESSAGE", "TIME", "SYS", "SEV", "CODE"), row, describe }
}

fn system(event: &ClusterEvent) -> &str {
    event.code.split('-').next().unwrap_or_default()
}

fn describe(event: &ClusterEvent) -> serde_json::Value {
    json!({
        "number": event.number, "wall_ns": event.wall_ns, "sys": system(event),
        "severity": severity_word(event.severity), "code": event.code, "text": event.text,
    })
}

fn row(event: &ClusterEvent) -> String {
    let sys = system(event);
    let severity = severity_word(event.severity);
    format!(
        "{} {sys:<3} {severity:<7} {:<8} {}",
        utc(Timestamp::from_nanos(event.wall_ns)),
        event.code,
        escape(&event.text)
    )
}

async fn page(client: &LocalClient, after: u64) -> Result<Vec<ClusterEvent>> {
    Ok(client.ask(ask::Events { after, limit: 1000 }).await?)
}

/// The newest of the events asked for. It advances `after` to the end of the log.
async fn read(client: &LocalClient, args: &GetEventArgs, after: &mut u64) -> Result<Vec<ClusterEvent>> {
    *after = events::newest_number(client).await?.max(args.after);
    if !args.filter().is_empty() {
        return search_audit(client, args, after.saturating_add(1)).await;
    }
    let count = args.count as usize;
    // Below the first gap there are only audit events, and there may be millions.
    let ends_at_gap = args.code.as_deref().is_some_and(|code| !code.to_ascii_uppercase().starts_with("API-"));
    let floor = Cell::new(args.after);
    let previous = Cell::new(*after);
    // An event up to the floor counts as found, which ends the search there.
    let is_found = |event: &ClusterEvent| {
        if ends_at_gap && previous.replace(event.number) > event.number + 1 {
            floor.set(floor.get().max(event.number));
        }
        args.wants(event) || event.number <= floor.get()
    };
    let mut newest = Vec::new();
    let mut end = Some(after.saturating_add(1));
    while newest.len() < count && end.is_some_and(|end| end > floor.get()) {
        let (found, next) = events::search(client, end, true, count - newest.len(), is_found).await?;
        newest.extend(found.into_iter().filter(|event| event.number > floor.get()));
        end = next;
    }
    newest.reverse();
    Ok(newest)
}

/// The newest matching audit events below the number `end`, oldest first.
async fn search_audit(client: &LocalClient, args: &GetEventArgs, end: u64) -> Result<Vec<ClusterEvent>> {
    let store = Handle::attach(client, &cairn_export::attach(client)).store();
    let count = args.count as usize;
    let mut request = Search { filter: args.filter(), from: Some(end), newest_first: true };
    let mut has_index = true;
    let mut newest = Vec::new();
    while newest.len() < count && request.from.is_some_and(|from| from > args.after) {
        let indexed = if has_index { index::ask(&store, &request).await } else { None };
        has_index = indexed.is_some();
        let (entries, next) = search::page(client, &request, indexed, count - newest.len(), Role::Admin).await?;
        let found = entries.into_iter().map(|(event, _)| event);
        newest.extend(found.filter(|event| event.number > args.after && args.wants(event)));
        request.from = next;
    }
    newest.reverse();
    Ok(newest)
}
