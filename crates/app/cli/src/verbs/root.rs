//! The top level of the tree of commands, in the order of the help, and what runs each.

use super::*;
use crate::context::Context;
use crate::help::Heading;
use crate::report::Report;
use crate::{bench, quickstart};
use anyhow::Result;
use cairn_command::facts::{Facts, Life, file_is_stdout};
use clap::Subcommand;

const DATA: Heading = Heading::More("Data");
const PROTOCOLS: Heading = Heading::More("Protocols");
const MONITORING: Heading = Heading::More("Monitoring");
const CLUSTER: Heading = Heading::More("Cluster");
const SERVERS: Heading = Heading::More("Servers");
const ACCESS: Heading = Heading::More("Access");
const PEERS: Heading = Heading::More("Other clusters");
const TOOLS: Heading = Heading::More("Tools");

/// The nouns, and the commands that have no noun.
#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Shows health, space and servers.
    #[command(add = Heading::Common("Shows health, space and servers"), add = Facts::READS.for_viewers())]
    Stat {
        /// Prints only the cluster's id, in the form of a hardware id.
        #[arg(long)]
        license_hwid: bool,
    },
    /// Explains what is wrong, what follows from it, and which commands help.
    #[command(add = Heading::Common("Explains what is wrong, and which commands help"), add = Facts::READS)]
    Explain(diagnose::ExplainArgs),
    /// Shows the state and the I/O of the cluster on a live screen. Press ? there for help.
    #[command(add = Heading::Common("Shows the I/O of the cluster on a live screen"), add = Facts::READS)]
    Top,
    /// Manages block volumes.
    #[command(subcommand, add = Heading::Common("Manages block volumes"))]
    Volume(volume::VolumeVerb),
    /// Manages snapshots of block volumes.
    #[command(subcommand, add = Heading::Common("Manages snapshots of volumes"))]
    Snapshot(snapshot::SnapshotVerb),
    /// Backs up volumes, directories and buckets to S3 or a directory, and restores them.
    #[command(subcommand, add = Heading::Common("Backs up volumes, directories and buckets"))]
    Backup(backups::BackupCommand),
    /// Mounts the cluster's file system.
    #[command(add = Heading::Common("Mounts the cluster's file system"))]
    #[command(add = Facts::DAEMON.data_if(|_| mount::reports_to_parent()))]
    Mount(mount::MountArgs),
    /// Adds, moves and removes hosts, secures their connections, and prepares them for maintenance.
    #[command(subcommand, add = Heading::Common("Sets up a cluster, and adds and removes hosts"))]
    Node(ha::node::NodeCommand),
    /// Adds, replaces and removes disks, with their chunk servers and units.
    #[command(subcommand, add = Heading::Common("Adds, replaces and removes disks"))]
    Disk(hosts::disk::DiskCommand),
    /// Starts a test cluster on this machine: 3 metadata servers, 4 chunk servers, a mount and an NBD export.
    #[command(add = Heading::Common("Starts a test cluster on this machine"))]
    #[command(add = Facts::READS.life(Life::Foreground).data_if(|it| it.contains_id("command")))]
    Quickstart(quickstart::QuickstartArgs),
    /// Manages templates: named sets of volume settings.
    #[command(subcommand, add = DATA)]
    Template(template::TemplateVerb),
    /// Manages snapshot policies: schedules and retention.
    #[command(subcommand, add = DATA)]
    Policy(policy::PolicyCommand),
    /// Manages directories of the shared file system, their quotas and their snapshots, without a mount.
    #[command(subcommand, add = DATA)]
    Directory(directory::DirectoryVerb),
    /// Shows and sets the attributes of files and directories, and clones them.
    #[command(subcommand, add = DATA)]
    File(attr::FileCommand),
    /// Shows what holds the space: volumes, snapshots, the trash, files and buckets.
    #[command(add = DATA, add = Facts::READS)]
    Space,
    /// Follows the volumes that are used while they arrive from an import, a restore or a move.
    #[command(subcommand, add = DATA)]
    Arrival(arrival::ArrivalCommand),
    /// Lists the volumes, files and objects that have lost data, and gets back what is left.
    #[command(subcommand, add = DATA)]
    Damage(damage::DamageCommand),
    /// Manages the keys of encryption at rest.
    #[command(subcommand, add = DATA)]
    Key(key::KeyCommand),
    /// Shows, awaits and cancels long operations.
    #[command(subcommand, add = DATA)]
    Job(job::JobVerb),
    /// Reads and writes the cluster's key-value store.
    #[command(subcommand, add = DATA)]
    Kv(kv::KvVerb),
    /// Shows the usage of volumes and S3, for billing.
    #[command(add = DATA, add = Facts::READS)]
    Usage(manage::UsageArgs),
    /// Manages iSCSI targets, and serves them.
    #[command(subcommand, add = PROTOCOLS)]
    Iscsi(iscsi::Iscsi),
    /// Exports volumes through NVMe/TCP.
    #[command(subcommand, add = PROTOCOLS)]
    Nvme(nvme::Action),
    /// Serves volumes over NBD.
    #[command(subcommand, add = PROTOCOLS)]
    Nbd(nbd::NbdVerb),
    /// Serves volumes to virtual machines on this host over vhost-user-blk.
    #[command(subcommand, add = PROTOCOLS)]
    Vhost(vhost::VhostVerb),
    /// Serves the attached volumes of this host.
    #[command(subcommand, add = PROTOCOLS)]
    Attach(attach::AttachVerb),
    /// Exports directories through NFS, and manages its clients.
    #[command(subcommand, add = PROTOCOLS)]
    Nfs(nfs::NfsCommand),
    /// Serves S3 object storage, and manages its users and buckets.
    #[command(subcommand, add = PROTOCOLS)]
    S3(s3::S3Command),
    /// Runs the processes of the Kubernetes CSI driver.
    #[command(subcommand, add = PROTOCOLS)]
    Csi(csi::CsiCommand),
    /// Shows which hosts reach which, and sets a second network.
    #[command(subcommand, add = MONITORING)]
    Network(network::NetworkCommand),
    /// Shows the time by which things expire, and confirms it after a step.
    #[command(subcommand, add = MONITORING)]
    Clock(clock::ClockCommand),
    /// Shows alerts, and manages their delivery channels.
    #[command(subcommand, add = MONITORING)]
    Alert(diagnose::alert::AlertCommand),
    /// Holds back the messages of alerts.
    #[command(subcommand, add = MONITORING)]
    Silence(diagnose::silence::SilenceCommand),
    /// Shows the event log.
    #[command(subcommand, add = MONITORING)]
    Event(events::EventCommand),
    /// Shows and configures the history of the metrics.
    #[command(subcommand, add = MONITORING)]
    Metrics(monitor::MetricsCommand),
    /// Shows and revokes the sessions of clients.
    #[command(subcommand, add = MONITORING)]
    Client(client::ClientCommand),
    /// Checks the disks, the network, the clocks and the layout of the cluster, or disks for new chunk servers.
    #[command(add = MONITORING, add = Facts::READS)]
    Preflight(inspect::PreflightArgs),
    /// Collects the state of the cluster and the logs of its hosts in an archive, without keys or user data.
    #[command(add = MONITORING, add = Facts::READS.data_if(file_is_stdout))]
    MakeReport(inspect::ReportArgs),
    /// Stops or starts the whole cluster, or runs a command in another one.
    #[command(subcommand, add = CLUSTER)]
    Cluster(clusters::ClusterCommand),
    /// Shows and sets the parameters of the cluster.
    #[command(subcommand, add = CLUSTER)]
    Config(config::ConfigCommand),
    /// Places the console, gateways and bridges on hosts.
    #[command(subcommand, add = CLUSTER)]
    Service(hosts::service::ServiceCommand),
    /// Keeps virtual machines, portals, addresses, units and scripts running when a host fails.
    #[command(subcommand, add = CLUSTER)]
    Ha(ha::Ha),
    /// Shows the release level of the cluster and of each node, restarts the hosts in turn, or completes an upgrade.
    #[command(add = CLUSTER, add = Facts::READS)]
    Upgrade(upgrade::UpgradeArgs),
    /// Backs up and recovers the metadata.
    #[command(subcommand, add = CLUSTER)]
    Metadata(backup::MetadataCommand),
    /// Shows the capabilities of the cluster, and sets its capacity quota.
    #[command(subcommand, add = CLUSTER)]
    License(license::LicenseCommand),
    /// Lists the clusters that DNS or zeroconf announces on this network.
    #[command(add = CLUSTER, add = Facts::READS)]
    Discover,
    /// Manages and runs chunk servers.
    #[command(subcommand, add = SERVERS)]
    Cs(cs::CsVerb),
    /// Manages and runs metadata servers.
    #[command(subcommand, add = SERVERS)]
    Mds(mds::MdsVerb),
    /// Prepares and tests physical drives, and shows their health.
    #[command(subcommand, add = SERVERS)]
    Drive(drives::DriveCommand),
    /// Runs jobs, such as the merge after a snapshot is deleted, and HA resources. Run one on each host.
    #[command(add = SERVERS, add = Facts::DAEMON)]
    Agent(agent::AgentArgs),
    /// Serves the REST API, the metrics and the web console. Any number of instances may run.
    #[command(add = SERVERS, add = Facts::DAEMON)]
    Mgmt(manage::MgmtArgs),
    /// Lists the servers of the cluster, or with -M or -C those on this host.
    #[command(add = SERVERS, add = Facts::READS)]
    ListServices(cluster::ListServicesArgs),
    /// Checks the store of a stopped chunk server.
    #[command(subcommand, add = SERVERS)]
    Doctor(doctor::DoctorVerb),
    /// Manages the users of the API and the console.
    #[command(subcommand, add = ACCESS)]
    User(manage::access::UserCommand),
    /// Manages projects: sets of volumes to which hosts and tokens are limited.
    #[command(subcommand, add = ACCESS)]
    Project(project::ProjectVerb),
    /// Manages the tokens of the API.
    #[command(subcommand, add = ACCESS)]
    Token(manage::access::TokenCommand),
    /// Sets up single sign-on by OpenID Connect.
    #[command(subcommand, add = ACCESS)]
    Sso(manage::sso::SsoCommand),
    /// Manages the peers of this cluster.
    #[command(subcommand, add = PEERS)]
    Peer(clusters::PeerCommand),
    /// Replicates volumes to peers, and recovers from disasters.
    #[command(subcommand, add = PEERS)]
    Replication(clusters::replication::ReplicationCommand),
    /// Lets peers attach volumes and snapshots of this cluster.
    #[command(subcommand, add = PEERS)]
    Export(clusters::ExportCommand),
    /// Links this cluster to its peers, and runs replication and moves. Further instances stand by.
    #[command(add = PEERS, add = Facts::DAEMON)]
    Bridge(clusters::bridge::BridgeArgs),
    /// Controls the automatic failover of synchronously replicated volumes.
    #[command(subcommand, add = PEERS)]
    Witness(msm::WitnessCommand),
    /// Runs a multi-system manager, or registers this cluster with one.
    #[command(subcommand, add = PEERS)]
    Msm(msm::ManagerCommand),
    /// Benchmarks a volume and compares it with the raw disk and the loopback network.
    #[command(add = TOOLS, add = Facts::READS)]
    Bench(bench::BenchArgs),
    /// Runs the simulator.
    #[command(add = TOOLS, add = Facts::READS)]
    Sim(sim::SimArgs),
    /// Prints a completion script for a shell.
    #[command(add = TOOLS, add = Facts::READS.data_if(|_| true))]
    Completions(completion::CompletionsArgs),
    /// Writes a man page for each command to a directory.
    #[command(add = TOOLS, add = Facts::READS)]
    ManPages(manual::ManPagesArgs),
    /// Prints the volumes if one may follow these words. The completion scripts run it.
    #[command(hide = true, add = Facts::READS)]
    Complete(completion::CompleteArgs),
}

