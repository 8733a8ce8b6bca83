//! Recoveries from a backup that is older than what happened to the layers of a file in a snapshot.

use super::{SIZE, Site};
use crate::recover::{copy, listing, options};
use crate::support::World;
use cairn_meta::MemKv;
use cairn_meta::recover::{FoundCopy, FoundHeader, Listing, Problem, Report, recover_with_layers};
use cairn_types::{
    BLOCK_SIZE_U64, CHUNK_SIZE_DEFAULT, ChunkId, ChunkVersion, ClientId, CsId, Epoch, InodeId, Level, Timestamp,
    VolumeId,
};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::directory_snapshots::Source;
use cairn_wire::mds::layers::{ChainOf, LAYER_HEADER_OFFSET, LayerRequest};
use cairn_wire::mds::{ChunkReport, InodeKind, LeaseMode, MdsRequest};

#[test]
fn a_removed_file_that_was_preserved_after_the_backup_stays_in_its_snapshot() {
    for has_own_header in [true, false] {
        let mut site = Site::new();
        let file = site.closed("a");
        let snapshot = site.snapshot("s");
        let volume = VolumeId::of_inode(file);
        site.unlink("a");
        let chunk = site.world.chunks(volume)[0].chunk.0;
        let backup = site.world.meta.into_kv();
        site.world = World::resume(backup.clone(), Timestamp::from_secs(1));
        site.admin = site.world.session();
        let saved = site.preserved(file);
        let chain = site.chain(VolumeId::of_inode(saved));
        let block_count = (chain.chunk_size / BLOCK_SIZE_U64) as u32;
        let mut headers = Vec::new();
        let mut copies = vec![FoundCopy { block_count, ..copy(chunk, volume, 0, 1) }];
        for (later, layer) in (chunk + 1..).zip(&chain.layers) {
            // The file's own head has a header too, until it is freed.
            let owner = if has_own_header { layer.volume } else { volume };
            let header = Some(LayerHeader { volume: owner, ..LayerHeader::of(layer, [7; 32]) });
            headers.push(FoundHeader { data: layer.data, version: ChunkVersion(1), header, stripe: None });
            let index = LAYER_HEADER_OFFSET / chain.chunk_size;
            copies.push(FoundCopy { block_count, ..copy(later, layer.data, index, 1) });
        }
        let listings = Vec::from_iter((1025..1028).map(|cs| Listing { copies: copies.clone(), ..listing(CsId(cs)) }));
        let (state, report) = recover_with_layers(&options(), &listings, &headers, Some(backup)).unwrap();
        assert!(!report.problems.iter().any(|it| matches!(it, Problem::LayerLost { .. })), "{:?}", report.problems);
        site.world = World::resume(state, Timestamp::from_secs(1));
        site.world.meta.check();
        assert_eq!(site.node(snapshot, file).source, Source::Saved(saved));
        assert_eq!(site.chain(VolumeId::of_inode(saved)).layers[1].data, volume);
    }
}

/// A backup in which a file was preserved, and what the servers have after its snapshot was deleted and its head was
/// merged into its first layer.
struct Merged {
    site: Site,
    volume: VolumeId,
    copies: Vec<FoundCopy>,
    headers: Vec<FoundHeader>,
    epochs: Vec<(VolumeId, Epoch)>,
}

fn whole_copy(chunk: u64, volume: VolumeId, index: u64) -> FoundCopy {
    FoundCopy { block_count: (CHUNK_SIZE_DEFAULT / BLOCK_SIZE_U64) as u32, ..copy(chunk, volume, index, 1) }
}

