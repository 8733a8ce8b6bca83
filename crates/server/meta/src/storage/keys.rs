//! Keys of the ordered store: one letter for the table, followed by big-endian numbers, so that byte order equals
//! numeric order. The comment of a table says what a row holds and, after the colon, the parts of its key.
//! `docs/formats/metadata.md` lists the tables.

use cairn_types::{ChunkId, ClientId, CsId, InodeId, Instant, VolumeId};

/// Resident singletons (written at checkpoints).
pub const GLOBALS: u8 = b'A';
/// Chunk server (written at checkpoints).
pub const SERVER: u8 = b'B';
/// Session (written at checkpoints).
pub const SESSION: u8 = b'C';
/// State of balancing: one record.
pub const BALANCE: u8 = b'Y';
/// Directory entry: directory, hash of the name, name.
pub const DENTRY: u8 = b'D';
/// Entry of the event log: number.
pub const EVENT: u8 = b'E';
/// Deleted inode whose chunks and attributes are being freed: inode.
pub const GARBAGE: u8 = b'G';
/// The last logged fill level: chunk server, or 0 for the cluster.
pub const FILL: u8 = b'F';
/// The last logged usage of the cluster: one record.
pub const USAGE: u8 = b'f';
/// Flap counter: chunk server; server 0: the last logged health of the cluster.
pub const HEALTH: u8 = b'W';
/// The first of the chunks that are offline: one record.
pub const OFFLINE: u8 = b'o';
/// Open handle: inode, session.
pub const HANDLE: u8 = b'H';
pub const INODE: u8 = b'I';
/// Job that gives the chunks of a volume a new redundancy: inode.
pub const RETARGET: u8 = b'J';
/// Entry of a chunk map: volume, index.
pub const CHUNK: u8 = b'K';
/// Lease that a session holds: session, volume.
pub const LEASE: u8 = b'L';
/// Condition of a metadata server: its id; id 0: the leader and its term.
pub const MDS_HEALTH: u8 = b'M';
/// Block volume by name.
pub const NAME: u8 = b'N';
/// Order: chunk server, chunk.
pub const ORDER: u8 = b'O';
/// Cursor of the sweep over a server's chunks: chunk server.
pub const SWEEP: u8 = b'P';
/// Repair queue: priority, due, volume, index.
pub const QUEUE: u8 = b'Q';
/// Server that is being taken out of the replica sets of a volume: volume, chunk server.
pub const EXCLUSION: u8 = b'S';
/// Progress of the search for what would be lost with a server: chunk server.
pub const SURVEY: u8 = b'Z';
/// Range of chunk ids that may be in use although a recovery has not seen them: first id.
pub const UNSEEN: u8 = b'u';
/// The version that the last recovery gave all chunks: one record.
pub const RECOVERED: u8 = b'v';
/// Key-value store of the services.
pub const USER: u8 = b'U';
/// Number of the disk of a chunk server that was replaced.
pub const DISK: u8 = b'd';
/// Damaged replica that is in the set or may return to it: chunk server, chunk.
pub const DAMAGED: u8 = b'R';
/// Session that an operator revoked.
pub const REVOKED: u8 = b'r';
/// Last known start of a chunk server's store.
pub const LINEAGE: u8 = b'T';
/// Replica: chunk server, volume, index.
pub const REPLICA: u8 = b'X';
/// Place of a chunk of which a server has a replica, in the set or not: chunk server, chunk.
pub const COPY: u8 = b'k';
/// Chunks that are being dropped from a volume: inode.
pub const DROP: u8 = b'V';
/// Open handle: session, inode.
pub const HANDLE_OF: u8 = b'h';
/// Extended attribute: inode, name.
pub const XATTR: u8 = b'x';
/// Record of a layer: its id.
pub const LAYER: u8 = b'l';
/// Child of a layer: parent, child.
pub const CHILD: u8 = b'c';
/// Layer of a volume: volume, layer.
pub const VOLUME_LAYER: u8 = b'w';
/// Snapshot by name: volume, name.
pub const SNAPSHOT: u8 = b's';
/// Use of a data volume: volume.
pub const DATA_ROLE: u8 = b'a';
/// Head, tags and limits of a block volume: volume.
pub const EXTRAS: u8 = b'e';
/// Record of a cut: its id.
pub const CUT: u8 = b't';
/// Session that fills a layer from a stream: layer.
pub const RECEIVE: u8 = b'p';
/// Source and filler of an arriving layer: layer.
pub const ARRIVAL: u8 = b' ';
/// Job of the agents: job; job 0: the last id given out.
pub const JOB: u8 = b'j';
/// Job that moves replicas: job.
pub const MOVE: u8 = b'>';
/// Indexes of the jobs: the number of the index, and a job or a volume.
pub const UNFINISHED_JOB: u8 = b'q';
/// Volume or file whose chain was long when it got its head: volume.
pub const LONG_CHAIN: u8 = b'\'';
/// When an audit event was added: class, number; the events of a class: zero, class; the last warning: zero, zero.
pub const AUDIT: u8 = b'"';
/// Template for block volumes: name.
pub const TEMPLATE: u8 = b'm';
/// The QoS settings of a template: name.
pub const TEMPLATE_QOS: u8 = b'}';
/// Scan for misplaced replicas: volume, or 0 for all; 0, 0: whose turn it is; 0, 1 and 0, 2: counts of slow chunks.
pub const RELOCATE: u8 = b'g';
/// Key of the services' table: key.
pub const SERVICE: u8 = b'y';
/// Ephemeral key of the services' table: session, key.
pub const EPHEMERAL: u8 = b'z';
/// Sealed layer: data volume.
pub const SEALED: u8 = b'i';
/// Stripe group: data volume, group.
pub const GROUP: u8 = b'b';
/// Layer that a job is writing to replace others: data volume.
pub const DRAFT: u8 = b'n';
/// Sealed layer whose groups are being freed: data volume.
pub const RETIRED: u8 = b'1';
/// Stripe group that is not healthy or is being repaired: data volume, group.
pub const UNHEALTHY: u8 = b'2';
/// The next of these to look at: one record.
pub const UNHEALTHY_CURSOR: u8 = b'3';
/// Sums over sealed layers: one record.
pub const STRIPE_COUNTS: u8 = b'4';
/// Blocks that a sealed layer still stores after it was pruned: data volume.
pub const PRUNED: u8 = b'5';
/// Blocks that a compressed layer expands to: data volume; volume 0: sums over all such layers.
pub const COMPRESSED: u8 = b'\\';
/// Size of a file when a cut that has not ended froze this layer: layer.
pub const PIN: u8 = b'8';
/// Whether the content of a block volume has changed: volume.
pub const CONTINUITY: u8 = b'9';
/// Pack: pack; pack 0: sums over all packs.
pub const PACK: u8 = b'!';
/// Where the content of a packed file is: inode.
pub const POINTER: u8 = b'#';
/// File in a pack: pack, inode.
pub const MEMBER: u8 = b'$';
/// Pack that has space and no writer: key of its class, pack.
pub const SPARE_PACK: u8 = b'%';
/// Quota of a directory: inode.
pub const QUOTA: u8 = b'(';
/// What an inode is charged to quotas: inode; inode 0: where the sweep for stale shares continues.
pub const CHARGE: u8 = b')';
/// Directory that the first count of a quota has not finished: generation of the quota, inode.
pub const QUOTA_COUNT: u8 = b'*';
/// Projects, limited hosts and what belongs to them: see `projects/table.rs`.
pub const PROJECTS: u8 = b'|';
/// The fields of an event: its number.
pub const EVENT_FACT: u8 = b'^';
/// Points and probation of a chunk server: its id.
pub const CONDUCT: u8 = b'+';
/// When a server last started after dropping the end of its log: chunk server.
pub const DROPPED_LOG: u8 = b',';
/// Since when the replicas of a volume whose writer died have not been compared: volume.
pub const UNCOMPARED: u8 = b'-';
/// Lost blocks of a chunk: volume, index.
pub const LOSS: u8 = b'.';
/// Snapshot of a directory: snapshot.
pub const DIRECTORY_SNAPSHOT: u8 = b':';
/// Snapshot of a root: root, snapshot.
pub const ROOT_SNAPSHOT: u8 = b'/';
/// Snapshot of a root by name: root, name.
pub const ROOT_SNAPSHOT_NAME: u8 = b']';
/// Attempt to take a snapshot of a directory: attempt.
pub const SNAPSHOT_ATTEMPT: u8 = b';';
/// What an entry or inode was: root, its key, a zero byte, snapshot.
pub const SAVED: u8 = b'<';
/// Saved row of a snapshot: snapshot, the key of the entry or inode.
pub const SAVED_BY: u8 = b'=';
/// Root and original of a saved inode: saved inode.
pub const SAVED_INODE: u8 = b'_';
/// Saved inode that reads the chunks of a file: file, saved inode.
pub const BORROWED: u8 = b'?';
/// Session that preserves borrowed files before it writes: session.
pub const JOINED: u8 = b'@';
/// Session that has had an exclusive lease below a directory with a quota: session, directory or 0 for any.
pub const WRITER: u8 = b'&';
/// Root of a deleted snapshot that still has rows: snapshot.
pub const DELETED_SNAPSHOT: u8 = b'[';
/// Failures of a chunk server as a target, and its wait: its id.
pub const BACKOFF: u8 = b'0';
/// The chunk servers whose probes fail: one record.
pub const FAILING_PATHS: u8 = b'6';
/// Salvaged chunk server whose sweep has not ended: chunk server.
pub const SALVAGED: u8 = b'7';
/// Chunk with several replicas in one failure domain: volume, index; without those, the state of their separation.
pub const COLOCATED: u8 = b'~';
/// The last time that a metadata server lost acknowledged writes: its id.
pub const LOST_WRITES: u8 = b'`';
/// The last trusted wall-clock time: one record.
pub const CLOCK_ANCHOR: u8 = b'{';
/// The volume of the log archive: one record.
pub const ARCHIVE: u8 = 0x01;

