//! What a limited host leaves on the chunk servers for a recovery to find, and what it keeps of a freed layer.

use super::*;
use cairn_meta::recover::{FoundCopy, FoundHeader, Listing, Options, recover_with_layers};
use cairn_meta::{Command, Kv, MemKv, Meta};
use cairn_types::{BLOCK_SIZE_U64, ChunkId, ChunkVersion};
use cairn_wire::layer_header::LayerHeader;
use cairn_wire::mds::layers::{LAYER_HEADER_OFFSET, PendingCut};
use cairn_wire::mds::small_files::{Pointer, SmallFileRequest};

fn chain_in(meta: &Meta, volume: VolumeId) -> Chain {
    let reply = meta.query(&MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(volume))));
    let Ok(MdsReply::Layer(LayerReply::Chain(chain))) = reply else { panic!("{reply:?}") };
    *chain
}

/// The host begins a cut of a new volume, and holds its next head. Returns the honest header of that.
fn hold_next_head(site: &mut Site) -> (PendingCut, LayerHeader) {
    let volume = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap());
    site.by_client(acquire(volume)).unwrap();
    site.by_client(MdsRequest::Layer(LayerRequest::CutBegin { members: vec![(volume, None)], marker: [7; 32] }))
        .unwrap();
    let chain = chain_in(site.lone.core.meta(), volume);
    let cut = chain.cut.unwrap();
    site.by_client(acquire(cut.next)).unwrap();
    let header = LayerHeader {
        layer: LayerId(cut.next.0),
        parent: Some(cut.layer),
        ..LayerHeader::of(&chain.layers[0], cut.marker)
    };
    (cut, header)
}

/// Recovers from a backup of the site, and a store that has one chunk at each of these places.
fn recover(site: &mut Site, places: &[(VolumeId, u64)], headers: &[FoundHeader]) -> Meta {
    let block_count = (site.chain().chunk_size / BLOCK_SIZE_U64) as u32;
    site.lone.core.meta.checkpoint();
    let mut backup = MemKv::default();
    site.rows().into_iter().for_each(|(key, value)| backup.put(&key, value));
    let copy = |(number, &(volume, index))| FoundCopy {
        chunk: ChunkId(number),
        volume,
        index,
        version: ChunkVersion(1),
        block_count,
        mapped_blocks: 1,
        end_block: Some(1),
        whole: true,
        set_version: ChunkVersion(0),
        replicas: Vec::new(),
        lost: None,
    };
    let config = &site.lone.core.config;
    let listing = Listing {
        cluster: config.cluster,
        cs: Some(CsId(5000)),
        store: [77; 16],
        disk: None,
        disks: Vec::new(),
        start: None,
        host: HostId::default(),
        tier: 0,
        repository: String::new(),
        capacity: SIZE,
        used: 0,
        epochs: Vec::new(),
        copies: (1000..).zip(places).map(copy).collect(),
        mentioned: Vec::new(),
    };
    let options = Options {
        name: config.cluster_name.clone(),
        addr: config.addr,
        repository: String::new(),
        redundancy: None,
        block_volumes: Default::default(),
        all_block_volumes: false,
        last_index: 0,
        sizes: Default::default(),
        removed: Default::default(),
        records: Default::default(),
        wall_ns: Timestamp::from_secs(1 << 32),
    };
    Meta::open_at(Box::new(recover_with_layers(&options, &[listing], headers, Some(backup)).unwrap().0), Level::CURRENT)
}