/// Runs a command in this cluster.
pub fn run(context: &Context, verb: &Verb) -> Result<Report> {
    match verb {
        Verb::Stat { license_hwid: false } => stat::stat(context),
        Verb::Stat { license_hwid: true } => license::hwid(context),
        Verb::Explain(it) => diagnose::explain(context, it),
        Verb::Top => monitor::top(context).map(Report::from),
        Verb::Volume(it) => volume::run(context, it),
        Verb::Snapshot(it) => snapshot::run(context, it),
        Verb::Backup(it) => backups::run(context, it),
        Verb::Mount(it) => mount::run(context, it).map(Report::from),
        Verb::Node(it) => ha::node::run(context, it),
        Verb::Disk(it) => hosts::disk::run(&context.patient(), it),
        Verb::Quickstart(it) => Ok(Report::done().exit(quickstart::run(it)?)),
        Verb::Template(it) => template::run(context, it),
        Verb::Policy(it) => policy::run(context, it),
        Verb::Directory(it) => directory::run(context, it),
        Verb::File(it) => attr::run(context, it),
        Verb::Space => space::run(context),
        Verb::Arrival(it) => arrival::run(context, it),
        Verb::Damage(it) => damage::run(context, it),
        Verb::Key(it) => key::run(context, it),
        Verb::Job(it) => job::run(context, it),
        Verb::Kv(it) => kv::run(context, it),
        Verb::Usage(it) => manage::sum_usage(context, it),
        Verb::Iscsi(it) => iscsi::run(context, it),
        Verb::Nvme(it) => nvme::run(context, it),
        Verb::Nbd(it) => nbd::run(context, it).map(Report::from),
        Verb::Attach(verb) => attach::run(context, verb),
        Verb::Vhost(it) => vhost::run(context, it).map(Report::from),
        Verb::Nfs(it) => nfs::run(context, it),
        Verb::S3(it) => s3::run(context, it),
        Verb::Csi(it) => csi::run(context, it).map(Report::from),
        Verb::Network(command) => network::run(context, command),
        Verb::Clock(command) => clock::run(context, command),
        Verb::Alert(it) => diagnose::alert::run(context, it),
        Verb::Silence(it) => diagnose::silence::run(context, it),
        Verb::Event(it) => events::run(context, it),
        Verb::Metrics(it) => monitor::run(context, it),
        Verb::Client(it) => client::run(context, it),
        Verb::Preflight(it) => inspect::preflight(context, it),
        Verb::MakeReport(it) => inspect::make_report(context, it),
        Verb::Cluster(it) => clusters::run(context, it),
        Verb::Config(it) => config::run(context, it),
        Verb::Service(it) => hosts::service::run(context, it),
        Verb::Ha(it) => ha::run(context, it),
        Verb::Upgrade(it) => upgrade::run(context, it),
        Verb::Metadata(it) => backup::run(context, it),
        Verb::License(it) => license::run(context, it),
        Verb::Discover => discover::run(),
        Verb::Cs(it) => cs::run(context, it),
        Verb::Mds(it) => mds::run(context, it),
        Verb::Drive(it) => drives::run(context, it),
        Verb::Agent(it) => agent::run(context, it),
        Verb::Mgmt(it) => manage::run(context, it),
        Verb::ListServices(it) => cluster::list_services(context, it),
        Verb::Doctor(it) => doctor::run(it),
        Verb::User(it) => manage::access::user(context, it),
        Verb::Project(verb) => project::run(context, verb),
        Verb::Token(it) => manage::access::token(context, it),
        Verb::Sso(it) => manage::sso::run(context, it),
        Verb::Peer(it) => clusters::peer(context, it),
        Verb::Replication(it) => clusters::replication::run(context, it),
        Verb::Export(it) => clusters::export(context, it),
        Verb::Bridge(it) => clusters::bridge::run(context, it).map(Report::from),
        Verb::Witness(it) => msm::witness(context, it),
        Verb::Msm(it) => msm::run(context, it),
        Verb::Bench(it) => bench::run(context, it),
        Verb::Sim(it) => sim::run(it),
        Verb::Completions(it) => Ok(completion::script(it)),
        Verb::ManPages(it) => manual::man_pages(it).map(Report::from),
        Verb::Complete(it) => completion::volumes(it),
    }
}
