//! `metadata recover` and `cs scan`: the metadata of a cluster made anew from its chunk servers after every metadata
//! server was lost. What comes back and why: `docs/design/metadata.md`, "Disaster"; for operators:
//! `docs/guide/disaster.md`.

mod access;
pub mod resume;
pub mod scan;
mod source;

use crate::context::Context;
use crate::exit::{self, usage};
use crate::password;
use crate::quote;
use crate::report::Report;
use anyhow::{Context as _, Result, bail};
use cairn_admin::recovered;
use cairn_command::facts::Mark;
use cairn_command::metadata_server::{FreshDir, fresh_instance};
use cairn_hosts::procedures::listen::own_address;
use cairn_mds::disaster::{self, TERM_MARGIN};
use cairn_mds::repository::Identity;
use cairn_meta::recover::{Options, Report as Findings, recover_with_layers};
use cairn_meta::{BaseKv, MemKv, Pairs};
use cairn_types::{ClusterId, CsId, Redundancy, VolumeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::MdsRequest;
use clap::Args;
use serde::Serialize;
use source::Origin;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a metadata server that may still run gets to accept a connection.
const PROBE_LIMIT: Duration = Duration::from_secs(2);

/// Options of `metadata recover`.
#[derive(Args, Debug)]
pub struct RecoverArgs {
    /// Directory of the new first metadata server. It must be empty or missing.
    #[arg(short = 'r', value_name = "DIR")]
    repository: PathBuf,
    /// Address to listen on, `IP[:PORT]`. An address that is already in every host's bs.list saves editing those files.
    #[arg(short = 'a', value_name = "ADDR")]
    addr: String,
    /// Restores names, attributes and sizes from a file written by `metadata backup`, unless the log archive is newer.
    #[arg(long, value_name = "FILE", conflicts_with = "from_mds")]
    from_backup: Option<PathBuf>,
    /// Restores them from the directory of the only surviving metadata server. It must be stopped and never run again.
    #[arg(long, value_name = "DIR")]
    from_mds: Option<PathBuf>,
    /// Uses the last checkpoint of that server, for when its log is unreadable.
    #[arg(long, requires = "from_mds")]
    without_log: bool,
    /// Restores them from this log archive, although it is not the newest.
    #[arg(long, value_name = "ID", conflicts_with_all = ["from_backup", "from_mds", "without_archive"])]
    from_archive: Option<u64>,
    /// Ignores the log archive on the chunk servers.
    #[arg(long)]
    without_archive: bool,
    /// Shows what would be recovered and changes nothing. The exit code is that of a real run.
    #[arg(long, add = Mark::DryRun)]
    dry_run: bool,
    /// Continues even if chunk servers are missing or chunks have no complete replica.
    #[arg(long)]
    incomplete: bool,
    /// Accepts that files of the backup whose data is on no chunk server were removed or truncated since. They may read
    /// as zeros.
    #[arg(long)]
    accept_gone: bool,
    /// Accepts block volumes that are newer than the old metadata. If one has reused a name, that name opens its former
    /// volume until you rename both.
    #[arg(long)]
    accept_new_volumes: bool,
    /// Goes on if the password does not open the secrets of services. S3 users, NFS exports and the like are then lost.
    #[arg(long)]
    accept_lost_secrets: bool,
    /// Keeps the permissions of the old metadata in force, also those that were taken away since: the rights of client
    /// hosts, and users, tokens, keys and exports.
    #[arg(long)]
    keep_grants: bool,
    /// Ids of chunk servers that `cs delete` removed, so that they do not count as missing.
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = super::cs::server_id)]
    removed: Vec<u32>,
    /// Replicas and minimum for volumes whose attributes are unknown. Default: the number of replicas found.
    #[arg(long, value_name = "N[:M]")]
    replicas: Option<Redundancy>,
    /// Ids of the unnamed volumes that are block volumes, or `all`. The others become files under /recovered.
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = trimmed)]
    block_volumes: Vec<String>,
    /// The size of a block volume that was created or grown after the backup, by its name or id; may be repeated.
    #[arg(long, value_name = "VOLUME=SIZE", value_parser = named_size)]
    size: Vec<(String, u64)>,
    /// Lets such volumes end with their data. They may then be smaller than their file systems.
    #[arg(long)]
    accept_short: bool,
    /// Does not ask for confirmation.
    #[arg(short = 'y', long)]
    yes: bool,
    /// Prompts for the cluster password. Needed when this host has no key.
    #[arg(short = 'p')]
    password: bool,
    /// Reads the password from the first line of a file instead of prompting.
    #[arg(long)]
    password_file: Option<PathBuf>,
    /// Directories of all chunk servers, which must be stopped, or files written by `cs scan` on other hosts.
    #[arg(required = true, value_name = "CSDIR|FILE")]
    sources: Vec<PathBuf>,
}

