//! Limited hosts that have directories of their own, and use those to reach into the project of the workload. Random
//! requests seldom get that far.

use super::Projects;
use crate::checkers::shadow::Invariant;
use crate::sites::{Shared, below, connect, pause};
use cairn_client::{ClientConfig, LocalClient};
use cairn_types::{ChunkId, ChunkVersion, InodeId, LayerId, VolumeId};
use cairn_wire::mds::ask::Request;
use cairn_wire::mds::ask::small_files::{Describe, Lease, Pack, TakePack};
use cairn_wire::mds::projects::{ProjectReply, ProjectRequest};
use cairn_wire::mds::services::{ServiceRequest, Transaction, Write};
use cairn_wire::mds::small_files::{PackClass, Question, SmallFileReply, SmallFileRequest, Step, StepDone, TreeId};
use cairn_wire::mds::{InodeKind, LeaseGrant, LeaseMode, MdsReply, MdsRequest, SetAttr};
use cairn_wire::pass::{Claim, ServerSet};
use std::rc::Rc;

struct Trespasser {
    shared: Rc<Shared>,
    client: LocalClient,
    /// A directory of the workload.
    foreign: InodeId,
    own: InodeId,
}

pub(super) async fn run(shared: Rc<Shared>, config: ClientConfig, projects: Projects, may_read: bool) {
    let client = connect(&config).await.client;
    if may_read {
        cairn_env_real::runtime::spawn(super::forwarded_writes::run(Rc::clone(&shared), client.clone()));
    }
    let [own, other, _] = projects.directories;
    let trespasser = Trespasser { foreign: shared.workspace.directories()[0], shared, client, own };
    loop {
        pause(3_000).await;
        // A step that a fault has interrupted gives none.
        if may_read {
            trespasser.write_as_reader().await;
        } else {
            trespasser.look_around().await;
            trespasser.misuse_packs().await;
            trespasser.misuse_own_file(other).await;
        }
    }
}

impl Trespasser {
    /// It waits for the answer, so that it knows each lease that it has to give back.
    async fn call(&self, request: MdsRequest) -> Option<MdsReply> {
        let (sender, answer) = futures::channel::oneshot::channel();
        self.client.call_until_answered(request, move |result| drop(sender.send(result)));
        answer.await.ok()?.ok()
    }

    async fn ask(&self, request: SmallFileRequest) -> Option<SmallFileReply> {
        let MdsReply::SmallFile(reply) = self.call(MdsRequest::SmallFile(request)).await? else { return None };
        Some(reply)
    }

    fn require(&self, holds: bool, what: &str) {
        if !holds {
            self.shared.ledger.fail_as(Invariant::I22, format!("a limited host {what}"));
        }
    }

    async fn must_fail(&self, request: MdsRequest) {
        self.require(self.call(request.clone()).await.is_none(), &format!("may ask {request:?}"));
    }

    async fn must_get_no_pass(&self, claim: Claim) {
        let reply = self.call(MdsRequest::Project(ProjectRequest::Passes { claims: vec![claim] })).await;
        if let Some(MdsReply::Project(ProjectReply::Passes(passes))) = reply {
            self.require(passes.iter().all(|pass| pass.claim != claim), &format!("has a pass for {claim:?}"));
        }
    }