impl Merged {
    fn new() -> Self {
        let mut site = Site::new();
        let file = site.closed("a");
        site.snapshot("s");
        let volume = VolumeId::of_inode(file);
        let first = site.world.chunks(volume).remove(0);
        let chunk = first.chunk.0;
        // The backup has a chunk for the header of the first layer, which no server has any more.
        let witness = site.preserve(file, None).unwrap();
        let (cut, basis) = site.cut_after_allocating(file, &[LAYER_HEADER_OFFSET / CHUNK_SIZE_DEFAULT]);
        assert_eq!(site.preserve(file, Some((witness, basis))), None);
        site.call(site.admin, MdsRequest::Layer(LayerRequest::CutEnd { cut })).unwrap();
        let chunks = Vec::from([chunk, chunk + 1].map(|id| ChunkReport { chunk: ChunkId(id), version: first.version }));
        site.call(ClientId(0), MdsRequest::CsReport { cs: CsId(1025), after: ChunkId(0), chunks, last: true }).unwrap();
        Self { site, volume, copies: vec![whole_copy(chunk, volume, 0)], headers: Vec::new(), epochs: Vec::new() }
    }

    /// The head was written, and the servers still have its data and its header.
    fn with_unfreed_head() -> Self {
        let mut merged = Self::new();
        let head = merged.site.chain(merged.volume).layers.remove(0);
        let data = head.data;
        let header = Some(LayerHeader::of(&head, [7; 32]));
        merged.headers.push(FoundHeader { data, version: ChunkVersion(1), header, stripe: None });
        merged.add_copy(data, 0);
        merged.add_copy(data, LAYER_HEADER_OFFSET / CHUNK_SIZE_DEFAULT);
        merged
    }

    /// Adds a chunk that is newer than the backup.
    fn add_copy(&mut self, volume: VolumeId, index: u64) -> &mut FoundCopy {
        let chunk = self.copies[0].chunk.0 + 1 + self.copies.len() as u64;
        self.copies.push(whole_copy(chunk, volume, index));
        self.copies.last_mut().unwrap()
    }

    /// Recovers from so many of the three servers. Returns the report, and whether the file is plain.
    fn recover(self, server_count: usize) -> (Report, bool) {
        let Self { site, volume, copies, headers, epochs } = self;
        let servers = (1025..1028).take(server_count);
        let listings = Vec::from_iter(servers.map(|cs| Listing {
            copies: copies.clone(),
            epochs: epochs.clone(),
            ..listing(CsId(cs))
        }));
        let (state, report) =
            recover_with_layers(&options(), &listings, &headers, Some(site.world.meta.into_kv())).unwrap();
        let mut world = World::resume(state, Timestamp::from_secs(1));
        assert_eq!(world.attr(InodeId(volume.0)).map(|attr| attr.size), Some(SIZE));
        let reader = world.session();
        (report, world.acquire(reader, volume, LeaseMode::Shared).is_ok())
    }
}

#[test]
fn a_file_that_became_plain_again_when_its_snapshot_was_deleted_is_not_lost() {
    for merged in [Merged::new(), Merged::with_unfreed_head()] {
        let (report, is_plain) = merged.recover(3);
        assert!(is_plain && report.is_whole(), "{:?}", report.problems);
        assert_eq!(report.unreadable_in_snapshots, 1);
    }
}

#[test]
fn the_header_of_a_merged_file_is_gone_only_if_its_head_may_not_have_been_copied() {
    let mut copied = Merged::with_unfreed_head();
    copied.epochs.push((copied.volume, Epoch(100)));
    let cases = [(Merged::new(), false), (copied, false), (Merged::with_unfreed_head(), true)];
    for (merged, is_gone) in cases {
        let volume = merged.volume;
        let (report, _) = merged.recover(3);
        let told = [!report.gone.is_empty(), report.may_lack_data(volume), report.to_string().contains("as zeros")];
        assert_eq!(told, [is_gone; 3], "{report}");
    }
}

#[test]
fn the_header_chunk_of_an_unknown_layer_does_not_become_a_file() {
    let mut merged = Merged::new();
    merged.add_copy(VolumeId(900), HEADER_INDEX);
    let (report, _) = merged.recover(3);
    assert!(report.nameless.is_empty(), "{report}");
}

