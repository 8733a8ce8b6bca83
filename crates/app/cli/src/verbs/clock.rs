//! `cairn clock`: the time by which things expire.

use super::cluster::utc;
use crate::confirm;
use crate::context::Context;
use crate::report::Report;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::clocks::{self, ClockReport, WrongClock, describe_offset};
use cairn_command::facts::{Destroys, Facts};
use cairn_types::Timestamp;

/// What is done about the clocks.
#[derive(clap::Subcommand, Debug)]
pub enum ClockCommand {
    /// Shows the time on which the metadata servers agree, and the hosts whose clocks are wrong.
    #[command(add = Facts::READS)]
    Show,
    /// Confirms that time after a step of all clocks. Whatever is overdue by it is then deleted.
    #[command(add = Facts::changes("POST /clock/confirm", Destroys::Named))]
    Confirm {
        /// Do not ask.
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

pub fn run(context: &Context, command: &ClockCommand) -> Result<Report> {
    let report = context.with_local(async |local| Ok(clocks::report(local).await?))?;
    let ClockCommand::Confirm { yes } = command else { return Ok(Report::new(report, print)) };
    if let Some(agreed_ns) = report.agreed_ns {
        if report.step_seconds.is_none() {
            return Ok(Report::done().notes(["the clocks have not stepped, so there is nothing to confirm".to_owned()]));
        }
        let time = utc(Timestamp::from_nanos(agreed_ns));
        confirm::require(*yes, &format!("the agreed time is {time}, and all that is overdue by then is deleted"))?;
    }
    context.with_local(async |local| Ok(clocks::confirm(local).await?))?;
    Ok(Report::done().notes(["the time is confirmed".to_owned()]))
}

fn print(report: ClockReport) {
    if let Some(agreed_ns) = report.agreed_ns {
        println!("the agreed time is {}", utc(Timestamp::from_nanos(agreed_ns)));
    }
    if let Some(hold) = &report.hold {
        println!("nothing expires, because {hold}");
    }
    if !report.wrong.is_empty() {
        let row = |clock: &WrongClock| [clock.host.clone(), describe_offset(clock.offset_seconds)];
        print_table(["HOST", "CLOCK"], report.wrong.iter().map(row));
    }
}
