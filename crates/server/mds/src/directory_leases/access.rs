//! Which inodes a call reads and changes.

use cairn_meta::Meta;
use cairn_types::{ClientId, InodeId};
use cairn_wire::mds::directory_snapshots::{DirectorySnapshotReply, DirectorySnapshotRequest};
use cairn_wire::mds::file_layers::FileLayerRequest;
use cairn_wire::mds::layers::LayerRequest;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::small_files::{Question, SmallFileRequest, Step};
use cairn_wire::mds::{Call, LeaseMode, MdsReply, MdsRequest};

/// The directories of a path that are examined for leases.
const PATH_DEPTH_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Access {
    pub session: ClientId,
    pub reads: Vec<InodeId>,
    pub writes: Vec<InodeId>,
    /// The caller updates its own cache, so its leases stay.
    pub is_followed: bool,
    /// It loses a name. The caller knows only the name, so its lease on this inode goes too.
    pub removed: Option<InodeId>,
    /// The two directories of a rename.
    pub renamed: Option<[InodeId; 2]>,
    /// It reads the whole tree below this directory.
    pub snapshot_of: Option<InodeId>,
    /// The directories in which it creates, each with the new inode if the caller has chosen that.
    pub created: Vec<(InodeId, Option<InodeId>)>,
}

impl Access {
    pub fn of(call: &Call, meta: &Meta) -> Self {
        use MdsRequest::*;
        let find = |request: MdsRequest| match meta.query(&request) {
            Ok(MdsReply::Attr(attr)) => Some(attr.inode),
            _ => None,
        };
        let child = |parent: InodeId, name: &Vec<u8>| find(Lookup { parent, name: name.clone() });
        let mut access = Self { session: call.session, ..Self::default() };
        match call.request {
            Resolve { ref path } => {
                let ends = (0..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/'));
                access.reads.push(InodeId::ROOT);
                access
                    .reads
                    .extend(ends.take(PATH_DEPTH_MAX).filter_map(|end| find(Resolve { path: path[..end].to_vec() })));
            }
            Lookup { parent: inode, .. }
            | GetAttr { inode }
            | ReadDir { inode, .. }
            | SmallFile(SmallFileRequest::Describe { inode }) => access.reads.push(inode),
            SmallFile(SmallFileRequest::Lease { inode, ref question }) if *question != Question::Nothing => {
                access.reads.push(inode);
            }
            Create { parent, .. } | CreateWith { parent, .. } | Symlink { parent, .. } => {
                access.follow([parent]);
                access.created.push((parent, None));
            }
            Unlink { parent, ref name } | UnlinkIn { parent, ref name } | Rmdir { parent, ref name } => {
                access.removed = child(parent, name);
                access.follow([parent].into_iter().chain(access.removed));
            }
            SetAttr { inode, .. } | SmallFile(SmallFileRequest::Unpack { file: inode }) => access.follow([inode]),
            LeaseAcquire { volume, mode } => access.acquire(InodeId(volume.0), mode, meta),
            SmallFile(SmallFileRequest::Acquire { file, mode }) => access.acquire(file, mode, meta),
            SmallFile(SmallFileRequest::Batch(ref steps)) => steps.iter().for_each(|(_, step)| access.step(step)),
            SmallFile(SmallFileRequest::Index { ref records, .. }) => {
                let recovered = child(InodeId::ROOT, &b"recovered".to_vec());
                access.writes.extend(records.iter().map(|(file, _)| *file).chain([InodeId::ROOT]).chain(recovered));
            }
            Link { inode, parent, .. } => access.writes.extend([inode, parent]),
            Rename { parent, ref name, new_parent, ref new_name, .. } => {
                access.renamed = Some([parent, new_parent]);
                let children = [child(parent, name), child(new_parent, new_name)];
                access.writes.extend([parent, new_parent].into_iter().chain(children.into_iter().flatten()));
            }
            SetXattr { inode, .. } | RemoveXattr { inode, .. } | AttributesSet { inode, .. } => {
                access.writes.push(inode)
            }
            Layer(LayerRequest::File(FileLayerRequest::Clone { source, parent, .. })) => {
                access.reads.push(source);
                access.writes.push(parent);
            }
            // Its holders cache which packs its files go to.
            Project(ProjectRequest::Set { ref project, .. }) => {
                access.writes.extend(project.directory.clone().and_then(|path| find(Resolve { path: path.into() })));
            }
            DirectorySnapshot(ref request) => access.snapshots(request, meta),
            Layer(LayerRequest::CutBegin { ref members, .. }) => {
                let files = members.iter().map(|(volume, _)| InodeId(volume.0)).filter(|id| meta.is_file(*id));
                access.writes.extend(files);
            }
            _ => {}
        }
        access
    }

    fn follow(&mut self, inodes: impl IntoIterator<Item = InodeId>) {
        self.is_followed = true;
        self.writes.extend(inodes);
    }

    /// Clients that cache a file must learn of its new writer. They do not cache block volumes.
    fn acquire(&mut self, inode: InodeId, mode: LeaseMode, meta: &Meta) {
        match mode {
            _ if !meta.is_file(inode) => {}
            LeaseMode::Shared => self.reads.push(inode),
            LeaseMode::Exclusive => self.follow([inode]),
        }
    }

    /// The first snapshot of a directory changes it, and so does the deletion of the last.
    fn snapshots(&mut self, request: &DirectorySnapshotRequest, meta: &Meta) {
        use DirectorySnapshotRequest::*;
        let ask = |request: DirectorySnapshotRequest| match meta.query(&MdsRequest::DirectorySnapshot(request)) {
            Ok(MdsReply::DirectorySnapshot(DirectorySnapshotReply::Snapshots(all))) => all,
            _ => Vec::new(),
        };
        match *request {
            Clone { parent, .. } => self.writes.push(parent),
            Delete { snapshot } => self.writes.extend(ask(Get { snapshot }).iter().map(|found| found.directory)),
            Take { attempt } => {
                self.snapshot_of = meta.root_of_attempt(attempt);
                self.reads.extend(self.snapshot_of);
                self.writes.extend(self.snapshot_of.filter(|root| ask(List { directory: *root }).is_empty()));
            }
            _ => {}
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Create { parent, inode, .. } => {
                self.follow([parent]);
                self.created.push((parent, Some(inode)));
            }
            Step::SetAttr { inode, .. } => self.follow([inode]),
            Step::Rename { parent, inode, replaced, .. } => {
                self.follow([parent, inode].into_iter().chain(replaced.map(|(inode, _)| inode)));
            }
            Step::Remove { parent, inode, .. } | Step::RemoveUnchanged { parent, inode, .. } => {
                self.follow([parent, inode])
            }
        }
    }
}