fn trimmed(text: &str) -> Result<String> {
    Ok(text.trim().to_owned())
}

fn named_size(text: &str) -> Result<(String, u64)> {
    let (volume, size) = text.rsplit_once('=').context("give VOLUME=SIZE")?;
    Ok((volume.strip_prefix("vol#").unwrap_or(volume).to_owned(), crate::units::size(size)?))
}

/// Options of `cs scan`.
#[derive(Args, Debug)]
pub struct ScanArgs {
    /// File to write.
    #[arg(short = 'w', value_name = "FILE")]
    file: PathBuf,
    /// Directories of stopped chunk servers.
    #[arg(required = true, value_name = "CSDIR")]
    dirs: Vec<PathBuf>,
    /// Also list stores whose journal is gone for good, or whose log is damaged. They may lack their last writes.
    #[arg(long)]
    salvage: bool,
}

pub fn scan(context: &Context, args: &ScanArgs) -> Result<()> {
    let name = context.name()?;
    let scanned = args.dirs.iter().map(|dir| scan::scan_remains(dir, name, args.salvage));
    let scanned = scan::join(scanned.collect::<Result<_>>()?);
    let listings = &scanned.listings;
    std::fs::write(&args.file, scan::encode(name, &scanned))
        .with_context(|| format!("write {}", args.file.display()))?;
    let copies: usize = listings.iter().map(|listing| listing.copies.len()).sum();
    eprintln!("{} chunk servers with {copies} replicas are listed in {}", listings.len(), args.file.display());
    Ok(())
}

