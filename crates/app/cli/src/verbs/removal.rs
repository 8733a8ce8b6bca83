//! What removing a chunk server would mean: `cs delete --dry-run`, and the list behind a refused `cs delete -f`.

use crate::context::Context;
use crate::exit;
use crate::quote::escape;
use crate::report::Report;
use anyhow::Result;
use cairn_admin::servers::Removal;
use cairn_hosts::procedures::stores::examine;
pub use cairn_hosts::procedures::stores::{check_drain, check_drop as check};
pub use cairn_hosts::procedures::waits::against_drain;
use cairn_types::CsId;

/// Drops a server at once, and lists the data that is at stake.
pub(super) fn drop_server(context: &Context, cs: CsId, lose_data: bool) -> Result<()> {
    context.block_on(async |client| {
        let removal = Removal::examine(&client, cs).await?;
        if lose_data {
            print_declared_lost(&removal, cs)
        } else {
            removal.lost.iter().for_each(|lost| eprintln!("{lost}"))
        }
        Ok(removal.drop_server(&client, lose_data).await?)
    })
}

/// Lists what is lost with a server that is dropped whatever it holds: nobody can ask for that afterwards.
pub fn tell_given_up(context: &Context, cs: CsId) -> Result<()> {
    examine(context, cs).map(|removal| print_declared_lost(&removal, cs))
}

fn print_declared_lost(removal: &Removal, cs: CsId) {
    if !removal.declared_lost().is_empty() {
        eprintln!("declared lost with {cs}; the lost data of these is unreadable until it is overwritten:");
        removal.declared_lost().iter().for_each(|lost| eprintln!("{lost}"));
    }
}

/// Shows what a removal would mean; the exit code is that of the real one.
pub fn show(context: &Context, cs: CsId, force: bool, lose_data: bool) -> Result<Report> {
    let plan = examine(context, cs)?.plan(force, lose_data);
    let code = if plan.refused.is_some() { exit::FAILED } else { exit::DONE };
    Ok(Report::new(plan, move |plan| {
        if force {
            let lost: u64 = plan.lost.iter().map(|lost| lost.only_copy + lost.others_unreachable).sum();
            println!(
                "{cs} would be dropped at once; {} chunks would be rebuilt from other replicas",
                plan.chunks - lost
            );
            plan.lost.iter().for_each(|lost| println!("lost: {}", escape(&lost.to_string())));
        } else {
            println!(
                "{} chunks would be moved from {cs} to other servers; it is dropped when none is left",
                plan.chunks
            );
            plan.waits_for.iter().for_each(|line| println!("{}", escape(line)));
        }
        match plan.refused {
            Some(why) => println!("it would be refused: {}", escape(&why)),
            None => println!("it would not be refused; nothing was changed"),
        }
    })
    .exit(code))
}
