//! The command line: arguments, one file per verb, screens.
//!
//! Data goes to stdout, everything else to stderr. `-o json` works everywhere. Exit codes: 0 done, 1 failed (the reason
//! is on stderr), 2 the arguments make no sense, 3 no metadata server answers, 4 authentication failed. Start at
//! [`main`].

#[macro_use]
extern crate cairn_command;

mod audit;
mod confirm;
mod daemon;
mod help;
mod output;
mod password;
mod spelling;
mod table;
pub mod verbs;

pub use cairn_bench as bench;
pub use cairn_command::{Output, address, context, quote, units};
pub use cairn_quickstart as quickstart;

use cairn_command::exit;
use clap::{Parser, Subcommand};
use units::size;

/// Cairn pools the disks of ordinary servers into replicated block volumes and a shared file system.
#[derive(Parser, Debug)]
#[command(name = "cairn", version, about, propagate_version = true, arg_required_else_help = true)]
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

/// The commands. `spelling` gives some of them the names that the help shows.
#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Starts a test cluster on this machine: 3 metadata servers, 4 chunk servers, a mount and an NBD export.
    Quickstart(quickstart::QuickstartArgs),
    /// Creates a cluster with its first metadata server (-I), or adds one to a cluster.
    MakeMds(verbs::mds::MakeMdsArgs),
    /// Changes the addresses of stopped metadata servers.
    ConfigureMds(verbs::mds::ConfigureMdsArgs),
    /// Removes a metadata server.
    RmMds(verbs::mds::RmMdsArgs),
    /// Manages and runs metadata servers.
    #[command(subcommand)]
    Mds(verbs::mds::MdsVerb),
    /// Lists the clusters that DNS or zeroconf announces on this network.
    Discover,
    /// Checks the password with the cluster and stores the cluster key on this host.
    AuthNode(verbs::auth::AuthNodeArgs),
    /// Creates a chunk server in a directory.
    MakeCs(verbs::cs::MakeCsArgs),
    /// Adds, moves, resizes or removes the journal of a chunk server on this host, also while it runs.
    ConfigureCs(verbs::journal::ConfigureCsArgs),
    /// Keeps what is left of a stopped chunk server whose journal or log is damaged or gone, or that was rejected.
    SalvageCs(verbs::damage::SalvageArgs),
    /// Drains a chunk server and removes it.
    RmCs(verbs::cs::RmCsArgs),
    /// Replaces the disk of a chunk server. The server keeps its id and its location.
    ReplaceCs(verbs::cs::ReplaceCsArgs),
    /// Manages and runs chunk servers.
    #[command(subcommand)]
    Cs(verbs::cs::CsVerb),
    /// Commands for disks and services.
    #[command(flatten)]
    Hosts(verbs::hosts::HostsCommand),
    /// Commands for physical drives.
    #[command(flatten)]
    Drives(verbs::drives::DrivesCommand),
    /// Mounts the cluster's file system.
    Mount(verbs::mount::MountArgs),
    /// Lists the servers of the cluster, or with -M or -C those on this host.
    ListServices(verbs::cluster::ListServicesArgs),
    /// Shows health, space and servers.
    Stat {
        /// Prints only the cluster's id, in the form of a hardware id.
        #[arg(long)]
        license_hwid: bool,
    },
    /// The license commands.
    #[command(flatten)]
    License(verbs::license::LicenseCommand),
    /// Checks the disks, the network, the clocks and the layout of the cluster, or disks for new chunk servers.
    Preflight(verbs::inspect::PreflightArgs),
    /// Collects the state of the cluster and the logs of its hosts in an archive, without keys or user data.
    MakeReport(verbs::inspect::ReportArgs),
    /// Shows the release level of the cluster and of each node, restarts the hosts in turn, or completes an upgrade.
    Upgrade(verbs::upgrade::UpgradeArgs),
    /// Shows the attributes of a file or directory on a mount.
    GetAttr(verbs::attr::GetAttrArgs),
    /// Sets attributes of a file or directory, such as `replicas=3:2` or `failure-domain=host`.
    SetAttr(verbs::attr::SetAttrArgs),
    /// Copies a file instantly, also while it is in use; the two share their data until they are written.
    Clone(verbs::clone::CloneArgs),
    /// Manages directories of the shared file system and lists their quotas, without a mount.
    #[command(subcommand)]
    Directory(verbs::directory::DirectoryVerb),
    /// Shows the configuration parameters.
    GetConfig,
    /// Sets configuration parameters, such as `mds.wd.offline_tout=5m`.
    SetConfig(verbs::cluster::SetConfigArgs),
    /// Shows the event log.
    GetEvent(verbs::cluster::GetEventArgs),
    /// Writes the metadata of the running cluster to a file.
    BackupMetadata(verbs::backup::BackupArgs),
    /// Recovers the metadata from the chunk servers after all metadata servers were lost.
    RecoverMetadata(verbs::recover::RecoverArgs),
    /// Ends a client's session by force and fences the client.
    Revoke(verbs::cluster::RevokeArgs),
    /// Manages block volumes.
    #[command(subcommand)]
    Volume(verbs::volume::VolumeVerb),
    /// Manages snapshots of block volumes.
    #[command(subcommand)]
    Snapshot(verbs::snapshot::SnapshotVerb),
    /// Manages templates: named sets of volume settings.
    #[command(subcommand)]
    Template(verbs::template::TemplateVerb),
    /// Manages the keys of encryption at rest.
    #[command(subcommand)]
    Key(verbs::key::KeyCommand),
    /// Shows what holds the space: volumes, snapshots, the trash, files and buckets.
    Space,
    /// Lists the volumes, files and objects that have lost data, and gets back what is left.
    #[command(subcommand)]
    Damage(verbs::damage::DamageCommand),
    /// Manages snapshot policies: schedules and retention.
    #[command(subcommand)]
    Policy(verbs::policy::PolicyCommand),
    /// Backs volumes up to S3 buckets and directories, and restores them.
    #[command(subcommand)]
    Backup(verbs::backups::BackupCommand),
    /// Commands for peers, replication and exports to other clusters.
    #[command(flatten)]
    Clusters(verbs::clusters::ClustersCommand),
    /// Commands for the multi-system manager and its witness.
    #[command(flatten)]
    Msm(verbs::msm::MsmCommand),
    /// Shows, awaits and cancels long operations.
    #[command(subcommand)]
    Job(verbs::job::JobVerb),
    /// Runs jobs, such as the merge after a snapshot is deleted, and HA resources. Run one on each host.
    Agent,
    /// Reads and writes the cluster's key-value store.
    #[command(subcommand)]
    Kv(verbs::kv::KvVerb),
    /// Serves volumes over NBD.
    #[command(subcommand)]
    Nbd(verbs::nbd::NbdVerb),
    /// Serves volumes to virtual machines on this host over vhost-user-blk.
    #[command(subcommand)]
    Vhost(verbs::vhost::VhostVerb),
    /// Commands for the management service, its users and its tokens.
    #[command(flatten)]
    Manage(verbs::manage::ManageCommand),
    /// Commands for live figures and their history.
    #[command(flatten)]
    Monitor(verbs::monitor::MonitorCommand),
    /// Commands for alerts and explanations.
    #[command(flatten)]
    Diagnose(verbs::diagnose::DiagnoseCommand),
    /// Commands for iSCSI targets.
    #[command(flatten)]
    Iscsi(verbs::iscsi::IscsiCommand),
    /// Commands for NVMe/TCP subsystems.
    #[command(flatten)]
    Nvme(verbs::nvme::NvmeCommand),
    /// Exports directories through NFSv3.
    #[command(subcommand)]
    Nfs(verbs::nfs::NfsCommand),
    /// Serves S3 object storage, and manages its users and buckets.
    #[command(subcommand)]
    S3(verbs::s3::S3Command),
    /// Runs the processes of the Kubernetes CSI driver.
    #[command(subcommand)]
    Csi(verbs::csi::CsiCommand),
    /// Commands for high availability.
    #[command(flatten)]
    Ha(verbs::ha::HaCommand),
    /// Benchmarks a volume and compares it with the raw disk and the loopback network.
    Bench(bench::BenchArgs),
    /// Runs the simulator.
    Sim(verbs::sim::SimArgs),
    /// Checks the store of a stopped chunk server.
    #[command(subcommand)]
    Doctor(verbs::doctor::DoctorVerb),
    /// Prints a completion script for a shell.
    Completions(verbs::manual::CompletionsArgs),
    /// Writes a man page for each command to a directory.
    ManPages(verbs::manual::ManPagesArgs),
}

