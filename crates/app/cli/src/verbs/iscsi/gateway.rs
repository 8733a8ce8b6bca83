//! `cairn iscsi gateway`.

use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts};
use cairn_iscsi::config;
use cairn_service::Handle;
use clap::Subcommand;

const GATEWAY: Thing = Thing::new("iscsi gateway", "gateway").by(&["port", "host"]);

/// The subcommands of `cairn iscsi gateway`.
#[derive(Subcommand, Debug)]
pub enum GatewayCommand {
    /// Lists the gateways.
    #[command(add = Facts::READS)]
    List,
    /// Shows a gateway.
    #[command(add = Facts::READS)]
    Show {
        /// Its port id, or the name of its host.
        gateway: String,
    },
    /// Removes a stopped gateway, so that new attachments no longer get its portals. It returns if it starts again.
    #[command(add = Facts::changes("DELETE /iscsi/gateways/{port}", Destroys::Nothing))]
    Delete {
        /// Its port id.
        port: u16,
    },
}

pub(super) async fn run(handle: &Handle, command: &GatewayCommand) -> Result<Report> {
    match command {
        GatewayCommand::List => Ok(Report::new(config::gateways(handle).await?, |gateways| {
            let rows = gateways.into_iter().map(|gateway| {
                let state = if gateway.up { "up" } else { "down" };
                [gateway.port.to_string(), state.to_owned(), gateway.host, gateway.addresses.join(" ")]
            });
            print_table(["PORT", "STATE", "HOST", "ADDRESSES"], rows);
        })),
        GatewayCommand::Show { gateway } => GATEWAY.show(config::gateways(handle).await?, gateway),
        GatewayCommand::Delete { port } => Ok(config::delete_gateway(handle, *port).await?.into()),
    }
}
