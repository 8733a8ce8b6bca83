//! The reader and the writer against each other, and against damage. The system tests compare both with `qemu-img`.

use super::*;
use crate::ImageError;
use futures::FutureExt;

const CLUSTER: usize = CLUSTER_SIZE as usize;

impl Source for &[u8] {
    type Error = ImageError;

    fn size(&self) -> u64 {
        self.len() as u64
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, ImageError> {
        Ok(self[offset as usize..][..len].to_vec())
    }
}

/// An image with `spare` unused clusters before its trailer.
fn image(disk_size: u64, writes: &[(u64, &[u8])], spare: u64) -> Vec<u8> {
    let mut writer = Writer::default();
    let mut count = ClusterCount::default();
    let mut file = vec![0; CLUSTER];
    for (offset, bytes) in writes {
        writer.write(*offset, bytes, &mut file);
        count.add(*offset..offset + bytes.len() as u64);
    }
    assert_eq!(writer.end_body(&mut file), count.total());
    let layout = Layout::new(disk_size, count.total() + spare);
    file.resize(layout.trailer_offset() as usize, 0);
    writer.trailer(&layout).for_each(|piece| file.extend(piece));
    assert_eq!(file.len() as u64, layout.file_size());
    patched(&file, 0, &layout.header())
}

fn patched(file: &[u8], offset: usize, bytes: &[u8]) -> Vec<u8> {
    [&file[..offset], bytes, &file[offset + bytes.len()..]].concat()
}

fn clusters(file: &[u8]) -> Result<Vec<(u64, Vec<u8>)>, ImageError> {
    let read = async {
        let mut reader = Reader::open(file).await?;
        let mut all = Vec::new();
        while let Some((offset, bytes)) = reader.next().await? {
            all.push((offset, bytes.to_vec()));
        }
        Ok(all)
    };
    read.now_or_never().expect("memory is always ready")
}

/// Its one cluster of data is the second of the file, and its L2 table the third.
fn small() -> Vec<u8> {
    image(1 << 20, &[(0, &[7; 4096])], 0)
}

/// A file with a hole, which must not be read.
struct Sparse(Vec<u8>, std::ops::Range<u64>);

impl Source for Sparse {
    type Error = ImageError;

    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    async fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, ImageError> {
        assert!(!self.1.contains(&offset), "the hole was read at {offset}");
        Ok(self.0[offset as usize..][..len].to_vec())
    }

    async fn next_data(&self, offset: u64) -> Result<std::ops::Range<u64>, ImageError> {
        Ok(if offset < self.1.start { offset..self.1.start } else { offset.max(self.1.end)..self.size() })
    }
}

#[test]
fn clusters_that_lie_wholly_in_a_hole_of_the_file_are_not_read() {
    // The hole has the second and the third cluster of the disk.
    let file = Sparse(image(1 << 20, &[(0, &vec![7; 4 * CLUSTER])], 0), 2 * CLUSTER_SIZE..4 * CLUSTER_SIZE);
    let offsets = async {
        let mut reader = Reader::open(file).await.unwrap();
        let mut offsets = Vec::new();
        while let Some((offset, _)) = reader.next().await.unwrap() {
            offsets.push(offset / CLUSTER_SIZE);
        }
        offsets
    };
    assert_eq!(offsets.now_or_never(), Some(vec![0, 3]));
}

#[test]
fn what_was_written_is_read_back_from_a_disk_of_any_size() {
    for spare in [0, 3] {
        let last = DISK_SIZE_MAX - CLUSTER_SIZE;
        let file =
            image(last + 512, &[(CLUSTER_SIZE - 2, &[1; 4]), (CLUSTER_SIZE + 9, &[2]), (last, &[3; 512])], spare);
        let zeros = vec![0; CLUSTER];
        let second = patched(&patched(&zeros, 0, &[1; 2]), 9, &[2]);
        let expected = [(0, patched(&zeros, CLUSTER - 2, &[1; 2])), (CLUSTER_SIZE, second), (last, vec![3; 512])];
        assert!(clusters(&file).unwrap() == expected);
    }
}

#[test]
fn the_reference_counts_cover_exactly_the_used_clusters_also_where_they_need_another_block() {
    for body_count in (32_760..32_770).chain([0]) {
        let layout = Layout::new(1 << 40, body_count);
        let mut writer = Writer::default();
        writer.end_body(&mut Vec::new());
        let trailer = writer.trailer(&layout).collect::<Vec<_>>().concat();
        let blocks = (0..8).map(|index| be64(&trailer, 8 * index)).take_while(|offset| *offset != 0);
        let counts =
            blocks.flat_map(|offset| trailer[(offset - layout.trailer_offset()) as usize..][..CLUSTER].chunks(2));
        let used: Vec<u64> = (0..).zip(counts).filter(|(_, count)| *count == [0, 1]).map(|(index, _)| index).collect();
        let expected = [0].into_iter().chain(1 + body_count..layout.file_size().div_ceil(CLUSTER_SIZE));
        assert_eq!(used, expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_header_that_cannot_be_trusted_is_refused_by_name() {
    let cases: [(usize, &[u8], &str); 14] = [
        (7, &[1], "version 1"),
        (15, &[200], "backing file"),
        (23, &[8], "cluster size"),
        (20, &[0xff; 4], "cluster size"),
        (24, &[0xff; 8], "does not cover"),
        (24, &[0; 8], "empty"),
        (35, &[2], "encrypted"),
        (47, &[1], "invalid offset"),
        (40, &[0xff; 6], "truncated"),
        (79, &[2], "marked as corrupt"),
        (79, &[4], "external data file"),
        (78, &[1], "unknown incompatible features (0x100)"),
        (79, &[8], "compression type contradicts"),
        (103, &[112, 9], "unknown compression type 9"),
    ];
    for (offset, bytes, why) in cases {
        let error = clusters(&patched(&small(), offset, bytes)).expect_err(why).to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
    assert_eq!(clusters(&patched(&small(), 79, &[1])), clusters(&small()), "a dirty image is read");
}

#[test]
fn a_written_image_that_lacks_any_of_its_end_is_refused() {
    let file = small();
    for size in [4, 50, 100, CLUSTER, 2 * CLUSTER + 1, file.len() - 1] {
        assert!(matches!(clusters(&file[..size]), Err(ImageError::Truncated { .. })), "{size}");
    }
}

#[test]
fn a_table_that_points_nowhere_or_repeats_a_cluster_is_refused() {
    let entry = |value: u64| value.to_be_bytes().to_vec();
    for (entries, why) in [
        (entry(1 << 40), "truncated"),
        (entry(CLUSTER_SIZE + 512), "is invalid"),
        (entry(CLUSTER_SIZE | 2), "is invalid"),
        (entry((1 << 62) | CLUSTER_SIZE), "cannot be decompressed"),
        (entry(CLUSTER_SIZE).repeat(16), "more than once"),
    ] {
        let error = clusters(&patched(&small(), 2 * CLUSTER, &entries)).expect_err(why).to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
    assert_eq!(clusters(&patched(&small(), 2 * CLUSTER, &entry(CLUSTER_SIZE | 1))), Ok(Vec::new()), "the zero flag");
}
