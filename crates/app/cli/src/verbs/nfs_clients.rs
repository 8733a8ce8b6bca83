//! `cairn nfs client …`: the NFSv4 clients and their locks.

use crate::context::Context;
use crate::exit::coded;
use crate::report::Report;
use crate::table::print_table;
use crate::units::format_time;
use anyhow::Result;
use cairn_admin::Code;
use cairn_command::facts::{Destroys, Facts};
use cairn_nfs::clients::{self, Client, ClientState, HeldLock};
use cairn_service::Handle;
use cairn_types::Timestamp;
use clap::Subcommand;

/// What `cairn nfs client` does.
#[derive(Subcommand, Debug)]
pub enum ClientCommand {
    /// Lists the NFSv4 clients of all servers. Those of version 3 have no state, and are not listed.
    #[command(add = Facts::READS)]
    List,
    /// Shows one client and its locks.
    #[command(add = Facts::READS)]
    Show {
        /// The id of the client.
        id: String,
    },
    /// Takes a client's locks and open files away. It may connect again.
    #[command(add = Facts::changes("DELETE /nfs/clients/{id}", Destroys::Nothing))]
    Evict {
        /// The id of the client.
        id: String,
        /// Does not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
}

/// Runs one of them.
pub fn run(context: &Context, command: &ClientCommand) -> Result<Report> {
    match command {
        ClientCommand::List => Ok(Report::new(list(context)?, |all| print_clients(&all))),
        ClientCommand::Show { id } => Ok(Report::new(find(context, id)?, |client| print_client(&client))),
        ClientCommand::Evict { id, yes } => evict(context, &find(context, id)?, *yes).map(Report::from),
    }
}

fn list(context: &Context) -> Result<Vec<Client>> {
    context.with_cluster(async |client, cluster| Ok(clients::list(&Handle::attach(client, cluster)).await?))
}

fn find(context: &Context, id: &str) -> Result<Client> {
    let found = list(context)?.into_iter().find(|it| it.id == id);
    found.ok_or_else(|| coded(Code::NotFound, format!("no NFS client has the id `{id}`; see `cairn nfs client list`")))
}

fn evict(context: &Context, Client { id, address, locks, .. }: &Client, yes: bool) -> Result<()> {
    let locks = if locks.len() == 1 { "1 lock".to_owned() } else { format!("{} locks", locks.len()) };
    let loss = format!("client at {address} loses its open files and {locks}, and programs that use them may fail");
    crate::confirm::require(yes, &format!("the {loss}")).map_err(crate::confirm::as_usage)?;
    context.with_cluster(async |client, cluster| Ok(clients::evict(&Handle::attach(client, cluster), id).await?))
}

fn print_clients(clients: &[Client]) {
    let row = |it: &Client| {
        let state = match it.state {
            ClientState::Active => "active",
            ClientState::Reclaiming => "reclaiming",
            ClientState::Evicting => "evicting",
            ClientState::ServerDown => "server down",
        };
        let state = state.to_owned();
        let since = format_time(Timestamp::from_secs(it.since));
        [
            it.id.clone(),
            it.address.clone(),
            it.server.clone(),
            state,
            since,
            it.locks.len().to_string(),
            it.name.clone(),
        ]
    };
    print_table(["ID", "ADDRESS", "SERVER", "STATE", "SINCE", "LOCKS", "NAME"], clients.iter().map(row));
}

fn print_client(client: &Client) {
    print_clients(std::slice::from_ref(client));
    let row = |it: &HeldLock| {
        let mode = if it.exclusive { "exclusive" } else { "shared" };
        let end = it.end.map_or("EOF".to_owned(), |end| end.to_string());
        [it.inode.to_string(), mode.to_owned(), it.start.to_string(), end, it.path.clone().unwrap_or("-".to_owned())]
    };
    if !client.locks.is_empty() {
        println!();
        print_table(["INODE", "MODE", "START", "END", "PATH"], client.locks.iter().map(row));
    }
}
