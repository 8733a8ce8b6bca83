use super::*;
use std::sync::LazyLock;

const WIDTH: u64 = 8;
/// A page with the packed numbers from 4 on, and its 15 stored blocks. `tests/fixtures/README.md` has its content.
static FIXTURE: LazyLock<Vec<u8>> =
    LazyLock::new(|| std::fs::read("../../../tests/fixtures/sealed-index-3.bin").unwrap());
const FIXTURE_BLOCKS: [Blocks; 5] = [0..8, 9..11, 13..16, 18..20, 32..40];

fn listed(page: &IndexPage, blocks: Blocks) -> Vec<Kept> {
    let mut kept = Vec::new();
    page.list_kept(blocks, WIDTH, &mut kept);
    kept
}

fn kept(page: &IndexPage, blocks: Blocks) -> Vec<(u64, Blocks)> {
    listed(page, blocks).into_iter().map(|kept| (kept.stripe, kept.blocks)).collect()
}

fn fixture_page() -> IndexPage {
    IndexPage::decode(&FIXTURE[..BLOCK_SIZE], 19).unwrap()
}

/// The byte that fills each block of a run.
fn read(page: &IndexPage, stored: &[u8], blocks: Blocks) -> Option<Vec<u8>> {
    let packed = page.packed(&blocks);
    let stored = &stored[(packed.start - 3) as usize * BLOCK_SIZE..][..blocks::bytes(&packed) as usize];
    let content = page.unpack(blocks, Buf::copy_from(stored), WIDTH, Workers::default())?;
    assert!(content.chunks(BLOCK_SIZE).all(|block| block[2048..].iter().all(|byte| *byte == block[2048])));
    Some(content.chunks(BLOCK_SIZE).map(|block| block[2048]).collect())
}

#[test]
fn a_page_gives_the_packed_numbers_of_its_blocks() {
    let at = |blocks: Blocks| PAGE_SPAN + blocks.start..PAGE_SPAN + blocks.end;
    let present: BlockSet = [at(1..3), at(60..70), at(PAGE_SPAN - 1..PAGE_SPAN)].into();
    let stored = IndexPage::encode(100, &present, &[]);
    assert_eq!((&stored[..9], stored[2048]), (&b"CAIRNIX\x01\x64"[..], 0b110));
    let page = IndexPage::decode(&stored, 113).unwrap();
    assert_eq!(page.present(at(0..PAGE_SPAN)).collect::<BlockSet>(), present);
    let packed = [0..1, 2..65, 64..PAGE_SPAN].map(|run| page.packed(&at(run)));
    assert_eq!(packed, [100..100, 101..107, 106..113]);
    assert!(IndexPage::decode(&stored, 112).is_none(), "it names more blocks than the layer has");
}

#[test]
fn a_pruned_page_keeps_the_packed_numbers_of_its_other_blocks() {
    let stored = IndexPage::encode(100, &[1..3, 60..70, 80..90].into(), &[]);
    let page = IndexPage::decode(&stored, 200).unwrap();
    let stripes = [(12, 1..3), (12, 60..62), (13, 62..70), (14, 80..88), (15, 88..90)];
    assert_eq!(kept(&page, 0..PAGE_SPAN), stripes);
    assert!(page.prune(&stored, &[0..12, 16..99].into(), 8) == stored, "they are in other pages");

    let stored = page.prune(&stored, &[3..4, 13..14].into(), 8);
    let stored = IndexPage::decode(&stored, 200).unwrap().prune(&stored, &[0..1, 15..16].into(), 8);
    assert_eq!((&stored[..8], stored[16]), (&b"CAIRNIX\x02"[..], 0b1010));
    let page = IndexPage::decode(&stored, 200).unwrap();
    assert_eq!(kept(&page, 61..PAGE_SPAN), [(12, 61..62), (14, 80..88)]);
    assert_eq!(page.packed(&(80..88)), 112..120);
}

#[test]
fn every_stripe_of_a_full_page_can_be_pruned() {
    let stored = IndexPage::encode(7, &std::iter::once(0..PAGE_SPAN).collect(), &[]);
    let page = IndexPage::decode(&stored, u64::MAX).unwrap();
    let stored = page.prune(&stored, &std::iter::once(0..u64::MAX).collect(), 8);
    assert_eq!(kept(&IndexPage::decode(&stored, u64::MAX).unwrap(), 0..PAGE_SPAN), []);
}

#[test]
fn every_run_of_a_stored_compressed_page_reads_as_it_was_written() {
    let page = fixture_page();
    let present = BlockSet::from(FIXTURE_BLOCKS);
    assert!(IndexPage::encode(4, &present, &[(0, 5), (9, 3), (32, 5)])[..] == FIXTURE[..BLOCK_SIZE]);
    for blocks in (0..42).flat_map(|start| (start + 1..=42).map(move |end| start..end)) {
        let expected = blocks.clone().map(|block| if present.contains(&block) { block as u8 + 1 } else { 0 });
        assert_eq!(read(&page, &FIXTURE, blocks.clone()), Some(expected.collect()), "{blocks:?}");
    }
    assert_eq!(page.packed(&(14..15)), 9..12, "a read of one block needs one unit");
}

#[test]
fn a_compressed_unit_is_in_each_of_its_stripes_and_goes_with_either() {
    let page = fixture_page();
    let counts = |page: &IndexPage| {
        let all = listed(page, 0..PAGE_SPAN);
        [0, 1, 2].map(|stripe| all.iter().filter(|it| it.stripe == stripe).map(|it| it.packed_count).sum::<u64>())
    };
    let runs = [(0, 0..8), (1, 0..8), (1, 9..11), (1, 13..16), (1, 18..20), (1, 32..40), (2, 32..40)];
    assert_eq!(kept(&page, 0..PAGE_SPAN), runs);
    assert_eq!(counts(&page), [4, 8, 3]);
    assert!(listed(&page, 3..8).iter().all(|kept| kept.packed_count == 0), "it is seen only in part");

    let stored = page.prune(&FIXTURE[..BLOCK_SIZE], &std::iter::once(0..1).collect(), WIDTH);
    let page = IndexPage::decode(&stored, 19).unwrap();
    assert_eq!(kept(&page, 0..12), [(1, 0..0), (1, 9..11)]);
    assert_eq!(counts(&page), [0, 8, 3], "the second stripe can still be found whole");
    assert_eq!(read(&page, &FIXTURE, 6..10), Some(vec![0, 0, 0, 10]));
}

#[test]
fn a_unit_that_saves_nothing_or_expands_beyond_its_size_is_damage() {
    let mut present = BlockSet::from(FIXTURE_BLOCKS);
    assert!(IndexPage::decode(&IndexPage::encode(4, &present, &[(18, 2)]), 99).is_none());
    present.remove(15..16);
    let page = IndexPage::decode(&IndexPage::encode(4, &present, &[(0, 5), (9, 3), (32, 5)]), 19).unwrap();
    assert_eq!(read(&page, &FIXTURE, 9..10), None);
    assert_eq!(read(&page, &FIXTURE, 7..8), Some(vec![8]));
}