#[test]
fn the_loss_of_another_file_does_not_bring_a_merged_head_back() {
    let mut merged = Merged::with_unfreed_head();
    let other = merged.site.world.make(merged.site.admin, InodeId::ROOT, "b", InodeKind::File).unwrap().inode;
    merged.add_copy(VolumeId::of_inode(other), 0).whole = false;
    let (report, is_plain) = merged.recover(3);
    assert!(is_plain && !report.is_whole(), "{:?}", report.problems);
    assert!(!report.problems.iter().any(|it| matches!(it, Problem::LayerLost { .. })), "{:?}", report.problems);
}

#[test]
fn a_head_with_data_stays_while_a_missing_server_may_have_the_header_below_it() {
    let (report, is_plain) = Merged::with_unfreed_head().recover(2);
    assert!(!is_plain, "{:?}", report.problems);
}

const HEADER_INDEX: u64 = LAYER_HEADER_OFFSET / CHUNK_SIZE_DEFAULT;

impl Site {
    fn back_up(&mut self) -> MemKv {
        self.world.meta.checkpoint();
        self.world.meta.image_page(None, usize::MAX).into_iter().collect()
    }

    /// The headers of a file, that of its first layer first.
    fn headers(&self, file: InodeId) -> Vec<FoundHeader> {
        let chain = self.chain(VolumeId::of_inode(file));
        let found = chain.layers.iter().rev().map(|layer| FoundHeader {
            data: layer.data,
            version: ChunkVersion(1),
            header: Some(LayerHeader::of(layer, chain.marker.unwrap())),
            stripe: None,
        });
        found.collect()
    }

    /// Recovers from servers that have only these headers, and the first chunk of a file.
    fn recover(&mut self, backup: MemKv, file: Option<InodeId>, headers: &[FoundHeader]) -> Report {
        self.recover_with(Vec::new(), backup, file, headers)
    }

    fn recover_with(
        &mut self,
        mut copies: Vec<FoundCopy>,
        backup: MemKv,
        file: Option<InodeId>,
        headers: &[FoundHeader],
    ) -> Report {
        copies.extend((1000..).zip(headers).map(|(id, found)| whole_copy(id, found.data, HEADER_INDEX)));
        if let Some(volume) = file.map(VolumeId::of_inode) {
            let end_block = Some((SIZE / BLOCK_SIZE_U64) as u32);
            copies.push(FoundCopy { end_block, ..whole_copy(self.world.chunks(volume)[0].chunk.0, volume, 0) });
        }
        let listings = Vec::from_iter((1025..1028).map(|cs| Listing { copies: copies.clone(), ..listing(CsId(cs)) }));
        let options = cairn_meta::recover::Options { all_block_volumes: false, ..options() };
        let (state, report) = recover_with_layers(&options, &listings, headers, Some(backup)).unwrap();
        self.world = World::resume(state, Timestamp::from_secs(1));
        self.world.meta.check();
        report
    }
}

#[test]
fn a_new_file_with_layers_is_known_by_its_shape_and_from_level_6_by_its_marker() {
    for has_tag in [false, true] {
        let mut site = Site::new();
        if has_tag {
            site.call(site.admin, MdsRequest::LevelRaise { level: Level(6) }).unwrap();
        }
        let backup = site.back_up();
        let file = site.closed("a");
        site.cut(file);
        let mut headers = site.headers(file);
        if has_tag {
            // Its holder has stopped during the cut, so the shape is that of a block volume.
            let first = headers[0].header.as_mut().unwrap();
            first.size = first.span;
            first.is_head = true;
        }
        let report = site.recover(backup, Some(file), &headers);
        let found = Vec::from_iter(report.nameless.iter().map(|new| (new.name.clone(), new.size)));
        assert_eq!(found, [(format!("/recovered/volume-{}", file.0), SIZE)]);
        assert_eq!(site.world.attr(file).unwrap().kind, InodeKind::File);
    }
}

