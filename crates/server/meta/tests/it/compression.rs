//! Compression in the metadata state.

use crate::recover::{listing, options};
use crate::support::World;
use cairn_meta::recover::{FoundHeader, recover_with_layers};
use cairn_meta::since;
use cairn_types::{ChunkVersion, CsId, FailureDomain, VolumeId};
use cairn_wire::layer_header::StripeHeader;
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::stripes::{Encoding, SealedForm, SealedInfo};

fn sealed(compression: Compression) -> SealedInfo {
    let encoding = Encoding::of_layers(Some(Encoding::new(2, 1)), 2, compression).unwrap();
    SealedInfo { form: SealedForm { encoding, domain: FailureDomain::Host, tier: 0 }, blocks: 1, groups: 1 }
}

#[test]
fn a_recovery_reaches_the_level_of_compression_only_if_it_finds_a_compressed_layer() {
    let plain = StripeHeader::Layer { chunks: 2, sealed: Some(sealed(Compression::None)) };
    let compressed = StripeHeader::Compressed { chunks: 2, sealed: sealed(Compression::Zstd), plain_blocks: 8 };
    for (stripe, is_raised) in [(plain, false), (compressed, true)] {
        let header = FoundHeader { data: VolumeId(9), version: ChunkVersion(1), header: None, stripe: Some(stripe) };
        let (state, _) = recover_with_layers(&options(), &[listing(CsId(1025))], &[header], None).unwrap();
        let world = World::resume(state, options().wall_ns);
        world.meta.check();
        assert_eq!(world.meta.level() >= since::COMPRESSION, is_raised);
    }
}
