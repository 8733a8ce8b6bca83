//! Recoveries from a backup that is older than what happened to the layers of a file in a snapshot.

use super::{SIZE, Site};
use crate::recover::{copy, listing, options};
use crate::support::{SECOND, World};
use cairn_meta::recover::{FoundCopy, FoundHeader, Listing, Problem, recover_with_layers};
use cairn_types::{BLOCK_SIZE_U64, CHUNK_SIZE_DEFAULT, ChunkId, ChunkVersion, ClientId, CsId, VolumeId};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::directory_snapshots::Source;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, LayerRequest};
use cairn_wire::mds::{ChunkReport, LeaseMode, MdsRequest};

#[test]
fn a_removed_file_that_was_preserved_after_the_backup_stays_in_its_snapshot() {
    for has_own_header in [true, false] {
        let mut site = Site::new();
        let file = site.closed("a");
        let (snapshot, volume) = (site.snapshot("s"), VolumeId::of_inode(file));
        site.unlink("a");
        let (chunk, backup) = (site.world.chunks(volume)[0].chunk.0, site.world.meta.into_kv());
        site.world = World::resume(backup.clone(), SECOND);
        site.admin = site.world.session();
        let saved = site.preserved(file);
        let chain = site.chain(VolumeId::of_inode(saved));
        let (block_count, mut headers) = ((chain.chunk_size / BLOCK_SIZE_U64) as u32, Vec::new());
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
        site.world = World::resume(state, SECOND);
        site.world.meta.check();
        let (source, reader) = match has_own_header {
            true => (Source::Saved(saved), saved),
            false => (Source::Live { holder: None }, file),
        };
        assert_eq!(site.node(snapshot, file).source, source);
        assert_eq!(site.chain(VolumeId::of_inode(reader)).layers[1].data, volume);
    }
}

#[test]
fn a_file_that_became_plain_again_when_its_snapshot_was_deleted_is_not_lost() {
    let mut site = Site::new();
    let file = site.closed("a");
    let (_, volume) = (site.snapshot("s"), VolumeId::of_inode(file));
    let (first, chunk_size) = (site.world.chunks(volume).remove(0), CHUNK_SIZE_DEFAULT);
    let chunk = first.chunk.0;
    // The backup has a chunk for the header of the first layer, which no server has any more.
    let witness = site.preserve(file, None).unwrap();
    let (cut, basis) = site.cut_after_allocating(file, &[LAYER_HEADER_OFFSET / chunk_size]);
    assert_eq!(site.preserve(file, Some((witness, basis))), None);
    site.call(site.admin, MdsRequest::Layer(LayerRequest::CutEnd { cut })).unwrap();
    let chunks = Vec::from([chunk, chunk + 1].map(|id| ChunkReport { chunk: ChunkId(id), version: first.version }));
    site.call(ClientId(0), MdsRequest::CsReport { cs: CsId(1025), after: ChunkId(0), chunks, last: true }).unwrap();
    let copies = vec![FoundCopy { block_count: (chunk_size / BLOCK_SIZE_U64) as u32, ..copy(chunk, volume, 0, 1) }];
    let listings = Vec::from_iter((1025..1028).map(|cs| Listing { copies: copies.clone(), ..listing(CsId(cs)) }));
    let (state, report) = recover_with_layers(&options(), &listings, &[], Some(site.world.meta.into_kv())).unwrap();
    assert!(!report.problems.iter().any(|it| matches!(it, Problem::LayerLost { .. })), "{:?}", report.problems);
    assert_eq!(report.unreadable_in_snapshots, 1);
    site.world = World::resume(state, SECOND);
    assert_eq!(site.world.attr(file).map(|attr| attr.size), Some(SIZE));
    let reader = site.world.session();
    site.world.acquire(reader, volume, LeaseMode::Shared).expect("a plain file needs no layers");
}