pub fn snapshot(volume: VolumeId, name: &str) -> Vec<u8> {
    [&one(SNAPSHOT, volume.0), name.as_bytes()].concat()
}

pub fn one(table: u8, a: u64) -> [u8; 9] {
    let mut key = [table; 9];
    key[1..].copy_from_slice(&a.to_be_bytes());
    key
}

pub fn two(table: u8, a: u64, b: u64) -> [u8; 17] {
    let mut key = [table; 17];
    key[1..9].copy_from_slice(&a.to_be_bytes());
    key[9..].copy_from_slice(&b.to_be_bytes());
    key
}

pub fn bytes(table: u8, bytes: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(1 + bytes.len());
    key.push(table);
    key.extend_from_slice(bytes);
    key
}

pub fn inode(inode: InodeId) -> [u8; 9] {
    one(INODE, inode.0)
}

pub fn chunk(volume: VolumeId, index: u64) -> [u8; 17] {
    two(CHUNK, volume.0, index)
}

pub fn replica(cs: CsId, volume: VolumeId, index: u64) -> [u8; 21] {
    let mut key = [REPLICA; 21];
    key[1..5].copy_from_slice(&cs.0.to_be_bytes());
    key[5..13].copy_from_slice(&volume.0.to_be_bytes());
    key[13..].copy_from_slice(&index.to_be_bytes());
    key
}