/// Runs `metadata recover`; the exit code is 1 when something is missing that stops it, with `--dry-run` too.
pub fn run(context: &Context, args: &RecoverArgs) -> Result<Report> {
    let name = context.name()?;
    let ask = args.password || args.password_file.is_some();
    let key = if ask { password::key(context, args.password_file.as_deref(), false)? } else { context.key()? };
    refuse_if_alive(context, &args.sources)?;
    let addr = own_address(context, &args.addr)?;
    let mut fresh = None;
    if !args.dry_run {
        fresh = Some(FreshDir::prepare(&args.repository)?);
    }
    let scanned = read_sources(&args.sources, name)?;
    let source::Source { old, end } = source::choose(context, args, &key, &scanned)?;
    let scan::Scanned { listings, headers, records, .. } = scanned;
    let term = end.term + TERM_MARGIN;
    let origin = old.as_ref().map(|old| old.origin);
    let may_be_current = old.as_ref().is_some_and(|old| old.is_current);
    let lasting = |pairs: Pairs| pairs.into_iter().filter(|(row, _)| !is_unfinished_work(row) && !is_nfs_state(row));
    let backup =
        old.map(|old| access::check_secrets(context, lasting(old.pairs).collect(), &key, args.accept_lost_secrets));
    let backup = backup.transpose()?;
    let options = Options {
        name: name.to_owned(),
        addr,
        repository: args.repository.display().to_string(),
        redundancy: args.replicas,
        block_volumes: block_volumes(&args.block_volumes)?,
        all_block_volumes: args.block_volumes.iter().any(|word| word == "all"),
        sizes: args.size.iter().cloned().collect(),
        removed: args.removed.iter().copied().map(CsId).collect(),
        records,
        last_index: end.index,
        wall_ns: cairn_env_real::clock::wall(),
    };
    let (mut state, report) = recover_with_layers(&options, &listings, &headers, backup)?;
    // The findings are shown also if the new server cannot be written.
    let is_current = may_be_current && report.has_read_all_servers() && !report.shows_later_changes;
    let outcome = Outcome { source: origin, is_current, findings: &report };
    Report::text(serde_json::to_value(&outcome)?, outcome.to_string()).print(context.json())?;
    if !report.is_whole() && !args.incomplete {
        eprintln!(
            "cairn: something is missing, and nothing was changed: give all chunk servers, name those that were \
             removed from the cluster with --removed, or use --incomplete to continue without them"
        );
        return Ok(Report::done().exit(exit::FAILED));
    }
    if !report.gone.is_empty() && !args.accept_gone && !is_current {
        eprintln!(
            "cairn: no chunk server has the data of {} files or volumes of the backup, and nothing was changed: give \
             the servers that may have them, or use --accept-gone if all of these were removed, truncated or trimmed \
             since",
            report.gone.len()
        );
        return Ok(Report::done().exit(exit::FAILED));
    }
    if !report.unknown_sizes.is_empty() && !args.accept_short {
        eprintln!(
            "cairn: the size of {} block volumes is unknown, and nothing was changed: give each with --size \
             VOLUME=SIZE, or use --accept-short and resize them before a guest uses them",
            report.unknown_sizes.len()
        );
        return Ok(Report::done().exit(exit::FAILED));
    }
    if !report.new_volumes.is_empty() && !args.accept_new_volumes {
        eprintln!(
            "cairn: {} block volumes are newer than the old metadata, and nothing was changed. If one was given the \
             name of a deleted volume, that name would open the deleted one: use --accept-new-volumes, and give {} their \
             names before you resume access",
            report.new_volumes.len(),
            report.new_volumes.join(", ")
        );
        return Ok(Report::done().exit(exit::FAILED));
    }
    let doubts = format!("after this recovery, {}", report.doubts().join("; "));
    eprintln!("note: {doubts}");
    let Some(mut fresh) = fresh else {
        eprintln!("nothing was changed (--dry-run)");
        return Ok(Report::done());
    };
    crate::confirm::on_terminal(args.yes, "this creates a metadata server with that state")?;
    let dir = std::fs::canonicalize(&args.repository).context("resolve the server directory")?;
    mark_roles(&mut state, &report);
    suspend_old_decisions(&mut state, report.index, args.keep_grants, is_current);
    let recovery = cairn_backup::recovered::value(options.wall_ns);
    cairn_meta::renew_pass_key(&mut state, cairn_wire::pass::PassKey(cairn_env_real::random_bytes()));
    cairn_meta::put_service_value(&mut state, cairn_records::disaster::KEY, recovery, report.index);
    let clients = cairn_meta::limited_hosts(&state);
    if !args.keep_grants {
        cairn_meta::clear_grants(&mut state);
    }
    let roster = access::read_roster(context, &state)?;
    if let Some(roster) = &roster {
        access::use_current_secret(&mut state, roster, report.index);
    }
    make(&dir, addr, name, &report, term, &state)?;
    fresh.keep();
    keep_on_this_node(context, &key, addr)?;
    if let Some(roster) = roster {
        access::admit_this_host(context, roster)?;
    }
    eprintln!("created metadata server {} of cluster {name} in {}", report.mds.0, dir.display());
    eprintln!("start it with `cairn mds run -r {}`, then start the chunk servers.", quote::shell(&dir));
    eprintln!(
        "Add more metadata servers with `cairn mds create`, check the data, then run \
         `cairn config set mds.recovery.hold=0`."
    );
    eprintln!("Never start any of the old metadata servers again.");
    if ask {
        eprintln!(
            "If this host is new, clients do not know its key, and with a disabled password no host does. Run \
             `cairn node invite` here, and `cairn node join TOKEN --no-mds` on each of them."
        );
    }
    access::print_grants(&clients, args.keep_grants);
    Ok(Report::done())
}

/// The findings of a recovery, with the state on which they build.
#[derive(Serialize)]
struct Outcome<'a> {
    source: Option<Origin>,
    /// The log archive lacks at most its last 15 seconds.
    is_current: bool,
    #[serde(flatten)]
    findings: &'a Findings,
}

impl std::fmt::Display for Outcome<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some((origin, time)) = self.source.zip(self.findings.as_of_ns) {
            let (from, later) = match origin {
                Origin::LogArchive if self.is_current => {
                    ("the log archive", "It was current: repeat the changes of the last 15 seconds before the loss.")
                }
                Origin::LogArchive => ("the log archive", "It may have been behind: repeat all later changes."),
                Origin::Backup => ("the backup", "Repeat all later changes."),
                Origin::MetadataServer => ("the surviving server", "Repeat all later changes."),
            };
            writeln!(f, "Names and settings are as of {}, from {from}. {later}", time.to_rfc3339())?;
        }
        write!(f, "{}", self.findings)
    }
}

