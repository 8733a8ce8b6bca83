//! The wording that refusals had below [`since::SERVICES`], in which a cluster at those levels remembers them.
//!
//! A session remembers its replies, and their total size decides whether its next call is executed. So the length of a
//! refusal is part of the state: servers of two releases that remembered different texts could disagree about a call.
//! The caller gets the current wording; only a repeated call gets the remembered one.
//!
//! The text of events also differs between releases, and so does the digest. No decision depends on either.

use crate::command::Answer;
use crate::since;
use cairn_types::Level;
use cairn_wire::mds::{MdsError, MdsReply};

/// Encodes a reply as every server of a cluster at `level` remembers it.
pub(crate) fn encode_remembered(answer: &Answer, level: Level) -> Vec<u8> {
    let fragments = if level < since::SERVICES { FRAGMENTS } else { &[] };
    let old = |text: &String| {
        fragments.iter().fold(stored_text(text, level), |text, (now, before)| text.replace(now, before))
    };
    let reworded: Answer = match answer {
        Err(MdsError::Refused(text)) => Err(MdsError::Refused(old(text))),
        Err(MdsError::Invalid(text)) => Err(MdsError::Invalid(old(text))),
        Err(MdsError::NoSpace(text)) => Err(MdsError::NoSpace(old(text))),
        Ok(MdsReply::CsTurnedAway { reason }) => Ok(MdsReply::CsTurnedAway { reason: old(reason) }),
        _ => return cairn_wire::encode(answer),
    };
    cairn_wire::encode(&reworded)
}

/// A text as a cluster at `level` stores it: below [`since::COMMAND_NAMES`], with the aliases of commands.
pub(crate) fn stored_text(text: &str, level: Level) -> String {
    let commands = COMMANDS.iter().filter(|_| level < since::COMMAND_NAMES);
    commands.fold(text.to_owned(), |text, (now, before)| text.replace(now, before))
}

/// The commands and descriptions in refusals and events: as they are now, and as release 0.3.0 has them.
const COMMANDS: &[(&str, &str)] = &[
    ("`cairn config list` lists", "`cairn get-config` lists"),
    ("`cairn cs create`", "`cairn make-cs`"),
    ("`cairn cs delete ", "`cairn rm-cs "),
    ("`cairn cs replace ", "`cairn replace-cs "),
    ("`cairn mds create`", "`cairn make-mds`"),
    ("`cairn mds delete", "`cairn rm-mds"),
    ("set by metadata recover until", "set by recover-metadata until"),
    (
        "each chunk server that takes no new chunks.",
        "each chunk server that is reserved for repair and takes no new data.",
    ),
];