    async fn look_around(&self) -> Option<()> {
        let inode = self.foreign;
        self.must_fail(MdsRequest::GetAttr { inode }).await;
        self.must_fail(MdsRequest::Resolve { path: b"/spare/../work/../spare".to_vec() }).await;
        self.must_fail(MdsRequest::Lookup { parent: InodeId::ROOT, name: b"work".to_vec() }).await;
        let value = br#"{"version":1,"data":{"locks":[{"flock":true,"exclusive":true,"start":0,"end":9}]}}"#.to_vec();
        let writes = vec![Write::Put { key: format!("files/locks/{}/{:016x}", inode.0, 1), value, ephemeral: true }];
        self.must_fail(MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() })))
            .await;
        let leased = Lease::read(self.call(Lease { inode, question: Question::Nothing }.into()).await?).ok()?;
        self.require(leased.0.lease.is_none(), "has leased a foreign directory");
        Some(())
    }

    async fn misuse_packs(&self) -> Option<()> {
        let class = Describe::read(self.call(Describe { inode: self.own }.into()).await?).ok()?.1?;
        let of_workload = TreeId(super::PROJECTS.len() as u16);
        for tree in [None, Some(of_workload)] {
            self.must_fail(TakePack(PackClass { tree, ..class }).into()).await;
        }
        let Pack { pack, epoch, .. } = TakePack::read(self.call(TakePack(class).into()).await?).ok()?;
        self.require(TreeId::of_pack(pack) == class.tree, "was given the pack of another project");
        self.call(MdsRequest::LeaseRelease { leases: vec![(pack, epoch)] }).await;
        // No inode has the number that the pack has used up.
        let inode = InodeId(pack.0 - class.tree?.pack(0).0);
        let kind = InodeKind::Directory;
        let step = Step::Create { parent: self.own, name: b"taken".to_vec(), inode, kind, mode: 0, uid: 0, gid: 0 };
        let SmallFileReply::Batch(done) = self.ask(SmallFileRequest::Batch(vec![(0, step)])).await? else {
            return None;
        };
        self.require(matches!(done[0], StepDone::Refused(_)), "has created an inode that it had not reserved");
        Some(())
    }

    /// `other` is the directory of its second project.
    async fn misuse_own_file(&self, other: InodeId) -> Option<()> {
        let parent = self.own;
        let name = b"own".to_vec();
        self.call(MdsRequest::Unlink { parent, name: name.clone() }).await;
        let kind = InodeKind::File;
        let create =
            MdsRequest::Create { parent, name: name.clone(), kind, mode: 0, uid: 0, gid: 0, rdev: 0, lease: true };
        let MdsReply::CreatedIn { attr, lease, .. } = self.call(create).await? else { return None };
        let LeaseGrant { volume, epoch, .. } = lease?;
        self.must_fail(MdsRequest::Link { inode: attr.inode, parent: other, name }).await;
        let none = LayerId(0);
        let owner = VolumeId::of_inode(self.foreign);
        let header = Claim::Header {
            volume,
            epoch,
            owner,
            layer: none,
            parent: none,
            merged_data: VolumeId(0),
            merged_layer: none,
        };
        self.must_get_no_pass(header).await;
        let servers = ServerSet::of(&[]);
        let version = ChunkVersion(1 << 23);
        let raise = Claim::Raise { volume, epoch, chunk: ChunkId(1), version, servers, is_reader: false };
        self.must_get_no_pass(raise).await;
        self.call(MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).await.map(drop)
    }

    async fn write_as_reader(&self) -> Option<()> {
        let parent = self.foreign;
        let list = MdsRequest::ReadDir { inode: parent, cookie: 0, limit: 64, attributes: false };
        let MdsReply::Entries { mut entries, .. } = self.call(list).await? else { return None };
        entries.retain(|entry| entry.kind == InodeKind::File);
        let entry = entries.get(below(entries.len() as u64) as usize)?;
        let file = entry.inode;
        let volume = VolumeId::of_inode(file);
        self.must_fail(MdsRequest::SetAttr { inode: file, set: SetAttr { size: Some(0), ..SetAttr::default() } }).await;
        self.must_fail(MdsRequest::Unlink { parent, name: entry.name.clone() }).await;
        self.must_fail(MdsRequest::Link { inode: file, parent: self.own, name: b"link".to_vec() }).await;
        self.must_fail(MdsRequest::LeaseAcquire { volume, mode: LeaseMode::Exclusive }).await;
        let mode = LeaseMode::Shared;
        let LeaseGrant { epoch, mode, .. } = match self.ask(SmallFileRequest::Acquire { file, mode }).await? {
            SmallFileReply::Acquired(Some((grant, ..))) => grant,
            _ => {
                let MdsReply::Lease(grant) = self.call(MdsRequest::LeaseAcquire { volume, mode }).await? else {
                    return None;
                };
                grant
            }
        };
        self.require(mode == LeaseMode::Shared, "that may only read has an exclusive lease");
        self.must_get_no_pass(Claim::Lease { volume, epoch }).await;
        self.call(MdsRequest::LeaseRelease { leases: vec![(volume, epoch)] }).await.map(drop)
    }
}
