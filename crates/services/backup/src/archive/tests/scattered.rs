//! Scattered blocks share objects, through many increments.

use super::model::{draft, with_target};
use crate::changes::Changes;
use crate::contents;
use crate::format::{Blocks, SEGMENT_SIZE, SourceKind};
use crate::tree::{Tree, Uploader};
use cairn_env::block::Extent;
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Timestamp};
use futures::StreamExt;
use std::collections::BTreeMap;

const SEGMENTS: u64 = 64;

/// The byte that fills each block that is not zeros.
type Disk = BTreeMap<u64, u8>;

async fn send(uploader: &Uploader, tree: &mut Tree, disk: &Disk, changed: &Disk) {
    let extent =
        |(block, byte): (&u64, &u8)| Extent { offset: block * BLOCK_SIZE_U64, len: BLOCK_SIZE_U64, data: *byte != 1 };
    let extents = futures::stream::iter([Ok(changed.iter().map(extent).collect())]).boxed_local();
    let read = async |segment: u64, blocks: Blocks| {
        let fill = |block: usize| vec![disk.get(&(segment * 256 + block as u64)).copied().unwrap_or(0); BLOCK_SIZE];
        Ok(Vec::from_iter(blocks.runs().flatten().map(fill)).concat())
    };
    let changes = Changes::new(extents, 0, SEGMENTS * SEGMENT_SIZE);
    changes.send(uploader, tree, read, 4, || false, async |_, _, _| Ok(())).await.unwrap();
}

async fn restore(uploader: &Uploader, tree: &Tree) -> Disk {
    let mut disk = Disk::new();
    let mut contents = Box::pin(contents::reads(&uploader.objects, &tree.root, 0).buffered(4));
    while let Some(content) = contents.next().await {
        for (offset, data) in content.unwrap().checked(false).unwrap().runs {
            disk.extend((offset / BLOCK_SIZE_U64..).zip(data.chunks(BLOCK_SIZE).map(|block| block[0])));
        }
    }
    disk
}

#[test]
fn scattered_changes_take_few_objects_restore_exactly_and_leave_none_nearly_dead() {
    with_target(async |target| {
        let objects = target.objects(&draft(SourceKind::Directory, 1)).await;
        let uploader = Uploader::new(objects, Timestamp::from_secs(1), 0);
        let mut tree = Tree::default();
        let mut disk = Disk::new();
        for round in 0..40 {
            let pick = |nth: u64| {
                let [segment, block, byte, ..] = crc64(&(round * 1000 + nth).to_le_bytes()).to_le_bytes();
                (u64::from(segment) % SEGMENTS * 256 + u64::from(block % 6), byte % 8)
            };
            let changed = Disk::from_iter((0..100).map(pick));
            disk.extend(&changed);
            // A block of 0 is written as zeros, and one of 1 is discarded.
            disk.retain(|_, byte| *byte > 1);
            let before = target.files().len();
            send(&uploader, &mut tree, &disk, &changed).await;
            assert!(target.files().len() - before <= 3, "round {round}: a page and an object for each span");
            assert_eq!(restore(&uploader, &tree).await, disk, "round {round}");

            let mut needed = BTreeMap::<_, usize>::new();
            for part in tree.page(&uploader, 0).await.unwrap().parts() {
                let total = part.share.map_or(part.stored.count(), |share| share.total);
                *needed.entry((part.object, total)).or_default() += part.live.count();
            }
            assert!(needed.iter().all(|((_, total), live)| live * 8 > *total), "round {round}: {needed:?}");
        }
    });
}
