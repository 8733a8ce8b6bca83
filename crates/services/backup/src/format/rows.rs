//! The tables of a catalogue. Numbers in keys are big-endian, so that keys sort by them.

use super::StorageAttributes;
use super::codec::{Reader, put_bytes, put_number};
use cairn_objects::Version;
use cairn_wire::mds::encryption::KeyId;
use cairn_wire::mds::{InodeKind, NAME_MAX, SYMLINK_MAX, XATTR_VALUE_MAX};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The one row with what belongs to the directory or the bucket as a whole.
pub(crate) const HEADER: &[u8] = b"#";
pub(crate) const BUNDLES: u8 = b'b';
pub(crate) const ENTRIES: u8 = b'e';
pub(crate) const INODES: u8 = b'i';
pub(crate) const VERSIONS: u8 = b'o';
/// Only a partial backup has rows in this.
pub(crate) const LEFT_OUT: u8 = b'x';
// Only an unfinished backup has rows in these.
pub(crate) const UNLISTED: u8 = b'q';
pub(crate) const SPARSE: u8 = b'r';
pub(crate) const PENDING: u8 = b't';

/// Bytes of the key of an object.
const OBJECT_KEY_MAX: usize = 1024;
/// This bit of the kind of an inode says that its storage attributes follow.
const HAS_STORAGE: u8 = 0x80;
/// Each is stored as its position here.
const KINDS: [InodeKind; 7] = [
    InodeKind::File,
    InodeKind::Directory,
    InodeKind::Symlink,
    InodeKind::Fifo,
    InodeKind::Socket,
    InodeKind::CharDevice,
    InodeKind::BlockDevice,
];

pub(crate) fn numbered(table: u8, number: u64) -> Vec<u8> {
    [&[table][..], &number.to_be_bytes()[..]].concat()
}

/// The inverse of [`numbered`].
pub(crate) fn number_of(key: &[u8]) -> Option<u64> {
    Reader(key.get(1..)?).array::<8>().map(u64::from_be_bytes)
}

/// The header of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryHeader {
    pub inode: u64,
    pub quota_bytes: Option<u64>,
    pub quota_files: Option<u64>,
    /// The directories above it, from the outermost, without the root of the cluster. They may be all that guards it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parents: Vec<Permissions>,
    /// The limits of bytes and of files of the directories below it, by inode. Zero means no limit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nested_quotas: BTreeMap<u64, (u64, u64)>,
    /// What else protects each of the `parents`. Release 0.4.0 wrote none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parent_details: Vec<ParentDetails>,
    /// The snapshot of this backup shows each later change of the key of a directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tracks_keys: bool,
}

/// A directory above that of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParentDetails {
    /// Its [`Node`] in hexadecimal. Of the extended attributes, that has only the ACLs and the flags.
    pub node: String,
    pub quota_bytes: Option<u64>,
    pub quota_files: Option<u64>,
}

/// The mode, the owner and the group of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Permissions {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// A name in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// It is one component of a path, and neither `.` nor `..`.
    pub name: &'a [u8],
    /// What it leads to.
    pub inode: u64,
    /// Whether that is a directory.
    pub is_directory: bool,
}

impl<'a> Entry<'a> {
    /// The key of a name in the directory with this inode.
    pub fn key(parent: u64, name: &[u8]) -> Vec<u8> {
        [&numbered(ENTRIES, parent)[..], name].concat()
    }

    /// The value of its row.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.is_directory)];
        put_number(&mut out, self.inode);
        out
    }

    /// Reads a row. A name that could lead out of its directory is refused.
    pub fn decode(key: &'a [u8], bytes: &[u8]) -> Option<Self> {
        let name = key.get(1 + size_of::<u64>()..)?;
        let mut reader = Reader(bytes);
        let [kind] = reader.array::<1>()?;
        let inode = reader.number()?;
        let is_name = name.len() <= NAME_MAX
            && !matches!(name, b"" | b"." | b"..")
            && !name.iter().any(|byte| matches!(*byte, b'/' | 0));
        (is_name && kind <= 1 && reader.0.is_empty()).then_some(Self { name, inode, is_directory: kind == 1 })
    }
}

