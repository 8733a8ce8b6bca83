//! The explanation of every event code.

use super::Explanation;
use crate::Severity::{self, Critical, Ok, Warning};
use crate::finding::count;
use crate::{Finding, utc};
use cairn_types::Timestamp;
use cairn_wire::mds::ClusterEvent;

/// A command and its purpose.
type Command = (&'static str, &'static str);
/// Code, severity, cause, effect and commands.
type Entry = (&'static str, Severity, &'static str, &'static str, &'static [Command]);

const NOW: &str = "See whether this applies now, and what helps";
const CLUSTER: Command = ("cairn explain", "See what needs attention now");
const CONFIG: Command = ("cairn config list", "Show all parameters");
const NFS_CLIENTS: Command = ("cairn nfs client list", "List the NFS clients");
const NODES: Command = ("cairn node list", "List the hosts that have joined");
const REPLICATIONS: Command = ("cairn replication list", "List the replications");
const SERVICES: Command = ("cairn list-services", "List the servers");
const SNAPSHOTS: Command = ("cairn snapshot list", "List the snapshots");
const STAT: Command = ("cairn stat", "Show the current state");
const TRASH: Command = ("cairn volume trash", "List the trash");
const HA: Command = ("cairn ha status", "Show the HA nodes and resources");

#[rustfmt::skip]
static EVENTS: &[Entry] = &[
    ("MDS-1001", Ok, "The cluster was created.",
        "It can store data once chunk servers have joined.", &[STAT]),
    ("MDS-1002", Warning, "The metadata was recovered from the chunk servers.",
        "Nothing is deleted until mds.recovery.hold is 0.",
        &[("cairn config set mds.recovery.hold=0", "When you have checked the data, lift the hold")]),
    ("HST-1001", Ok, "A service was placed on hosts, or taken off them.",
        "The agents of those hosts start or stop it.", &[("cairn service list", "List the placed services")]),
    ("HST-1002", Ok, "A host was removed, or a new installation took its place.",
        "Its key stays valid until it is expelled.", &[NODES]),
    ("HST-1003", Ok, "A host was renamed.",
        "Earlier events keep the former name.", &[NODES]),
    ("HST-1004", Ok, "A stop, start, rolling upgrade or change of address through the API is complete.",
        "The console's page Maintenance has its steps.", &[NODES]),
    ("HST-1005", Warning, "A stop, start, rolling upgrade or change of address through the API has failed.",
        "The event says why. Fix the cause and ask again; it continues from there.", &[NODES]),
    ("MDS-1010", Ok, "The configuration changed. The event names who changed it.",
        "The new values apply at once.", &[CONFIG]),
    ("JRN-1011", Ok, "A parameter changed. The event gives the new and the old value.",
        "The new value applies at once.", &[CONFIG]),
    ("MDS-1020", Ok, "A metadata server was added.",
        "It votes once it has caught up.", &[SERVICES]),
    ("MDS-1021", Ok, "A metadata server became a voter or stopped being one.",
        "The size of the quorum may have changed.", &[SERVICES]),
    ("MDS-1022", Ok, "A metadata server was removed.",
        "Its directory cannot rejoin. Remove its address from bs.list.", &[SERVICES]),
    ("MDS-1023", Ok, "The address of a metadata server changed.",
        "Running nodes learn it. Update bs.list for the others.", &[SERVICES]),
    ("MDS-1024", Critical, "A metadata server has lost acknowledged writes.",
        "The others send it what it lacks. Unless it was restored from an older copy, its disk ignores flushes.",
        &[("cairn explain metadata-writes-lost", NOW)]),
    ("MDS-1030", Warning, "The disk of a metadata server has less than 64 MiB free.",
        "The server runs on its reserve and gives up leadership.", &[("cairn explain metadata-disk-full", NOW)]),
    ("MDS-1031", Ok, "The disk of a metadata server has free space again.",
        "The server works normally.", &[]),
    ("JRN-1032", Critical, "A metadata server is more than 1000 log entries behind.",
        "The cluster tolerates one failure less until it catches up.",
        &[("cairn explain metadata-server-lagging", NOW)]),
    ("JRN-1033", Critical, "A metadata server has accepted no log entries for 10 seconds.",
        "The cluster tolerates one failure less until it catches up.",
        &[("cairn explain metadata-server-down", NOW), ("cairn explain metadata-server-lagging", NOW)]),
    ("JRN-1034", Critical, "A metadata server lacks entries that have left the log, or its image is damaged.",
        "It receives a full copy of the metadata automatically.", &[("cairn explain metadata-server-lagging", NOW)]),
    ("JRN-1035", Ok, "A metadata server has caught up.",
        "It helps to commit changes again.", &[]),
    ("JRN-1036", Ok, "A new metadata leader was elected.",
        "Metadata changes paused briefly. Frequent elections without restarts indicate a network problem.",
        &[("cairn explain metadata-server-down", NOW)]),
    ("MDS-1037", Critical, "Fewer than a majority of the metadata servers have free disk space.",
        "New files, volumes and chunks are refused. Reads, overwrites and deletes continue.",
        &[("cairn explain metadata-disk-full", NOW)]),
    ("MDS-1038", Ok, "A majority of the metadata servers has free disk space again.",
        "New metadata is accepted again.", &[]),
    ("MON-1039", Warning, "A metadata server was stopped, or is running again.",
        "While it is stopped, the cluster tolerates one failure less.", &[("cairn explain metadata-server-down", NOW)]),
    ("MDS-1040", Ok, "The cluster was raised to the next release level.",
        "The new features are available, and the previous release cannot be started.",
        &[("cairn upgrade", "Show the release levels")]),
    ("MDS-1050", Ok, "The cluster became healthy.",
        "Every server responded, and every chunk had all its replicas.", &[]),
    ("MDS-1051", Warning, "The cluster became degraded: a server is down, or chunks lack replicas.",
        "The cluster survives fewer further failures.", &[CLUSTER]),
    ("MDS-1060", Critical, "A request was rejected after it had changed the metadata. This is a bug in Cairn.",
        "Service continues.",
        &[("cairn metadata backup FILE", "Save the metadata as a precaution"),
          ("cairn event list -n 1000 -o json", "Collect the events for a bug report")]),
    ("MDS-1070", Warning, "All clocks have stepped by more than a day, or the cluster was switched off for so long.",
        "Nothing expires or is unlocked until the time is confirmed or corrected.",
        &[("cairn clock show", "Compare the agreed time with the true date"),
          ("cairn clock confirm", "If it is right, let expiry go on")]),
    ("MDS-1071", Ok, "The hold after a step of the clocks has ended.",
        "Whatever is overdue expires now.", &[]),
    ("MDS-1080", Warning, "The audit log has more events than mds.audit.kept allows.",
        "The oldest are dropped before their retention is over.",
        &[("cairn config list", "Show the limit, which you can raise"),
          ("cairn event syslog", "Check that a syslog server keeps a copy")]),
    ("MDS-1090", Warning, "A part of the log archive is lost, and the archive was deleted.",
        "Until an agent has written a new one, a recovery of the metadata needs a backup.",
        &[("cairn metadata archive", "Check that the new archive is current")]),
    ("MDS-2001", Warning, "A client session expired or was revoked.",
        "The client lost its leases and its unflushed writes. Other clients can open its files and volumes.", &[STAT]),
    ("MDS-3001", Warning, "No chunk server could take a chunk: space or failure domains are lacking.",
        "Writes that need space wait on mounts and fail with ENOSPC on block volumes.",
        &[("cairn explain allocation-failing", NOW), ("cairn explain placement-unmet", NOW)]),
    ("MDS-3002", Warning, "A chunk server or the cluster is 80% full.",
        "There may be too little space to rebuild a failed server.",
        &[("cairn explain cluster-full", NOW), ("cairn explain chunk-server-full", NOW)]),
    ("MDS-3003", Critical, "A chunk server or the cluster is 95% full.",
        "Writes that need space are about to wait or fail.",
        &[("cairn explain cluster-full", NOW), ("cairn explain chunk-server-full", NOW)]),
    ("MDS-3004", Ok, "Usage fell below 80% or 95%.",
        "There is more space for writes and repair.", &[STAT]),
    ("MDS-3005", Ok, "Cluster usage changed by 5% of the capacity.",
        "These events form a history of space usage.", &[STAT]),
    ("MDS-4001", Ok, "A chunk server joined.",
        "It receives new chunks, and rebalancing moves existing ones to it.", &[STAT]),
    ("MDS-4002", Warning, "Two hosts have the same host id, because one was cloned from the other.",
        "They count as one failure domain.",
        &[("cat /etc/cairn/host_id", "Compare this file on both hosts; the event says what to change")]),
    ("MDS-4003", Critical, "The disk of a chunk server failed a write or a flush.",
        "The server serves nothing, and its replicas are rebuilt elsewhere.",
        &[("cairn explain disk-errors", NOW), ("cairn explain chunk-server-down", NOW)]),
    ("MDS-4004", Critical, "A chunk server started from an older or duplicate copy of its directory.",
        "It was rejected, because its data may be stale.",
        &[("cairn list-services", "Find the directory that ran last"),
          ("cairn cs run -r DIRECTORY", "Start the server from that directory")]),
    ("MDS-4005", Warning, "A disk read failed or timed out.",
        "The read was served from another replica.", &[("cairn explain disk-errors", NOW)]),
    ("MON-4007", Critical, "A chunk server cannot start because its journal is missing or damaged (flag S).",
        "Its replicas are rebuilt elsewhere once it is offline.", &[("cairn explain disk-errors", NOW)]),
    ("MON-4006", Warning, "A chunk server cannot start, because its directory is missing.",
        "It stays down until its disk is attached and mounted.", &[("cairn explain disk-errors", NOW)]),
    ("MDS-4010", Warning, "A chunk server changed its state.",
        "If it is down, its replicas are rebuilt after mds.wd.offline_tout.",
        &[("cairn explain chunk-server-down", NOW)]),
    ("MDS-4011", Ok, "A chunk server was drained and removed.",
        "You can stop it and remove its disk.", &[SERVICES]),
    ("MDS-4012", Ok, "A chunk server is getting a new, empty store.",
        "Its replicas are rebuilt, and its old directory cannot rejoin.", &[STAT]),
    ("MON-4013", Warning, "A chunk server was stopped.",
        "Its replicas are rebuilt unless it returns within mds.wd.offline_tout.",
        &[("cairn explain chunk-server-down", NOW)]),
    ("MDS-4014", Critical, "A chunk server was removed with --lose-data, along with the last replicas of some chunks.",
        "I/O to those chunks fails. Restore their files and volumes from a backup.",
        &[("cairn explain chunks-offline", NOW)]),
    ("MDS-4015", Warning, "A chunk server was put on probation, because it is slow or flapping.",
        "It gets no replica that another server can take.",
        &[("cairn explain chunk-server-slow", NOW), ("cairn explain chunk-server-flapping", NOW)]),
    ("MDS-4016", Ok, "The probation of a chunk server has ended.",
        "It gets replicas again. If it fails again soon, its next probation is longer.", &[STAT]),
    ("MDS-4017", Warning, "More than a third of the chunk servers fell silent together, in several failure domains.",
        "The leader suspects its own network. For 30 seconds it marks down only the servers that clients miss.",
        &[("cairn explain health-unknown", NOW)]),
    ("MDS-5001", Warning, "A block of a replica failed its checksum.",
        "The replica serves its other blocks until it is replaced from another one.",
        &[("cairn explain disk-errors", NOW), ("cairn explain replicas-damaged", NOW)]),
    ("MDS-5002", Critical, "A chunk server has chunks that are newer than the metadata.",
        "The metadata may have been restored from an old copy. Do not delete any chunk server directory.",
        &[("cairn metadata backup FILE", "Save the metadata before you change anything"),
          ("cairn metadata recover --help", "Read how to rebuild the metadata from the chunk servers")]),
    ("MDS-5003", Warning, "A chunk server returned with an outdated replica.",
        "The replica is not read until it is rebuilt.", &[("cairn explain chunks-degraded", NOW)]),
    ("MDS-5004", Warning, "A chunk server returned without a replica that it should have.",
        "The replica is rebuilt from another one.", &[("cairn explain chunks-degraded", NOW)]),
    ("MDS-5010", Warning, "A replica could not be built.",
        "Another server is tried. Repeated failures indicate a firewall or a full or failing disk.",
        &[("cairn explain chunks-degraded", NOW), ("cairn explain disk-errors", NOW)]),
    ("MDS-5011", Critical, "A block is corrupt in every reachable replica.",
        "Reading it fails with EIO until it is overwritten or a server with a good replica returns.",
        &[("cairn damage list", "List what is lost"), ("cairn explain replicas-damaged", NOW)]),
    ("MDS-5012", Critical, "A volume waits for a server that may be the only one with its last flushed writes.",
        "Its writer died, and the other servers dropped the end of their logs. It opens when that server returns or is \
         removed, or, if two others are up, when it is declared offline.",
        &[("cairn explain chunks-offline", NOW)]),
    ("MDS-5013", Critical, "A volume went on without a server that may have had its last flushed writes.",
        "Most likely a power failure only cut off unflushed writes. Check the file system or database on it.", &[]),
    ("MDS-5014", Warning, "An operator accepted the data of an older replica for lost blocks.",
        "What was written there since is gone. Check the file system or database on the volume.",
        &[("cairn damage list", NOW)]),
    ("MDS-5015", Critical, "A salvaged chunk server has the only replicas of some data.",
        "The last writes to it may be lost. Check the file systems and databases that the event names.", &[]),
    ("MDS-5016", Warning, "No current replica of a chunk is reachable, and one that missed no write took over.",
        "No data is lost. The other replicas are rebuilt from it.", &[CLUSTER]),
    ("MDS-5020", Critical, "Automatic repair was suspended, because too many servers are offline.",
        "No replica is rebuilt. I/O continues on chunks that have enough replicas.",
        &[("cairn explain repair-suspended", NOW)]),
    ("MDS-5021", Ok, "Automatic repair has resumed.",
        "Missing replicas are rebuilt.", &[STAT]),
    ("MDS-5030", Ok, "Replication of chunks that lack replicas has started.",
        "It competes with clients for disks and the network.", &[STAT]),
    ("MDS-5031", Ok, "Replication has completed.",
        "No chunk is queued for repair.", &[]),
    ("MDS-5040", Ok, "Rebalancing started, because the servers of a tier are unevenly full.",
        "Replicas move in the background, and redundancy never drops.",
        &[("cairn config set mds.rebalance.gap=100", "To disable rebalancing")]),
    ("MDS-5041", Ok, "Rebalancing has completed.",
        "The servers of each tier are about equally full.", &[]),
    ("MDS-5042", Ok, "Rebalancing cannot continue: failure domains or local replicas prevent more moves.",
        "Some free space is unusable. The cluster tries again after 10 minutes.",
        &[("cairn stat", "Compare the capacity of the hosts")]),
    ("MDS-5043", Ok, "A replica of a busy chunk is moving to an idle server.",
        "The load spreads, and redundancy never drops.", &[]),
    ("MDS-5050", Critical, "Some chunks have no reachable current replica.",
        "Their reads and writes wait until a server returns.", &[("cairn explain chunks-offline", NOW)]),
    ("MDS-5051", Ok, "No chunk is offline any longer.",
        "Waiting reads and writes continue.", &[]),
    ("MDS-6001", Ok, "A snapshot was created.",
        "Overwriting its data needs new space.", &[SNAPSHOTS]),
    ("MDS-6002", Ok, "A snapshot was deleted.",
        "Its space is freed when an agent has merged it.", &[("cairn job list --unfinished", "Follow the merge")]),
    ("MDS-6003", Ok, "A volume was rolled back to a snapshot.",
        "The writes since its last snapshot were discarded.", &[SNAPSHOTS]),
    ("MDS-6004", Ok, "A snapshot was received from a stream.",
        "It can be the base of the next incremental stream.", &[SNAPSHOTS]),
    ("MDS-6005", Ok, "A snapshot of a directory was created.",
        "Changing or removing its files frees no space.", &[("cairn directory snapshot list", "See what each keeps")]),
    ("MDS-6006", Ok, "A snapshot of a directory was deleted.",
        "Its space is freed when an agent has merged and compacted its data.",
        &[("cairn job list --unfinished", "Follow that work")]),
    ("MDS-6007", Ok, "A volume or snapshot has arrived whole.",
        "Its source can be stopped or deleted.", &[("cairn arrival list", "See what else arrives")]),
    ("MDS-6008", Warning, "An operator has given up the source of a volume, or its damaged blocks.",
        "What has not arrived cannot be read, or is replaced.", &[("cairn arrival list", "See how far it has come")]),
    ("MDS-6010", Critical, "A job failed for the fifth time.",
        "It is not retried automatically. No data is lost.", &[("cairn explain job-failed", NOW)]),
    ("VOL-1001", Ok, "A volume was moved to the trash.",
        "It keeps its space, and can be restored until its time is up.", &[TRASH]),
    ("VOL-1002", Ok, "A volume was restored from the trash.",
        "It has its data, snapshots, tags and settings again.", &[("cairn volume list", "List the volumes")]),
    ("VOL-1003", Ok, "A volume was purged from the trash, on request or because its time was up.",
        "It is deleted with its snapshots, and its space is freed.", &[TRASH]),
    ("VOL-2001", Ok, "A snapshot was protected, or its protection was lifted.",
        "While it is protected, neither it nor its volume can be deleted.", &[SNAPSHOTS]),
    ("BRG-1001", Ok, "Another cluster became a peer.",
        "It can send replicas here, and use what is exported to it.", &[("cairn peer list", "List the peers")]),
    ("BRG-1002", Ok, "A peer was removed, by this cluster or by itself.",
        "Its exports and replications have ended. Replicas stay.", &[("cairn peer list", "List the peers")]),
    ("BRG-1003", Ok, "A command was run through the bridge. The event names the cluster that sent it.",
        "It had the rights of a local administrator.", &[("cairn peer list", "See which peers are members")]),
    ("BRG-2001", Ok, "Volumes became writable here through a planned failover, a failback or a move.",
        "Nothing was lost, and the other cluster has locked its side.", &[REPLICATIONS]),
    ("BRG-2002", Warning, "An operator promoted replicas without their primaries.",
        "They lack what was written after the recovery point. The primaries may still be writable.", &[REPLICATIONS]),
    ("BRG-2003", Ok, "A failback made the original volumes replicas of those that took over.",
        "What only they had is in a snapshot whose name begins with `diverged-`.", &[REPLICATIONS, SNAPSHOTS]),
    ("BRG-2004", Warning, "A replica had data that none of its recovery points has, and a snapshot now keeps that.",
        "It may have been the primary before its metadata was recovered. Clone the snapshot.", &[REPLICATIONS]),
    ("BRG-2005", Ok, "A volume is writable again after a recovery of the metadata, because no peer has taken it over.",
        "It has all its data, and is replicated as before.", &[REPLICATIONS]),
    ("BRG-2006", Warning, "A primary was locked, because another cluster has taken the volume over by force.",
        "The requests of its clients wait. A failback keeps their earlier writes in a snapshot.", &[REPLICATIONS]),
    ("BRG-3001", Ok, "The move of a volume to another cluster has ended, or was cancelled.",
        "The volume is writable in one cluster.", &[("cairn volume moves", "List the moves")]),
    ("NET-1001", Ok, "The second network was set or removed.",
        "Every process follows within seconds, and keeps its links.", &[("cairn network show", "Show both networks")]),
    ("SEC-1001", Ok, "A host has registered its key, with the cluster password or an invitation.",
        "It has full access to the cluster. If you do not know it, expel it.", &[NODES]),
    ("SEC-1002", Warning, "A host was expelled.",
        "Its connections are refused. Unless it was a client host, the password is disabled, and open \
         invitations are cancelled.",
        &[NODES, ("cairn node password", "If the password was disabled, set a new one")]),
    ("SEC-1003", Ok, "The cluster password was changed or disabled.",
        "Hosts that have joined are not affected. Programs that have only the old password are disconnected.", &[NODES]),
    ("SEC-1004", Ok, "TLS between nodes was switched on or off.",
        "While it is off, data crosses the network unencrypted.", &[NODES]),
    ("SEC-1005", Ok, "Tokens were created with which hosts can join.",
        "Each admits one host until it expires.", &[NODES]),
    ("SEC-1006", Ok, "An invitation was cancelled.", "Its token admits no host.", &[NODES]),
    ("SEC-1020", Ok, "The cluster was hardened, or the list of accepted unsafe settings has changed.",
        "A hardened cluster refuses new exports and HA nodes with an unsafe setting that is not accepted.", &[NODES]),
    ("SEC-2001", Ok, "A key of encryption at rest was created or imported.",
        "Volumes can be encrypted with it. Back up the key and its secret.", &[("cairn key list", "List the keys")]),
    ("SEC-2002", Ok, "A key of encryption at rest was wrapped with a new secret.",
        "A host opens its volumes only once the new secret is loaded there.", &[("cairn key list", "List the keys")]),
    ("SEC-2003", Ok, "The key that wraps stored secrets was set or removed.",
        "While one is set, the hosts of services need it loaded.", &[("cairn key list", "List the keys")]),
    ("SEC-2004", Ok, "A key of encryption at rest was deleted.",
        "`cairn key export ID` still prints it, so it can be imported again.", &[("cairn key list", "List the keys")]),
    ("SEC-3001", Ok, "A project was purged.",
        "Its data, its backups and its credentials are gone.", &[("cairn project list", "List the projects")]),
    ("BRG-4001", Ok, "The synchronous replication of a volume was set up or ended.",
        "While it lasts, only block front ends and the bridge can open the volume.", &[REPLICATIONS]),
    ("BRG-4002", Ok, "A mirrored volume became the primary here. The event says why.",
        "Clients can use it in this cluster.", &[REPLICATIONS, ("cairn witness log", "See what the witness decided")]),
    ("BRG-4003", Ok, "A mirrored volume became the secondary here. The event says why.",
        "Its clients must use the other cluster. This side catches up by itself.", &[REPLICATIONS]),
    ("BRG-4004", Warning, "An operator forced a side of a mirror to serve without the other side and the witness.",
        "If the other side serves too, the older one yields when they meet, and keeps a snapshot.", &[REPLICATIONS]),
    ("BRG-4005", Ok, "The sides of a mirror were compared by checksums. The event says whether they differed.",
        "What differed was copied from the primary. Look for the cause in the secondary's cluster.", &[REPLICATIONS]),
    ("BRG-4006", Ok, "A side of a mirror goes on after its metadata was recovered from a backup.",
        "The mirror is in sync again when the whole volume has been compared.", &[REPLICATIONS]),
    ("MSM-1001", Ok, "The registration with a multi-system manager, or the setting of its witness, was changed.",
        "The manager's users can manage a registered cluster.", &[("cairn msm status", "Show the manager")]),
    ("MSM-1002", Ok, "A user of the multi-system manager ran a command here.",
        "This audit record names the user and the command.", &[]),
    ("API-1001", Ok, "A user made a change through the REST API or the command line.",
        "This audit record names the user and the request.", &[]),
    ("API-1002", Warning, "A change through the REST API or the command line failed in a way that leaves its outcome unknown.",
        "It may have taken effect, wholly or in part. Check before you repeat it.", &[CLUSTER]),
    ("API-1003", Ok, "A change through the REST API or the command line was refused.",
        "This audit record names the user, the request and the reason.", &[]),
    ("API-1004", Warning, "A login failed, or a caller asked for what its role or its tag does not allow.",
        "Many of these from one address may be guesses, or a program with an old token.", &[]),
    ("HAM-1001", Ok, "An HA node, resource or setting was changed.",
        "The agents carry the change out.", &[HA]),
    ("HAM-1002", Ok, "A group of HA resources got a new node.",
        "It starts there.", &[HA]),
    ("HAM-1003", Ok, "The maintenance of a host or of the cluster began or ended.",
        "During maintenance, mds.wd.offline_tout is raised so that no replicas are rebuilt needlessly.", &[HA]),
    ("HAM-1004", Ok, "An HA group was copied from a peer or follows its volumes, or the consent to a peer changed.",
        "A group runs in the cluster in which its volumes are writable, and stands by in the others.", &[HA]),
    ("HAM-2001", Critical, "An HA node did not renew its lease, and was fenced.",
        "Its clients are revoked, and its resources start on other nodes.", &[("cairn explain ha-node-down", NOW)]),
    ("HAM-2002", Warning, "An HA resource or its migration failed.",
        "A failed resource is restarted, and then moved. After a failed migration it stays where it was.", &[HA]),
    ("HAM-2003", Critical, "An HA resource has failed too often, or cannot be stopped.",
        "It does not start anywhere else.", &[("cairn explain ha-resource-down", NOW)]),
    ("HAM-2004", Warning, "The hook `failover` has failed on the host of the bridge.",
        "Its platform may not have started or stopped the machine. The bridge repeats the call.", &[]),
    ("HAM-2005", Warning, "The unit of an HA resource ran on a node that was not to run it, and was stopped there.",
        "Somebody or something has started it. It may have run twice meanwhile.", &[HA]),
    ("HAM-2006", Warning, "An interface of an HA node has lost its link.",
        "The groups with an address on it move to other nodes.", &[("cairn explain ha-link-down", NOW)]),
    ("NFS-1001", Warning, "The lease of an NFS client ended while it held locks. It has stopped or is unreachable.",
        "Its locks are released. The files that it had locked may be partly written.", &[NFS_CLIENTS]),
    ("NFS-1002", Warning, "An NFS client was evicted.",
        "Its locks are released, and programs that held them may fail. It may connect again.", &[NFS_CLIENTS]),
    ("ALR-1001", Warning, "An alert was raised, or its severity changed.",
        "It is sent to each channel, unless it is silenced.", &[("cairn alert list", "List the active alerts")]),
    ("ALR-1002", Ok, "The cause of an alert has ended.",
        "Each channel that got the alert gets an OK.", &[]),
    ("ALR-1003", Warning, "A management instance could not reach the metadata servers for a time.",
        "It sent the alert metadata-unavailable. No other alert was evaluated there meanwhile.",
        &[("cairn explain metadata-server-down", NOW)]),
];