/// The whole program; gives the exit code.
pub fn main() -> i32 {
    cairn_env_real::log::init();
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
    let invocation = match spelling::parse(&typed) {
        Ok(invocation) => invocation,
        Err(error) => return output::print_parser_error(&error, &typed),
    };
    if let Some(change) = audit::change_of(&typed, &invocation.matches) {
        cairn_command::audit::arm(change);
    }
    verbs::clusters::multi::set_own_words(&invocation.words);
    output::run(&invocation, || dispatch(&invocation.cli))
}

fn dispatch(cli: &Cli) -> anyhow::Result<i32> {
    daemon::protect(&cli.verb);
    let context = context::Context::new(cli);
    if let Some(address) = &cli.msm {
        return verbs::msm::route(&context, address, &cli.verb);
    }
    if cli.multi_cluster
        && let Some(code) = verbs::clusters::multi::route(&context, &cli.verb)?
    {
        return Ok(code);
    }
    match &cli.verb {
        Verb::Quickstart(args) => return quickstart::run(args),
        Verb::MakeMds(args) => verbs::mds::make(&context, args)?,
        Verb::ConfigureMds(args) => verbs::mds::configure(&context, args)?,
        Verb::RmMds(args) => verbs::mds::remove(&context, args)?,
        Verb::Mds(verb) => verbs::mds::run(verb)?,
        Verb::Discover => verbs::discover::run(&context)?,
        Verb::AuthNode(args) => verbs::auth::run(&context, args)?,
        Verb::MakeCs(args) => verbs::cs::make(&context, args)?,
        Verb::ConfigureCs(args) => verbs::journal::configure(args)?,
        Verb::RmCs(args) => return verbs::cs::remove(&context, args),
        Verb::ReplaceCs(args) => verbs::cs::replace(&context, args)?,
        Verb::Cs(verb) => verbs::cs::run(&context, verb)?,
        Verb::Hosts(command) => verbs::hosts::run(&context, command)?,
        Verb::Drives(command) => verbs::drives::run(&context, command)?,
        Verb::Mount(args) => verbs::mount::run(&context, args)?,
        Verb::ListServices(args) => verbs::cluster::list_services(&context, args)?,
        Verb::Stat { license_hwid: false } => verbs::cluster::stat(&context)?,
        Verb::Stat { license_hwid: true } => verbs::license::hwid(&context)?,
        Verb::License(command) => verbs::license::run(&context, command)?,
        Verb::Preflight(args) => return verbs::inspect::preflight(&context, args),
        Verb::MakeReport(args) => verbs::inspect::make_report(&context, args)?,
        Verb::Upgrade(args) => verbs::upgrade::run(&context, args)?,
        Verb::GetAttr(args) => verbs::attr::get(&context, args)?,
        Verb::SetAttr(args) => verbs::attr::set(&context, args)?,
        Verb::Clone(args) => verbs::clone::run(&context, args)?,
        Verb::Directory(verb) => verbs::directory::run(&context, verb)?,
        Verb::GetConfig => verbs::cluster::get_config(&context)?,
        Verb::SetConfig(args) => verbs::cluster::set_config(&context, args)?,
        Verb::GetEvent(args) => verbs::cluster::get_event(&context, args)?,
        Verb::BackupMetadata(args) => verbs::backup::run(&context, args)?,
        Verb::RecoverMetadata(args) => return verbs::recover::run(&context, args),
        Verb::Revoke(args) => verbs::cluster::revoke(&context, args)?,
        Verb::Volume(verb) => verbs::volume::run(&context, verb)?,
        Verb::Snapshot(verb) => verbs::snapshot::run(&context, verb)?,
        Verb::Template(verb) => verbs::template::run(&context, verb)?,
        Verb::Space => verbs::space::run(&context)?,
        Verb::Damage(command) => verbs::damage::run(&context, command)?,
        Verb::SalvageCs(args) => verbs::damage::salvage(&context, args)?,
        Verb::Key(command) => verbs::key::run(&context, command)?,
        Verb::Policy(command) => verbs::policy::run(&context, command)?,
        Verb::Backup(command) => verbs::backups::run(&context, command)?,
        Verb::Clusters(command) => return verbs::clusters::run(&context, command),
        Verb::Msm(command) => verbs::msm::run(&context, command)?,
        Verb::Job(verb) => verbs::job::run(&context, verb)?,
        Verb::Agent => verbs::job::agent(&context)?,
        Verb::Kv(verb) => verbs::kv::run(&context, verb)?,
        Verb::Nbd(verb) => verbs::nbd::run(&context, verb)?,
        Verb::Vhost(verb) => verbs::vhost::run(&context, verb)?,
        Verb::Manage(command) => verbs::manage::run(&context, command)?,
        Verb::Monitor(command) => verbs::monitor::run(&context, command)?,
        Verb::Diagnose(command) => verbs::diagnose::run(&context, command)?,
        Verb::Iscsi(command) => verbs::iscsi::run(&context, command)?,
        Verb::Nvme(command) => verbs::nvme::run(&context, command)?,
        Verb::Nfs(command) => verbs::nfs::run(&context, command)?,
        Verb::S3(command) => verbs::s3::run(&context, command)?,
        Verb::Csi(command) => verbs::csi::run(&context, command)?,
        Verb::Ha(command) => verbs::ha::run(&context, command)?,
        Verb::Bench(args) => bench::run(&context, args)?,
        Verb::Completions(args) => verbs::manual::completions(args),
        Verb::ManPages(args) => verbs::manual::man_pages(args)?,
        Verb::Sim(args) => return verbs::sim::run(args),
        Verb::Doctor(verb) => return verbs::doctor::run(&context, verb),
    }
    Ok(exit::DONE)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_arguments_are_consistent() {
        use clap::CommandFactory;
        super::Cli::command().debug_assert();
    }
}