/// An inode. Its size is that of the content of its row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub kind: InodeKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub nlink: u32,
    pub rdev: u32,
    pub atime_ns: u64,
    pub mtime_ns: u64,
    /// The master key that encrypted it in its cluster.
    pub key: Option<KeyId>,
    /// Only files and directories have any. Without them, a restore gives it those of its parent.
    pub storage: Option<StorageAttributes>,
    /// The text of a symbolic link.
    pub target: Vec<u8>,
    /// Names and values of its extended attributes, which include ACLs and the flags of chattr(1).
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Node {
    /// The value of its row.
    pub fn encode(&self) -> Vec<u8> {
        let kind = KINDS.iter().position(|kind| *kind == self.kind).expect("no directory has a volume");
        let mut out = vec![kind as u8 | self.storage.map_or(0, |_| HAS_STORAGE)];
        out.extend(self.storage.into_iter().flat_map(StorageAttributes::encode));
        let shorts = [self.mode, self.uid, self.gid, self.nlink, self.rdev].map(u64::from);
        shorts.into_iter().chain([self.atime_ns, self.mtime_ns]).for_each(|number| put_number(&mut out, number));
        put_bytes(&mut out, self.key.as_ref().map_or(&[][..], |key| &key.0[..]));
        put_bytes(&mut out, &self.target);
        for (name, value) in &self.xattrs {
            put_bytes(&mut out, name);
            put_bytes(&mut out, value);
        }
        out
    }

    /// The inverse of [`Node::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let [kind] = reader.array::<1>()?;
        let mut node = Self {
            kind: *KINDS.get(usize::from(kind & !HAS_STORAGE))?,
            storage: if kind & HAS_STORAGE == 0 { None } else { Some(StorageAttributes::decode(reader.array()?)?) },
            mode: reader.short().filter(|mode| *mode <= 0o7777)?,
            uid: reader.short()?,
            gid: reader.short()?,
            nlink: reader.short()?,
            rdev: reader.short()?,
            atime_ns: reader.number()?,
            mtime_ns: reader.number()?,
            key: match reader.bytes()? {
                [] => None,
                id => Some(KeyId(id.try_into().ok()?)),
            },
            target: reader.bytes().filter(|target| target.len() <= SYMLINK_MAX)?.to_vec(),
            xattrs: Vec::new(),
        };
        while !reader.0.is_empty() {
            let name = reader.bytes().filter(|name| (1..=NAME_MAX).contains(&name.len()) && !name.contains(&0))?;
            let value = reader.bytes().filter(|value| value.len() <= XATTR_VALUE_MAX)?;
            node.xattrs.push((name.to_vec(), value.to_vec()));
        }
        ((node.kind == InodeKind::Symlink) != node.target.is_empty()).then_some(node)
    }
}

/// The start of the keys of all objects with this prefix. A zero byte is written as `00 01`.
pub(crate) fn object_prefix(prefix: &[u8]) -> Vec<u8> {
    let escaped = prefix.iter().flat_map(|byte| std::iter::once(*byte).chain((*byte == 0).then_some(1)));
    std::iter::once(VERSIONS).chain(escaped).collect()
}

/// The start of the keys of the versions of one object.
pub(crate) fn object_name(key: &str) -> Vec<u8> {
    [object_prefix(key.as_bytes()), vec![0, 0]].concat()
}

/// The key of a version. They sort as in a listing of S3, the newest first.
pub fn version_key(key: &str, sequence: u64) -> Vec<u8> {
    [&object_name(key)[..], &(!sequence).to_be_bytes()[..]].concat()
}