/// A server that is being taken out of the replica sets of a volume.
pub fn exclusion(volume: VolumeId, cs: CsId) -> [u8; 17] {
    two(EXCLUSION, volume.0, cs.0.into())
}

/// A replica on a server, in the set or not.
pub fn copy(cs: CsId, chunk: ChunkId) -> [u8; 13] {
    cs_and_chunk(COPY, cs, chunk)
}

fn cs_and_chunk(table: u8, cs: CsId, chunk: ChunkId) -> [u8; 13] {
    let mut key = [table; 13];
    key[1..5].copy_from_slice(&cs.0.to_be_bytes());
    key[5..].copy_from_slice(&chunk.0.to_be_bytes());
    key
}

pub fn damaged(cs: CsId, chunk: ChunkId) -> [u8; 13] {
    cs_and_chunk(DAMAGED, cs, chunk)
}

pub fn order(cs: CsId, chunk: ChunkId) -> [u8; 13] {
    cs_and_chunk(ORDER, cs, chunk)
}

pub fn server(table: u8, cs: CsId) -> [u8; 5] {
    let mut key = [table; 5];
    key[1..].copy_from_slice(&cs.0.to_be_bytes());
    key
}

pub fn lease(client: ClientId, volume: VolumeId) -> [u8; 17] {
    two(LEASE, client.0, volume.0)
}