#[test]
fn a_snapshot_keeps_the_old_content_of_a_file_that_was_edited_after_the_backup() {
    let mut site = Site::new();
    let file = site.closed("a");
    let snapshot = site.snapshot("s");
    let backup = site.back_up();
    site.preserved(file);
    site.recover(backup, Some(file), &site.headers(file));
    let Source::Saved(saved) = site.node(snapshot, file).source else { panic!("it reads the edited file") };
    assert_eq!(site.chain(VolumeId::of_inode(saved)).layers[1].data, VolumeId::of_inode(file));
}

#[test]
fn the_header_that_a_cut_has_left_in_a_file_is_not_its_data() {
    let mut site = Site::new();
    let file = site.closed("a");
    let backup = site.back_up();
    site.cut(file);
    site.recover(backup, Some(file), &site.headers(file)[..1]);
    assert_eq!(site.world.attr(file).unwrap().size, SIZE);
}

#[test]
fn a_head_that_is_on_no_server_is_a_loss() {
    let mut site = Site::new();
    let file = site.closed("a");
    site.cut(file);
    let headers = site.headers(file);
    let volume = headers[1].data;
    let acquire = MdsRequest::Layer(LayerRequest::Acquire { data: volume, mode: LeaseMode::Exclusive });
    let Ok(cairn_wire::mds::MdsReply::Lease(grant)) = site.call(site.admin, acquire) else { panic!("no lease") };
    let indexes = vec![0, HEADER_INDEX];
    site.call(site.admin, MdsRequest::ChunkAllocate { volume, epoch: grant.epoch, indexes }).unwrap();
    let backup = site.back_up();
    let report = site.recover(backup, Some(file), &headers[..1]);
    assert!(matches!(&report.gone[..], [(_, name, _)] if name == "/top/a"), "{report}");
}

#[test]
fn a_head_that_a_clone_took_over_fails_a_snapshot_only_if_it_had_data_in_the_backup() {
    for (indexes, unreadable) in [(vec![HEADER_INDEX], 0), (vec![0, HEADER_INDEX], 1)] {
        let mut site = Site::new();
        let file = site.closed("a");
        let (cut, _) = site.cut(file);
        site.call(site.admin, MdsRequest::Layer(LayerRequest::CutEnd { cut })).unwrap();
        let mut headers = site.headers(file);
        let volume = headers[1].data;
        let acquire = MdsRequest::Layer(LayerRequest::Acquire { data: volume, mode: LeaseMode::Exclusive });
        let Ok(cairn_wire::mds::MdsReply::Lease(grant)) = site.call(site.admin, acquire) else { panic!("no lease") };
        site.call(site.admin, MdsRequest::ChunkAllocate { volume, epoch: grant.epoch, indexes }).unwrap();
        site.release(site.admin, volume, grant.epoch);
        site.snapshot("s");
        let backup = site.back_up();
        let taken_over = headers[1].header.as_mut().unwrap();
        taken_over.volume = VolumeId(900);
        taken_over.layer.0 += 10;
        let report = site.recover_with(vec![whole_copy(2000, volume, 0)], backup, Some(file), &headers);
        assert_eq!(report.unreadable_in_snapshots, unreadable, "{report}");
    }
}

#[test]
fn a_file_without_content_fails_in_its_snapshot_and_is_a_loss_only_if_it_has_a_name() {
    for is_removed in [false, true] {
        let mut site = Site::new();
        let file = site.closed("a");
        let snapshot = site.snapshot("s");
        if is_removed {
            site.unlink("a");
        }
        let backup = site.back_up();
        let report = site.recover(backup, None, &[]);
        assert_eq!([report.gone.is_empty(), !report.gone_from_snapshots.is_empty()], [is_removed; 2], "{report}");
        let Source::Saved(saved) = site.node(snapshot, file).source else { panic!("it reads zeros") };
        let open = MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(VolumeId::of_inode(saved))));
        assert!(site.world.meta.query(&open).unwrap_err().to_string().contains("is lost"));
        site.admin = site.world.session();
        site.send(site.admin, super::Request::Delete { snapshot }).unwrap();
        site.world.settle();
        site.world.meta.check();
        assert_eq!(site.world.attr(saved), None);
    }
}