/// Two groups of one cluster would be the end of its data: there must be nobody left who could serve.
fn refuse_if_alive(context: &Context, sources: &[PathBuf]) -> Result<()> {
    let Some(alive) = find_alive(context, sources)? else { return Ok(()) };
    let lists =
        format!("{}, a list beside it or the mds.list of a chunk server", context.files()?.bs_list_path().display());
    match context.with_bootstrap(&[alive.to_string()])?.call(MdsRequest::Topology) {
        Ok(_) => bail!("the metadata servers are running: there is nothing to recover"),
        Err(error) if exit::code_of(&error) == exit::REFUSED => {
            Err(error.context(format!("ask {alive}, which {lists} names, whether it serves")))
        }
        Err(_) => bail!(
            "something listens at {alive}, where a metadata server was. If it is a metadata server without a quorum, \
             stop it permanently and give its directory with --from-mds; if it is something else, remove it from the \
             list that names it: {lists}"
        ),
    }
}

/// The first metadata server that takes a connection, of all that this node knows or knew before a recovery, and that
/// the chunk servers knew last.
fn find_alive(context: &Context, sources: &[PathBuf]) -> Result<Option<SocketAddr>> {
    let mut known = context.mds_if_known()?;
    known.extend(context.files()?.servers_of_before());
    for source in sources {
        known.extend(scan::servers_of(source, context.name()?)?);
    }
    if known.is_empty() {
        eprintln!("warning: no metadata server of the cluster is known on this host; make sure that none is running");
    }
    known.sort();
    known.dedup();
    Ok(known.into_iter().find(|addr| cairn_env_real::networks::connect_blocking(addr, PROBE_LIMIT).is_ok()))
}

fn read_sources(sources: &[PathBuf], name: &str) -> Result<scan::Scanned> {
    let read = |source: &PathBuf| {
        eprintln!("reading {}", source.display());
        scan::read_scanned(source, name)
    };
    Ok(scan::join(sources.iter().map(read).collect::<Result<_>>()?))
}

/// Locks the volumes that are replicated or mirrored, because their roles may have changed since the backup.
fn mark_roles(state: &mut MemKv, report: &Findings) {
    let table = cairn_meta::service_values(state, cairn_bridge::PREFIX).into_iter().collect();
    let marks = cairn_bridge::recovered::Marks::of(&table, |volume| report.may_lack_data(volume));
    for (key, error) in &marks.unreadable {
        eprintln!("warning: the record {key} is unreadable, and stays as it is: {error}");
    }
    if !marks.written.is_empty() {
        eprintln!(
            "note: replicated and mirrored volumes are locked until `cairn bridge` has asked the other clusters; see \
             `cairn replication list`"
        );
    }
    for (key, value) in marks.written {
        cairn_meta::put_service_value(state, &key, value, report.index);
    }
}

/// Permissions and deletions of the backup may have been taken back since.
fn suspend_old_decisions(state: &mut MemKv, index: u64, keeps_access: bool, is_current: bool) {
    let old: recovered::Table = recovered::prefixes().flat_map(|it| cairn_meta::service_values(state, it)).collect();
    let mut new = old.clone();
    let kept = if is_current { Vec::new() } else { recovered::keep_trash(&mut new) };
    if !kept.is_empty() {
        eprintln!(
            "note: these are in the trash and no longer expire, because they may have been restored since: {}",
            quote::escape(&kept.join(", "))
        );
    }
    if !keeps_access && let count @ 1.. = recovered::stop_access(&mut new) {
        eprintln!(
            "note: {count} users, tokens, keys and exports are stopped, because they may have been removed since; see \
             `cairn metadata stopped` and `cairn metadata resume`"
        );
    }
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        cairn_meta::delete_service_value(state, key);
    }
    for (key, value) in new.into_iter().filter(|(key, value)| old.get(key) != Some(value)) {
        cairn_meta::put_service_value(state, &key, value, index);
    }
}

/// True for the record of a backup job, an import or a restore of files. It may have ended since, and to resume it or
/// to clean up after it would then destroy its result.
fn is_unfinished_work(row: &[u8]) -> bool {
    use cairn_admin::backup_jobs::{PROGRESS, QUEUE};
    use cairn_admin::{directory_snapshots, images};
    let is_transfer = |key: &str| images::is_record(key) || directory_snapshots::is_record(key);
    let is_work = |key: &str| key.starts_with(QUEUE) || key.starts_with(PROGRESS) || is_transfer(key);
    cairn_meta::service_key(row).is_some_and(is_work)
}

