//! The command line: arguments, one file per verb, screens.
//!
//! Data goes to stdout, everything else to stderr. `-o json` works everywhere. Exit codes: 0 done, 1 failed (the reason
//! is on stderr), 2 the arguments make no sense, 3 no metadata server answers, 4 authentication failed. Start at
//! [`main`]; [`Verb`] is the tree of commands, and each returns a [`Report`].

#[macro_use]
extern crate cairn_command;

pub mod aliases;
mod audit;
mod daemon;
mod error_code;
mod existing;
mod guess;
mod help;
mod invocation;
mod mounted_paths;
mod output;
mod password;
mod readiness;
mod table;
mod thing;
mod tree;
pub mod verbs;

pub use cairn_bench as bench;
pub use cairn_command::report::Report;
pub use cairn_command::{Output, address, context, quote, units};
pub use cairn_quickstart as quickstart;
pub use verbs::Verb;

use cairn_command::{confirm, exit, input, report};
use clap::{FromArgMatches, Parser};
use invocation::Invocation;
use units::size;

/// Cairn pools the disks of ordinary servers into replicated block volumes and a shared file system.
#[derive(Parser, Debug)]
#[command(name = "cairn", version, about, propagate_version = true, arg_required_else_help = true)]
#[command(mut_subcommands = existing::add_flag)]
pub struct Cli {
    /// Cluster to use. Default: CAIRN_CLUSTER, or the only cluster that this host knows.
    #[arg(short = 'c', long, global = true, value_name = "NAME")]
    pub cluster: Option<String>,
    /// Metadata servers to use instead of those in bs.list, separated by commas.
    #[arg(long, global = true, value_name = "ADDR", value_delimiter = ',')]
    pub mds_addr: Vec<String>,
    /// Output format.
    #[arg(short = 'o', long, global = true, value_enum, default_value = "text")]
    pub output: Output,
    /// Finds the volume in any member of the multi-cluster; commands that serve it move it here. Write it before the
    /// command.
    #[arg(short = 'M', long)]
    pub multi_cluster: bool,
    /// Runs the command through a multi-system manager, as the user of CAIRN_MSM_TOKEN. Write it before the command.
    #[arg(long, value_name = "ADDR", conflicts_with = "multi_cluster")]
    pub msm: Option<String>,
    /// Tells a bridge to refuse the command unless it only reads.
    #[arg(long, hide = true)]
    pub as_viewer: bool,
    /// Tells a bridge to refuse the command if it needs the role admin.
    #[arg(long, hide = true)]
    pub as_operator: bool,
    /// The command.
    #[command(subcommand)]
    pub verb: Verb,
}

impl context::GlobalOptions for Cli {
    fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    fn mds_addr(&self) -> &[String] {
        &self.mds_addr
    }

    fn output(&self) -> Output {
        self.output
    }
}

/// The whole program; gives the exit code.
pub fn main() -> i32 {
    cairn_env_real::log::init();
    // One multicast packet reaches all metadata servers, and their announcements are only hints.
    cairn_env_real::panics::stop_process_on_panic(&[cairn_discovery::ZEROCONF_THREAD]);
    daemon::protect_mount();
    let code = run();
    cairn_env_real::log::drain();
    code
}

fn run() -> i32 {
    // `mount -t fuse.cairn` runs us as a mount helper with its own way of giving arguments.
    if let Some(code) = verbs::mount::run_as_mount_helper() {
        return code;
    }
    let typed = verbs::mount::with_mount_options(std::env::args_os());
    if help::is_request_for_all(&typed) {
        help::print_all();
        return exit::DONE;
    }
    let mut invocation = match Invocation::parse(&typed) {
        Ok(invocation) => invocation,
        Err(error) => return output::print_parser_error(&error, &typed),
    };
    if let Some(change) = invocation.change.take() {
        cairn_command::audit::arm(change);
    }
    daemon::protect(invocation.facts.life);
    verbs::clusters::multi::set_own_words(&invocation.words);
    output::run(&invocation, || readiness::run(invocation.facts.life, &|| dispatch(&invocation)))
}

/// Runs the command in the cluster that it is for.
fn dispatch(invocation: &Invocation) -> anyhow::Result<Report> {
    let cli = &invocation.cli;
    let context = context::Context::new(cli);
    if let Some(address) = &cli.msm {
        return existing::through_manager(&invocation.matches, verbs::msm::route(&context, address, &cli.verb));
    }
    if cli.multi_cluster
        && let Some(report) = verbs::clusters::multi::route(&context, &cli.verb)?
    {
        return Ok(report);
    }
    // The mounts of this host mean nothing to a user elsewhere.
    let directories = if cairn_command::audit::is_requested_remotely() { &[][..] } else { &invocation.directories };
    let (context, translations) = mounted_paths::translate(&context, directories, invocation.is_destructive)?;
    if translations.is_empty() {
        return existing::unless_found(&context, &invocation.matches, &cli.verb);
    }
    let matches = invocation.translated(&translations)?;
    existing::unless_found(&context, &matches, &Cli::from_arg_matches(&matches)?.verb)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_arguments_are_consistent() {
        use clap::CommandFactory;
        super::Cli::command().debug_assert();
    }
}
