//! The manifest and the index of a backup, as a target returns them.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed};
use cairn_backup::BucketPage;
use cairn_backup::configuration::Header;
use cairn_backup::format::{Manifest, Page, Root};

pub const TARGET: Target = Target {
    name: "backup_index",
    covers: "the manifest of a backup, with its checksum corrected, the root and the pages of its index, \
             the header of a configuration, and the listing of a bucket",
    entry: "cairn_backup::format::Manifest::decode",
    shape: Shape::Bytes,
    bound: Bound { base: 64 << 10, factor: 16, why: "each short tag of a manifest becomes two strings in a map" },
    run,
    seal: |bytes| seal(bytes),
    seeds,
};

/// The checksum of a manifest, and the line breaks around it.
const TRAILER_SIZE: usize = 18;

fn run(bytes: &[u8]) {
    if let Ok(manifest) = measured(bytes.len(), || Manifest::decode(bytes)) {
        assert_eq!(Manifest::decode(&manifest.encode()), Ok(manifest));
    }
    if let Ok((_, size)) = measured(bytes.len(), || Header::decode(bytes)) {
        assert_eq!(bytes[size - 1], b'\n');
    }
    if let Some(root) = measured(bytes.len(), || Root::decode(bytes)) {
        assert_eq!(Root::decode(&root.encode()), Some(root));
    }
    if let Some(page) = measured(bytes.len(), || Page::decode(0, bytes)) {
        assert_eq!(Page::decode(0, &page.encode()), Some(page));
    }
    if let Ok(Ok(page)) = std::str::from_utf8(bytes).map(|text| measured(bytes.len(), || BucketPage::parse(text))) {
        assert!(page.names.iter().map(String::len).sum::<usize>() < bytes.len());
    }
}

fn seal(bytes: &mut [u8]) {
    if let Some(size) = bytes.len().checked_sub(TRAILER_SIZE).filter(|_| bytes.starts_with(b"{")) {
        let trailer = format!("\n{:016x}\n", cairn_stdx::checksum::crc64(&bytes[..size]));
        bytes[size..].copy_from_slice(trailer.as_bytes());
    }
}

fn seeds() -> Seeds {
    let line = r#"{"version":1,"id":{"time_ns":1,"series":{"cluster":"a","volume":7}},"cluster_name":"c","name":"v","group":[7],"size":4096,"data_size":0,"sent_size":9,"root":{"time_ns":1,"number":2,"checksum":3},"settings":{"iops_limit":0,"bandwidth_limit":0,"tags":{"a":"b"}}}"#;
    let mut manifest = [line.as_bytes(), &[0; TRAILER_SIZE]].concat();
    seal(&mut manifest);
    let words = |words: &[u64]| Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes()));
    let page = words(&[5, 1, 2, 3, 7, 0, 0, 0, 3, 0, 0, 0]);
    let listing = b"<ListBucketResult><IsTruncated>false</IsTruncated>\
        <Contents><Key>a&amp;b</Key></Contents></ListBucketResult>";
    vec![
        seed("manifest", manifest),
        seed("root", words(&[0, 1, 2, 3, 2])),
        seed("configuration", b"{\"version\":1,\"cluster_name\":\"c\",\"key\":\"01\"}\n".to_vec()),
        seed("page", page),
        seed("listing", listing.to_vec()),
    ]
}