/// The inverse of [`version_key`].
pub(crate) fn object_of(position: &[u8]) -> Option<(String, u64)> {
    let (name, sequence) = position.split_last_chunk::<8>()?;
    let escaped = name.get(1..name.len().checked_sub(2)?)?;
    let mut is_after_zero = false;
    let bytes = escaped.iter().copied().filter(|byte| !std::mem::replace(&mut is_after_zero, *byte == 0));
    let key = String::from_utf8(bytes.collect()).ok()?;
    let sequence = !u64::from_be_bytes(*sequence);
    let is_sound = (1..=OBJECT_KEY_MAX).contains(&key.len()) && version_key(&key, sequence) == position;
    is_sound.then_some((key, sequence))
}

/// Reads the row of a version whose content has `size` bytes. Returns the key of its object too.
pub fn version_of(position: &[u8], bytes: &[u8], size: u64) -> Option<(String, Version)> {
    let (key, sequence) = object_of(position)?;
    let version = Version::decode(bytes)?;
    (sequence != 0 && version.object.sequence == sequence && version.portable_size() == size).then_some((key, version))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn node(kind: InodeKind) -> Node {
        let target = if kind == InodeKind::Symlink { b"/etc".to_vec() } else { Vec::new() };
        let key = None;
        let xattrs = Vec::new();
        Node {
            kind,
            mode: 0o640,
            uid: 1,
            gid: 2,
            nlink: 1,
            rdev: 0,
            atime_ns: 3,
            mtime_ns: 4,
            key,
            storage: None,
            target,
            xattrs,
        }
    }

    #[test]
    fn an_inode_has_its_documented_bytes() {
        let xattrs = vec![(b"user.a".to_vec(), b"b".to_vec())];
        let link = Node { key: Some(KeyId([9; 8])), xattrs, ..node(InodeKind::Symlink) };
        let bytes = b"\x02\xa0\x03\x01\x02\x01\0\x03\x04\x08\t\t\t\t\t\t\t\t\x04/etc\x06user.a\x01b";
        assert_eq!(link.encode(), bytes);
        assert_eq!(Node::decode(bytes), Some(link.clone()));
        assert_eq!(Node::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(Node::decode(&Node { kind: InodeKind::File, ..link }.encode()), None);
        let file = Node { storage: Some(crate::format::attributes::tests::encoded()), ..node(InodeKind::File) };
        assert!(file.encode().starts_with(b"\x80\x03\x02\x04\x02\x02\x01\x17\xa0\x03"));
        assert_eq!(Node::decode(&file.encode()), Some(file));
    }

    #[test]
    fn a_header_has_its_documented_nested_quotas() {
        let text = r#"{"inode":4,"quota_bytes":null,"quota_files":9,"nested_quotas":{"7":[4096,0]}}"#;
        let header: DirectoryHeader = serde_json::from_str(text).unwrap();
        assert_eq!(header.nested_quotas, BTreeMap::from([(7, (4096, 0))]));
        assert_eq!(serde_json::to_string(&header).unwrap(), text);
    }

    #[test]
    fn a_name_may_have_any_bytes_but_cannot_leave_its_directory() {
        let bytes = Entry { name: b"", inode: 7, is_directory: false }.encode();
        let is_read = |name: &[u8]| Entry::decode(&Entry::key(1, name), &bytes).is_some_and(|it| it.name == name);
        for name in [&b"\xff \n*"[..], b"...", b"-rf", &[b'n'; NAME_MAX]] {
            assert!(is_read(name), "{name:?}");
        }
        for name in [&b""[..], b".", b"..", b"../x", b"/etc", b"a/b", b"a\0", &[b'n'; NAME_MAX + 1]] {
            assert!(!is_read(name), "{name:?}");
        }
    }

    #[test]
    fn versions_sort_by_their_key_and_then_from_the_newest() {
        let all = [("\0", 1), ("\0\u{1}", 1), ("a", 9), ("a", 2), ("a\0", 5), ("a/b", 1), ("é", 1)];
        let keys = all.map(|(key, sequence)| version_key(key, sequence));
        assert!(keys.is_sorted());
        assert_eq!(keys.map(|key| object_of(&key)), all.map(|(key, sequence)| Some((key.to_owned(), sequence))));
        assert_eq!(object_of(&version_key("", 1)), None);
        assert_eq!(object_of(b"oa\0\0"), None);
    }
}
