//! `cairn node harden` and `accept-unsafe`, and the warning that other commands give about an unsafe setting.

use crate::context::Context;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::hardening::{self, Hardening, UnsafeSetting};
use cairn_command::facts::{Destroys, Facts};
use cairn_service::Store;
use clap::Subcommand;

/// The subcommands of `cairn node` about unsafe settings.
#[derive(Subcommand, Debug)]
pub enum HardeningCommand {
    /// Switches on TLS and the trash, wraps the secrets, disables the password, and refuses new unsafe exports.
    ///
    /// Hosts then join by invitation. Programs that have the password but no host key are disconnected.
    #[command(add = Facts::changes("PUT /security/hardening", Destroys::Nothing))]
    Harden,
    /// Allows an unsafe setting, without a warning or an alert.
    #[command(add = Facts::changes("PUT /security/hardening/{setting}", Destroys::Nothing))]
    AcceptUnsafe {
        /// The setting. `cairn explain unsafe-setting` shows those in use.
        #[arg(value_parser = UnsafeSetting::ALL.map(|setting| setting.name))]
        setting: String,
        /// No longer allows it.
        #[arg(long)]
        undo: bool,
    },
}

pub fn run(context: &Context, command: &HardeningCommand) -> Result<Report> {
    let state = context.with_local(async |local| {
        Ok(match command {
            HardeningCommand::Harden => hardening::harden(local).await?,
            HardeningCommand::AcceptUnsafe { setting, undo } => hardening::set_accepted(local, setting, !undo).await?,
        })
    })?;
    Ok(Report::new(state, |state| {
        let accepted = if state.accepted.is_empty() { "none".to_owned() } else { state.accepted.join(", ") };
        println!("hardened: {}; accepted: {accepted}", if state.hardened { "yes" } else { "no" });
        eprintln!("`cairn explain unsafe-setting` shows what is left");
    }))
}

/// Warns of a setting that is now in use, unless it is known to be accepted.
pub(super) async fn warn(store: &Store, setting: UnsafeSetting) {
    if !Hardening::read(store).await.is_ok_and(|hardening| hardening.accepts(setting)) {
        eprintln!("warning: {}", setting.advice());
    }
}