/// An entry of the repair queue.
pub fn queue(priority: u8, due: Instant, volume: VolumeId, index: u64) -> [u8; 26] {
    let mut key = [QUEUE; 26];
    key[1] = priority;
    key[2..10].copy_from_slice(&due.0.to_be_bytes());
    key[10..18].copy_from_slice(&volume.0.to_be_bytes());
    key[18..].copy_from_slice(&index.to_be_bytes());
    key
}

/// Length of a directory entry's key before the name.
pub const DENTRY_PREFIX: usize = 16;

/// Everything of a directory entry's key but the name: the hash has 55 bits, see [`name_hash`].
pub fn dentry_prefix(parent: InodeId, hash: u64) -> [u8; DENTRY_PREFIX] {
    let mut key = [DENTRY; DENTRY_PREFIX];
    key[1..9].copy_from_slice(&parent.0.to_be_bytes());
    key[9..].copy_from_slice(&hash.to_be_bytes()[1..]);
    key
}

pub fn dentry(parent: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(DENTRY_PREFIX + name.len());
    key.extend_from_slice(&dentry_prefix(parent, name_hash(parent, name)));
    key.extend_from_slice(name);
    key
}

pub fn xattr(inode: InodeId, name: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + name.len());
    key.extend_from_slice(&one(XATTR, inode.0));
    key.extend_from_slice(name);
    key
}

/// The first key after all that begin with `prefix`.
pub fn after(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // Only a prefix of 0xff bytes has no successor; table letters are ASCII, so there is none.
    vec![u8::MAX; 64]
}

/// Big-endian number at `at`.
pub fn number(key: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(key[at..at + 8].try_into().expect("eight bytes"))
}

/// 55 bits of hash of a name within its directory, the highest always set, so that a cookie made of it is positive as
/// an `off_t` and never one of the small numbers front ends use for `.` and `..`. Two rounds of folded multiplication,
/// in the manner of wyhash; the order of a listing is the order of these hashes.
pub fn name_hash(parent: InodeId, name: &[u8]) -> u64 {
    fn fold(a: u64, b: u64) -> u64 {
        let product = u128::from(a) * u128::from(b);
        product as u64 ^ (product >> 64) as u64
    }
    let mut hash = fold(parent.0 ^ 0x2d35_8dcc_aa6c_78a5, 0x8bb8_4b93_962e_acc9);
    for piece in name.chunks(8) {
        let mut word = [0u8; 8];
        word[..piece.len()].copy_from_slice(piece);
        hash = fold(hash ^ u64::from_le_bytes(word), 0x4b33_a62e_d433_d4a3).wrapping_add(0x9e37_79b9_7f4a_7c15);
    }
    let hash = fold(hash ^ name.len() as u64, 0x2d35_8dcc_aa6c_78a5);
    (hash >> 9) | 1 << 54
}