#[test]
fn a_header_that_names_a_foreign_id_gets_no_pass() {
    let mut site = Site::new();
    let (cut, honest) = hold_next_head(&mut site);
    let head = site.chain().layers[0].clone();
    let pending = site.begin_cut("secret too");
    let claim = |header: &LayerHeader| Claim::of_header(cut.next, Epoch(1), &header.encode()).unwrap();
    for forged in [
        LayerHeader { parent: Some(site.snapshot), ..honest.clone() },
        LayerHeader { volume: site.foreign, ..honest.clone() },
        LayerHeader { layer: head.layer, ..honest.clone() },
        LayerHeader { layer: LayerId(pending.next.0), ..honest.clone() },
        LayerHeader { layer: LayerId(1 << 40), ..honest.clone() },
        LayerHeader { merged_from: Some((head.data, Epoch(0), cut.layer)), ..honest.clone() },
        LayerHeader { merged_from: Some((honest.volume, Epoch(0), site.snapshot)), ..honest.clone() },
    ] {
        assert_eq!(site.pass(claim(&forged)), None, "{forged:?}");
    }
    assert!(site.pass(claim(&honest)).is_some());
    site.by_client(MdsRequest::Layer(LayerRequest::CutEnd { cut: cut.cut })).unwrap();
    assert!(site.pass(claim(&honest)).is_some(), "its write may be sent again after the cut has ended");
}

#[test]
fn a_recovery_ignores_a_header_whose_parent_is_foreign_in_the_backup() {
    let mut site = Site::new();
    let (cut, honest) = hold_next_head(&mut site);
    let volume = honest.volume;
    let header = Some(LayerHeader { parent: Some(site.snapshot), ..honest });
    let found = [FoundHeader { data: cut.next, version: ChunkVersion(1), header, stripe: None }];
    let places = [(cut.next, LAYER_HEADER_OFFSET / site.chain().chunk_size)];
    assert_eq!(chain_in(&recover(&mut site, &places, &found), volume).layers.len(), 1);
    // The same header counts for a volume that no limited host can have written.
    let change = VolumeChange { tags: vec![(PROJECT_TAG.into(), None)], ..VolumeChange::default() };
    site.by_admin(MdsRequest::Catalog(CatalogRequest::Change { volume, change }));
    assert_eq!(chain_in(&recover(&mut site, &places, &found), volume).layers.len(), 2);
}

#[test]
fn a_record_in_the_pack_of_a_project_replaces_only_the_files_of_that_project() {
    let mut site = Site::new();
    let own = site.fill("own");
    let foreign = site.fill(SECRET);
    let pack = own.tree.pack(9999);
    let mut meta = recover(&mut site, &[(pack, 0)], &[]);
    let mut apply = |session, sequence, request| {
        let call = Call { session, sequence, acknowledged: 0, wall_ns: 1, request };
        let command = Command::Call { call, wall_ns: Timestamp::from_secs(1 << 32) };
        meta.apply(meta.applied_index() + 1, Level::CURRENT, command).reply.unwrap()
    };
    let kind = SessionKind::Client;
    let open = MdsRequest::SessionOpen {
        kind,
        host: HostId::default(),
        host_name: String::new(),
        purpose: String::new(),
        nonce: 1,
    };
    let MdsReply::Session { client, .. } = apply(ClientId(0), 0, open) else { panic!("no session") };
    let later = |offset| Pointer { pack, offset, len: 77, stamp_ns: 9, ..own.pointer };
    let records = vec![(own.packed, later(0)), (foreign.packed, later(4096))];
    apply(client, 1, MdsRequest::SmallFile(SmallFileRequest::Index { pack, from: 0, records, is_last: true }));
    for (inode, size) in [(own.packed, 77), (foreign.packed, 9)] {
        assert!(matches!(meta.query(&MdsRequest::GetAttr { inode }), Ok(MdsReply::Attr(attr)) if attr.size == size));
    }
}

#[test]
fn a_layer_that_was_freed_under_its_holder_goes_with_the_right_on_its_volume() {
    let mut site = Site::new();
    site.grant(SECRET, Some(Right::Use));
    let (cut, header) = hold_next_head(&mut site);
    site.by_client(MdsRequest::Layer(LayerRequest::CutEnd { cut: cut.cut })).unwrap();
    site.by_client(MdsRequest::LeaseRelease { leases: vec![(header.volume, volume_epoch(1))] }).unwrap();
    let claim = Claim::Lease { volume: cut.next, epoch: Epoch(1) };
    assert!(site.pass(claim).is_some());
    site.grant("own", None);
    assert_eq!(site.pass(claim), None);
    assert!(!site.lone.core.meta().session_alive(site.session));
}