/// Every event code that has an explanation.
pub fn event_codes() -> impl Iterator<Item = &'static str> {
    EVENTS.iter().map(|(code, ..)| *code)
}

/// Explains a code, with its last occurrence if the name and the event log of a cluster are given.
pub(super) fn explain(code: &str, live: Option<(&str, &[ClusterEvent])>) -> Option<Explanation> {
    let (code, severity, cause, effect, commands) = EVENTS.iter().find(|(it, ..)| it.eq_ignore_ascii_case(code))?;
    let finding = commands.iter().fold(Finding::new(*severity, *cause, *effect), |it, (run, why)| it.run(*run, *why));
    let finding = finding.run(format!("cairn event list --code {code}"), "List these events");
    let Some((cluster, log)) = live else {
        return Some(Explanation::new(code, format!("Event {code}."), vec![finding]));
    };
    let logged: Vec<&ClusterEvent> = log.iter().filter(|event| event.code == *code).collect();
    let summary = match logged.last() {
        Some(last) => {
            let times = count(logged.len() as u64, "time");
            let at = utc(Timestamp::from_nanos(last.wall_ns).as_secs());
            // An audit event may name objects, which not every caller may see.
            let text = if cairn_admin::events::is_audit(last) { ".".to_owned() } else { format!(": {}", last.text) };
            format!("Event {code} is in the recent log {times}, last at {at}{text}")
        }
        None => format!("Event {code} is not in the recent log."),
    };
    Some(Explanation::new(code, summary, vec![finding.for_cluster(cluster)]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    /// Collects the string literals that look like event codes, outside tests and this file.
    fn scan(path: &Path, codes: &mut BTreeSet<String>) {
        let is_code = |text: &&str| {
            text.split_once('-').is_some_and(|(system, number)| {
                (system.len(), number.len()) == (3, 4)
                    && system.bytes().all(|byte| byte.is_ascii_uppercase())
                    && number.bytes().all(|byte| byte.is_ascii_digit())
            })
        };
        if ["tests", "tests.rs", "explain/events.rs"].iter().any(|end| path.ends_with(end)) {
            return;
        }
        if path.is_dir() {
            std::fs::read_dir(path).unwrap().for_each(|entry| scan(&entry.unwrap().path(), codes));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(path).unwrap();
            let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
            codes.extend(code.split('"').filter(is_code).map(str::to_owned));
        }
    }

    #[test]
    fn the_event_codes_in_the_source_are_exactly_those_that_are_explained() {
        let mut used = BTreeSet::new();
        scan(Path::new("../.."), &mut used);
        let explained: BTreeSet<String> = event_codes().map(str::to_owned).collect();
        let differing: Vec<_> = used.symmetric_difference(&explained).collect();
        assert!(
            differing.is_empty(),
            "add to or remove from crates/services/alerts/src/explain/events.rs: {differing:?}"
        );
    }

    #[test]
    fn the_rules_that_explanations_name_exist() {
        let commands = EVENTS.iter().flat_map(|(.., commands)| *commands);
        for rule in commands.filter_map(|(command, _)| command.strip_prefix("cairn explain ")) {
            assert!(crate::Rule::named(rule).is_some(), "{rule}");
        }
    }
}