/// True for the record of an NFS client or of its locks. Others may have held those locks since, so no client may
/// reclaim them.
fn is_nfs_state(row: &[u8]) -> bool {
    cairn_meta::service_key(row).is_some_and(cairn_nfs::is_client_state)
}

fn block_volumes(words: &[String]) -> Result<std::collections::BTreeSet<VolumeId>> {
    let number = |word: &String| {
        let digits = word.strip_prefix("vol#").unwrap_or(word);
        digits.parse().map(VolumeId).map_err(|_| usage(format!("`{word}` is not the number of a volume")))
    };
    words.iter().filter(|word| *word != "all").map(number).collect()
}

fn make(dir: &Path, addr: SocketAddr, name: &str, report: &Findings, term: u64, state: &MemKv) -> Result<()> {
    let identity = Identity {
        version: 1,
        cluster: ClusterId(report.cluster.0).to_string(),
        cluster_name: name.to_owned(),
        id: report.mds.0,
        instance: fresh_instance(),
        bootstrap: true,
        addr,
        servers: vec![(report.mds.0, addr)],
        moved: Vec::new(),
    };
    let pairs: Pairs = state.scan(&[0], &[u8::MAX], usize::MAX);
    disaster::create(dir, &identity, report.index, term, &pairs).context("write the new state")
}

/// The new server is the only one this node knows; those of before stay beside it.
fn keep_on_this_node(context: &Context, key: &ClusterKey, addr: SocketAddr) -> Result<()> {
    let files = context.files()?;
    files.write_key(key)?;
    files.keep_lists_of_before()?;
    files.forget_kept_servers()?;
    Ok(files.write_servers(&[addr])?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_cs::{MakeCs, Repository, make_cs};
    use cairn_types::HostId;
    use std::net::TcpListener;

    #[test]
    fn a_metadata_server_of_before_is_found_however_often_the_recovery_is_repeated() {
        let root = tempfile::tempdir().unwrap();
        let context = Context::of("try", root.path());
        let files = context.files().unwrap();
        let old = TcpListener::bind(("127.0.0.1", cairn_testkit::reserve_port())).unwrap();
        let addr = old.local_addr().unwrap();
        let new = SocketAddr::from(([127, 0, 0, 1], cairn_testkit::reserve_port()));
        let key = ClusterKey::from_hex(&"ab".repeat(32)).unwrap();
        files.write_servers(&[addr]).unwrap();
        for _ in 0..3 {
            assert_eq!(find_alive(&context, &[]).unwrap(), Some(addr));
            keep_on_this_node(&context, &key, new).unwrap();
            assert_eq!(files.servers().unwrap(), [new]);
        }
        drop(old);
        assert_eq!(find_alive(&context, &[]).unwrap(), None);
    }

    #[test]
    fn a_metadata_server_that_only_a_chunk_server_knows_is_found_and_a_bad_list_is_told() {
        let root = tempfile::tempdir().unwrap();
        let context = Context::of("try", root.path());
        let running = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = running.local_addr().unwrap();
        let dir = root.path().join("cs1");
        let make = MakeCs {
            dir: dir.clone(),
            cluster: ClusterId([7; 16]),
            cluster_name: "try".into(),
            replaces: None,
            host: HostId([9; 16]),
            host_is_given: false,
            tier: 1,
            size: Some(32 << 20),
            device: None,
            force: false,
            fill: false,
            options: String::new(),
        };
        make_cs(&make, |_| {}).unwrap();
        assert_eq!(find_alive(&context, std::slice::from_ref(&dir)).unwrap(), None);
        Repository::open(&dir, "try").unwrap().set_mds_list(&[addr]).unwrap();
        assert_eq!(find_alive(&context, &[root.path().join("file"), dir]).unwrap(), Some(addr));
        let list = context.files().unwrap().bs_list_path();
        std::fs::create_dir_all(list.parent().unwrap()).unwrap();
        std::fs::write(&list, "gone..invalid\n").unwrap();
        let told = find_alive(&context, &[]).unwrap_err().to_string();
        assert!(told.contains("bs.list line 1"), "{told}");
    }
}
