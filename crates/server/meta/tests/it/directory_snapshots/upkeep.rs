//! The name `.snapshots`, the space that a snapshot keeps, and the redundancy of what it has saved.

use super::{SIZE, Site};
use crate::support::posix;
use cairn_types::{InodeId, VolumeId};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply as Reply, DirectorySnapshotRequest as Request};
use cairn_wire::mds::file_layers::CloneBasis;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::small_files::{SmallFileReply, SmallFileRequest, Step, StepDone};
use cairn_wire::mds::{InodeKind, MdsError, MdsReply, MdsRequest, RenameMode, SetAttr};

const EEXIST: i32 = 17;

impl Site {
    /// Preserves a borrowed file, and returns its newest saved inode.
    pub(super) fn preserved(&mut self, file: InodeId) -> InodeId {
        let witness = self.preserve(file, None).unwrap();
        let (cut, basis) = self.cut(file);
        assert_eq!(self.preserve(file, Some((witness, basis))), None);
        self.call(self.admin, MdsRequest::Layer(LayerRequest::CutEnd { cut })).unwrap();
        witness
    }

    fn replicas(&self, inode: InodeId) -> String {
        let Ok(MdsReply::Pairs(pairs)) = self.world.meta.query(&MdsRequest::AttributesGet { inode }) else {
            panic!("no {inode}")
        };
        pairs.into_iter().find(|(key, _)| key == "replicas").unwrap().1
    }
}

#[test]
fn a_root_gets_no_new_entry_that_would_hide_its_snapshots() {
    let mut site = Site::new();
    let admin = site.admin;
    let parent = site.top;
    let file = site.closed("a");
    let name = || b".snapshots".to_vec();
    site.world.make(admin, parent, ".snapshots", InodeKind::Directory).unwrap();
    let snapshot = site.snapshot("s");
    let mode = RenameMode::Replace;
    let rename = |name, new_name| MdsRequest::Rename { parent, name, new_parent: parent, new_name, mode };
    site.call(admin, rename(name(), b"earlier".to_vec())).unwrap();
    let empty = site.world.make(admin, parent, "empty", InodeKind::File).unwrap().inode;
    let later = site.snapshot("later");
    let basis = CloneBasis::Nothing;
    for request in [
        rename(b"earlier".to_vec(), name()),
        MdsRequest::Link { inode: file, parent, name: name() },
        MdsRequest::Symlink { parent, name: name(), target: b"a".to_vec(), uid: 0, gid: 0 },
        MdsRequest::DirectorySnapshot(Request::Clone { snapshot: later, source: empty, parent, name: name(), basis }),
    ] {
        assert_eq!(posix(site.call(admin, request)), EEXIST);
    }
    assert_eq!(posix(site.world.make(admin, parent, ".snapshots", InodeKind::File)), EEXIST);
    let reserved = site.call(admin, MdsRequest::SmallFile(SmallFileRequest::ReserveInodes));
    let Ok(MdsReply::SmallFile(SmallFileReply::Reserved(inode))) = reserved else { panic!("{reserved:?}") };
    let step = Step::Create { parent, name: name(), inode, kind: InodeKind::Directory, mode: 0o755, uid: 0, gid: 0 };
    let refused = SmallFileReply::Batch(vec![StepDone::Refused(MdsError::Posix(EEXIST))]);
    let batch = MdsRequest::SmallFile(SmallFileRequest::Batch(vec![(1, step)]));
    assert_eq!(site.call(admin, batch), Ok(MdsReply::SmallFile(refused)));
    [snapshot, later].into_iter().for_each(|id| site.delete(id));
    site.world.make(admin, parent, ".snapshots", InodeKind::File).unwrap();
}

#[test]
fn what_was_discarded_counts_as_kept() {
    let mut site = Site::new();
    let file = site.closed("a");
    let snapshot = site.snapshot("s");
    site.preserved(file);
    for allocated in [SIZE, SIZE / 4, 0] {
        let set = SetAttr { allocated: Some(allocated), ..SetAttr::default() };
        site.call(site.admin, MdsRequest::SetAttr { inode: file, set }).unwrap();
        let kept = site.ask(Request::Kept { snapshot, after: InodeId(0) });
        assert_eq!(kept, Ok(Reply::Kept { inodes: 1, bytes: SIZE - allocated, next: None }));
    }
}

#[test]
fn a_change_of_redundancy_reaches_the_data_that_only_a_snapshot_has() {
    let mut site = Site::new();
    let pairs = |key: &str, value: &str| vec![(key.to_owned(), value.to_owned())];
    let admin = site.admin;
    let directory = site.top;
    site.call(admin, MdsRequest::AttributesSet { inode: directory, pairs: pairs("replicas", "1") }).unwrap();
    let names = Vec::from_iter((0..40).map(|n| format!("file{n}")));
    let mut files = Vec::from_iter(names.iter().map(|name| site.closed(name)));
    let snapshot = site.snapshot("s");
    let saved = site.preserved(files[0]);
    files[0] = InodeId(site.chain(VolumeId::of_inode(saved)).layers[1].data.0);
    names.iter().for_each(|name| site.unlink(name));
    let before = site.node(snapshot, files[1]);
    let mut from = Some(Vec::new());
    while let Some(after) = from {
        match site.send(admin, Request::SetRedundancy { directory, pairs: pairs("replicas", "3:2"), after }) {
            Ok(MdsReply::DirectorySnapshot(Reply::RedundancySet { refusal: None, next })) => from = next,
            other => panic!("{other:?}"),
        }
    }
    files.iter().chain([&saved]).for_each(|inode| assert_eq!(site.replicas(*inode), "3:2", "{inode}"));
    assert_eq!(site.node(snapshot, files[1]), before);
    let other = Request::SetRedundancy { directory, pairs: pairs("encryption", "none"), after: Vec::new() };
    assert!(matches!(site.send(admin, other), Err(MdsError::Invalid(_))));
}