/// The fixed parts of the replies to session calls: as release 0.3.0 has them, and as 0.1.0 does.
const FRAGMENTS: &[(&str, &str)] = &[
    ("one of replicas, encoding, compression, failure-domain", "one of replicas, failure-domain"),
    (
        " have no free space for more metadata; free some space on them, or delete files or volumes",
        " have no room for more metadata; make room on them, or delete files or volumes",
    ),
    (
        "Percentage of each chunk server that is reserved for repair and takes no new data.",
        "Per cent of each chunk server kept free of new data, for repair.",
    ),
    (
        "1: two replicas of a chunk never share a failure domain; 0: they may if there is no other place.",
        "1: never two copies of a chunk in one failure domain; 0: rather there than nowhere.",
    ),
    (
        "1: data never leaves its tier; 0: a full tier spills to lower tiers, then to higher ones.",
        "1: data never leave their tier; 0: a full tier spills to lower, then to higher ones.",
    ),
    ("Number of events kept in the event log.", "Events kept in the log of events."),
    (
        "1: the cluster deletes and overwrites no replica by itself; set by recover-metadata until an operator has \
         checked its report.",
        "1: no copy is deleted or overwritten by the cluster itself; set by recover-metadata until an operator has \
         looked at its report.",
    ),
    (
        "Difference in utilization, in percentage points, between the fullest and the emptiest chunk server of a \
         tier at which rebalancing starts; it stops at half of that; 100: never.",
        "Difference, in per cent of their capacity, between the fullest and the emptiest chunk server of a tier at \
         which copies begin to move; they do until it is half of it; 100: never.",
    ),
    (
        "Replicas that rebalancing moves to one chunk server at a time.",
        "Copies moved to one chunk server at a time to balance space.",
    ),
    (
        "Number of offline chunk servers, not counting those of offline hosts, above which automatic repair is \
         suspended; 2 % of all if that is more; 0: no limit.",
        "Offline chunk servers, of hosts that are not offline as a whole, beyond which copying waits for an \
         operator; 2 % of all if that is more; 0: no limit.",
    ),
    (
        "Number of offline hosts above which automatic repair is suspended, where a lost rack, row or room counts \
         once; 5 % of all if that is more; 0: no limit.",
        "Hosts offline as a whole beyond which copying waits for an operator, a lost rack, row or room counting \
         once; 5 % of all if that is more; 0: no limit.",
    ),
    (
        "Seconds after which an unreachable chunk server is offline and its replicas are rebuilt elsewhere.",
        "Seconds of silence after which a chunk server is offline and its chunks are copied elsewhere.",
    ),
    (
        "Replicas rebuilt on one chunk server at a time; eight more for chunks whose writes are blocked.",
        "Copies made on one chunk server at a time; eight more of chunks whose writes wait.",
    ),
    ("Chunks scrubbed per minute on each chunk server.", "Chunks verified per minute and chunk server."),
    ("`cairn get-config` lists them", "see the list of all"),
    (": it can be upgraded only one level at a time", ": it is raised by one at a time"),
    ("the process that responds as ", "the process that answers as "),
    (" is not the one that the cluster admitted", " is not the one the cluster has let in"),
    (
        " is the last voting metadata server: first add another with `cairn make-mds`",
        " is the last metadata server that votes: first add another with `cairn make-mds`",
    ),
    (" chunk servers accept new data, ", " chunk servers take new data, "),
    (
        "; add servers or space, or lower failure-domain or replicas",
        "; add servers or space, or set failure-domain or replicas lower",
    ),
    (
        " have no reachable intact replica and may need the one on ",
        " have no undamaged copy in reach and may need that on ",
    ),
    ("` lists them, and --lose-data declares them lost", "` lists them, and with --lose-data they are given up"),
    (
        " is still a member of the cluster; remove it first, with `cairn rm-cs --wait ",
        " is of the cluster; remove it first, with `cairn rm-cs --wait ",
    ),
    ("`, or with `cairn rm-cs -f ", "`, or `cairn rm-cs -f "),
    ("` if its disk is lost", "` when its disk is lost"),
    ("this store belongs to ", "this store is that of "),
    ("; create a new one", "; make a new one"),
    (" had their only replica on ", " had their only copy on "),
    (
        "; delete the affected files and volumes first, or add the disk as a new server with `cairn make-cs`",
        "; delete what needs them first, or join the disk as a new server with `cairn make-cs`",
    ),
    ("no other chunk server can take the replicas that ", "no other chunk server may take the copies that "),
    (
        ": it has as many replicas as there are failure domains, or the other servers are full; add servers first, \
         or lower its replicas or its failure domain",
        ": it has as many copies as there are places for them, or the others are full; add servers first, or lower \
         its replicas or its failure domain",
    ),
    ("a stale replica on ", "an old copy on "),
    (" that no reachable replica has: start ", " that no other copy in reach can give: start "),
    (
        " is reachable; remove it without -f, which moves its data first",
        " answers; remove it without force, which moves its data first",
    ),
    (" active chunk servers would remain, but ", " active chunk servers would remain and "),
    (
        " replicas are configured; add servers first, or lower replicas",
        " replicas are wanted; add servers first, or lower replicas",
    ),
    (", expected revision ", ", expected was "),
    ("the chunk size cannot be changed after data was written", "the chunk size is fixed once something was written"),
    (
        " bytes; shrinking discards the data past the new end and requires `cairn volume resize --shrink`",
        " bytes; shrinking drops what lies past the end and has to be asked for (`cairn volume resize --shrink`)",
    ),
    ("disks, but only ", "disks and "),
    ("hosts, but only ", "hosts and "),
    ("racks, but only ", "racks and "),
    ("rows, but only ", "rows and "),
    ("rooms, but only ", "rooms and "),
    ("sites, but only ", "sites and "),
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, MemKv, Meta};
    use cairn_types::{ClientId, ClusterId, Epoch, HostId, MdsId, Timestamp, VolumeId};
    use cairn_wire::mds::{Call, MdsInfo, MdsRequest, SessionKind, VolumeOptions};

    /// Sends each request twice to a new cluster at `level`. Returns the first and the remembered refusal of each.
    fn refusals(level: Level, requests: Vec<MdsRequest>) -> Vec<[String; 2]> {
        let mut meta = Meta::open(MemKv::new());
        let mut index = 1;
        let first = MdsInfo { mds: MdsId(1), addr: ([127, 0, 0, 1], 1).into(), voter: true, repository: "/m".into() };
        meta.apply(
            1,
            level,
            Command::Bootstrap {
                cluster: ClusterId([7; 16]),
                name: "c".into(),
                first,
                wall_ns: Timestamp::from_nanos(1),
            },
        );
        let mut call = |session, sequence, request| {
            index += 1;
            let call = Call { session, sequence, acknowledged: 0, wall_ns: 1, request };
            meta.apply(index, level, Command::Call { call, wall_ns: Timestamp::from_nanos(1) }).reply
        };
        let kind = SessionKind::Client;
        let host = HostId([1; 16]);
        let host_name = String::new();
        let purpose = String::new();
        let opened = call(ClientId(0), 0, MdsRequest::SessionOpen { kind, host, host_name, purpose, nonce: 1 });
        let Ok(MdsReply::Session { client, .. }) = opened else { panic!("{opened:?}") };
        let twice = |(request, sequence): (MdsRequest, u64)| {
            let [first, again] = [(); 2].map(|()| call(client, sequence, request.clone()).err());
            Some([first?.to_string(), again?.to_string()])
        };
        requests.into_iter().zip(1..).filter_map(twice).collect()
    }

    #[test]
    fn commands_are_remembered_by_their_aliases_until_all_servers_know_the_new_names() {
        let request = || vec![MdsRequest::ConfigSet { pairs: vec![("qqqqqqqqqqqq".into(), "1".into())] }];
        for (level, name) in [
            (since::SERVICES, "get-config"),
            (since::FREE_WORDING, "get-config"),
            (since::COMMAND_NAMES, "config list"),
        ] {
            let [first, remembered] = refusals(level, request()).remove(0);
            assert!(first.contains("`cairn config list`") && remembered.contains(name), "{level}: {remembered}");
        }
    }

    #[test]
    fn a_cluster_that_may_have_older_servers_remembers_refusals_as_they_do() {
        let volume = VolumeId(2);
        let requests = vec![
            MdsRequest::KvPut { key: b"k".to_vec(), value: Vec::new(), expected: Some(5) },
            MdsRequest::ConfigSet { pairs: vec![("mds.events.kept".into(), "1".into())] },
            MdsRequest::VolumeCreate { name: "v".into(), size: 4096, options: VolumeOptions::default() },
            MdsRequest::LeaseAcquire { volume, mode: cairn_wire::mds::LeaseMode::Exclusive },
            MdsRequest::ChunkAllocate { volume, epoch: Epoch(1), indexes: vec![0] },
        ];
        let before = refusals(since::BUSY, requests.clone());
        let now = refusals(since::SERVICES, requests);
        let released = [
            "refused: the key is at revision 0, expected was 5",
            "invalid argument: mds.events.kept is a number from 100 to 1000000: Events kept in the log of events.",
            "no space: 2 replicas are needed on different hosts and 0 can be placed; 0 of 0 chunk servers take new \
             data, 0 of them in tier 0; add servers or space, or set failure-domain or replicas lower",
        ];
        assert_eq!(before.iter().map(|[_, remembered]| remembered).collect::<Vec<_>>(), released);
        for ([first, _], [current, remembered]) in before.iter().zip(&now) {
            assert_eq!((first, remembered), (current, current));
        }
    }
}
