//! What a stopped chunk server holds: read from its directory, or from the file `cairn cs scan` made of it.
//!
//! The store is opened as its server would open it, log and all (`cairn_cs::scan`), but over a disk that only remembers
//! what is written: the directory stays as it is.

use anyhow::{Context as _, Result, bail};
use cairn_cs::Repository;
use cairn_cs::journal::{JournalFileError, OfflineStore};
use cairn_meta::recover::{FoundHeader, FoundRecord, FoundStart, Listing};
use cairn_stdx::checksum::crc64;
use cairn_store::StoreOptions;
use cairn_types::Timestamp;
use cairn_wire::mds::archive::is_archive;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::Path;

/// First bytes of a file of listings. One byte with the version follows.
const MAGIC: [u8; 7] = *b"CAIRNSC";
/// The version that is written.
const VERSION: u8 = 5;
/// Versions that are read. The lower bound never moves.
const VERSIONS_READ: RangeInclusive<u8> = 1..=VERSION;
/// Memory for the index of a store.
const CACHE_BYTES: u64 = 64 << 20;

/// The listings of a source: the directory of a chunk server, or a file of them.
///
/// # Errors
/// What cannot be read, and why.
pub fn read_source(source: &Path, cluster_name: &str) -> Result<Vec<Listing>> {
    Ok(read_scanned(source, cluster_name)?.listings)
}

/// Listings, and the layer headers and records of packs that were found with them.
#[derive(Debug, Default)]
pub struct Scanned {
    pub listings: Vec<Listing>,
    pub headers: Vec<FoundHeader>,
    pub records: Vec<FoundRecord>,
    pub archive: FoundArchive,
}

/// What the chunk servers have of log archives.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundArchive {
    pub frames: Vec<Vec<u8>>,
    /// The highest log index that a server was told to be overdue.
    pub needs: u64,
}

/// Joins what was found in several places.
pub fn join(parts: Vec<Scanned>) -> Scanned {
    let mut all = Scanned::default();
    for Scanned { listings, headers, records, archive } in parts {
        all.listings.extend(listings);
        all.headers.extend(headers);
        all.records.extend(records);
        all.archive.frames.extend(archive.frames);
        all.archive.needs = all.archive.needs.max(archive.needs);
    }
    all.archive.frames.sort_unstable();
    all.archive.frames.dedup();
    all.records.sort_unstable();
    all.records.dedup();
    all
}

/// As [`read_source`], with the layer headers.
///
/// # Errors
/// What cannot be read, and why.
pub fn read_scanned(source: &Path, cluster_name: &str) -> Result<Scanned> {
    if source.is_dir() {
        return scan_remains(source, cluster_name, false);
    }
    let bytes = std::fs::read(source).with_context(|| format!("read {}", source.display()))?;
    decode(&bytes, cluster_name).with_context(|| format!("read {}", source.display()))
}

/// Reads the bytes of a file of listings.
///
/// # Errors
/// What is wrong with them.
pub fn from_file(bytes: &[u8], cluster_name: &str) -> Result<Vec<Listing>> {
    Ok(decode(bytes, cluster_name)?.listings)
}

/// As [`from_file`], with the layer headers.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode(bytes: &[u8], cluster_name: &str) -> Result<Scanned> {
    let Some(([magic @ .., version], rest)) = bytes.split_first_chunk::<8>() else { bail!("it is too short") };
    if *magic != MAGIC {
        bail!("it is neither the directory of a chunk server nor a file of `cairn cs scan`");
    }
    if !VERSIONS_READ.contains(version) {
        bail!("it has format version {version}, and this release reads up to {VERSION}; use the release that wrote it");
    }
    let body = rest.split_first_chunk::<8>().filter(|(crc, body)| crc64(body).to_le_bytes() == **crc);
    let Some((_, body)) = body else { bail!("it is damaged; create it again") };
    let mut starts = Vec::<Option<FoundStart>>::new();
    let mut archive = FoundArchive::default();
    let (name, (mut listings, headers, records)): (String, (Vec<Listing>, _, _)) = match version {
        1 => cairn_wire::decode("listing", body).map(|(name, listings)| (name, (listings, Vec::new(), Vec::new())))?,
        2 => {
            cairn_wire::decode("listing", body).map(|(name, listings, headers)| (name, (listings, headers, vec![])))?
        }
        3 => cairn_wire::decode("listing", body)?,
        4 => {
            let contents;
            (contents, starts) = cairn_wire::decode("listing", body)?;
            contents
        }
        _ => {
            let contents;
            (contents, starts, archive) = cairn_wire::decode("listing", body)?;
            contents
        }
    };
    for (listing, start) in listings.iter_mut().zip(starts) {
        listing.start = start;
    }
    if name != cluster_name {
        bail!("it belongs to cluster {name}, not {cluster_name}");
    }
    if archive.needs >= 1 << 62 {
        bail!("it has an impossible log index; create it again");
    }
    Ok(Scanned { listings, headers, records, archive })
}

/// The bytes of a file of listings.
pub fn to_file(cluster_name: &str, listings: &[Listing]) -> Vec<u8> {
    encode(cluster_name, &Scanned { listings: listings.to_vec(), ..Scanned::default() })
}

/// As [`to_file`], with all that was found. The file has the lowest version that can hold it.
pub fn encode(cluster_name: &str, scanned: &Scanned) -> Vec<u8> {
    let Scanned { listings, headers, records, archive } = scanned;
    let starts = Vec::from_iter(listings.iter().map(|listing| listing.start));
    let (version, body) = match (&headers[..], &records[..]) {
        _ if *archive != FoundArchive::default() => {
            (VERSION, cairn_wire::encode(&(cluster_name, listings, headers, records, starts, archive)))
        }
        _ if starts.iter().any(Option::is_some) => {
            (4, cairn_wire::encode(&(cluster_name, listings, headers, records, starts)))
        }
        ([], []) => (1, cairn_wire::encode(&(cluster_name, listings))),
        (_, []) => (2, cairn_wire::encode(&(cluster_name, listings, headers))),
        _ => (3, cairn_wire::encode(&(cluster_name, listings, headers, records))),
    };
    [&MAGIC[..], &[version], &crc64(&body).to_le_bytes(), &body].concat()
}

/// The metadata servers that a chunk server knew last; nobody for a file of listings. Of a directory that cannot be
/// opened [`scan`] tells why.
///
/// # Errors
/// When its list cannot be read.
pub fn servers_of(source: &Path, cluster_name: &str) -> Result<Vec<SocketAddr>> {
    match Repository::open(source, cluster_name) {
        Ok(repository) => Ok(repository.mds_list()?),
        Err(_) => Ok(Vec::new()),
    }
}

/// Reads the directory of a stopped chunk server.
///
/// # Errors
/// What cannot be read, and why.
pub fn scan(dir: &Path, cluster_name: &str) -> Result<Listing> {
    Ok(scan_with_layers(dir, cluster_name)?.0)
}

/// As [`scan`], with the layer headers.
///
/// # Errors
/// What cannot be read, and why.
pub fn scan_with_layers(dir: &Path, cluster_name: &str) -> Result<(Listing, Vec<FoundHeader>)> {
    scan_remains(dir, cluster_name, false).map(|mut scanned| (scanned.listings.remove(0), scanned.headers))
}

/// The same. A damaged journal is read as far as it goes, and `is_journal_gone` accepts one that cannot be opened.
pub fn scan_remains(dir: &Path, cluster_name: &str, is_journal_gone: bool) -> Result<Scanned> {
    let repository = Repository::open(dir, cluster_name).map_err(|error| match error {
        cairn_cs::RepositoryError::InUse { dir } => {
            anyhow::anyhow!("the chunk server in {} is running; stop it first", dir.display())
        }
        other => other.into(),
    })?;
    let identity = repository.identity().clone();
    let disks = repository.disks()?;
    let (mut disk, is_salvaged) = match OfflineStore::open(dir, &identity) {
        Err(JournalFileError::Lost { link, reason }) if is_journal_gone || link.exists() => {
            eprintln!(
                "warning: {reason}. The store in {} is listed with what is left, and may lack its last writes; run \
                 `cairn cs salvage` before you start it",
                dir.display()
            );
            (OfflineStore::open_salvaged(dir, &identity)?, true)
        }
        Err(error @ JournalFileError::Outdated { .. }) if is_journal_gone => {
            eprintln!("warning: {error}");
            (OfflineStore::open_salvaged(dir, &identity)?, true)
        }
        opened => {
            let mut disk = opened?;
            disk.repair_from_index_copy(dir);
            (disk, false)
        }
    };
    let options = StoreOptions {
        cluster: Some(identity.cluster),
        store_uuid: Some(identity.store),
        cache_bytes: CACHE_BYTES,
        ..StoreOptions::default()
    };
    let mut store = cairn_store::Store::new(disk.size(), options);
    if is_salvaged || is_journal_gone {
        store.accept_losses();
    }
    if let Some(remains) = disk.journal_remains() {
        store.note_lost_journal(remains);
    }
    let mut records = Vec::new();
    let mut archive = FoundArchive { frames: Vec::new(), needs: repository.archive_needs()? };
    let mut on_content = |pack, bytes: &[u8]| {
        if is_archive(pack) {
            return archive.frames.extend(cairn_archive::frames_in(pack, bytes));
        }
        let found = cairn_layers::packs::record::decode_all(bytes, pack);
        records.extend(found.map(|(file, pointer)| FoundRecord {
            file,
            stamp_ns: Timestamp::from_nanos(pointer.stamp_ns),
            pack,
            offset: pointer.offset,
        }));
    };
    let (held, headers) = cairn_cs::scan::scan_store(store, |request| disk.run(request), Some(&mut on_content))
        .with_context(|| format!("read the store in {}", dir.display()))?;
    let repository = std::fs::canonicalize(dir).unwrap_or_else(|_| dir.to_owned()).display().to_string();
    let listing = Listing {
        cluster: identity.cluster,
        cs: identity.cs,
        store: identity.store,
        disk: held.disk,
        start: Some(held.start),
        host: identity.host,
        tier: identity.tier,
        repository,
        capacity: held.capacity,
        used: held.used,
        epochs: held.epochs,
        copies: held.copies,
        mentioned: held.mentioned,
        disks,
    };
    Ok(Scanned { listings: vec![listing], headers, records, archive })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_version_3_has_its_documented_bytes() {
        let body = [1, b'c', 0, 0, 1, 7, 9, 5, 8];
        let file = [&b"CAIRNSC\x03"[..], &crc64(&body).to_le_bytes(), &body].concat();
        let scanned = decode(&file, "c").unwrap();
        assert_eq!(
            scanned.records,
            [FoundRecord {
                file: cairn_types::InodeId(7),
                stamp_ns: Timestamp::from_nanos(9),
                pack: cairn_types::VolumeId(5),
                offset: 8
            }]
        );
        assert_eq!(encode("c", &scanned), file);
    }

    #[test]
    fn a_file_of_version_5_has_the_frames_of_the_archive() {
        let body = [1, b'c', 0, 0, 0, 0, 1, 2, 8, 9, 77];
        let file = [&b"CAIRNSC\x05"[..], &crc64(&body).to_le_bytes(), &body].concat();
        let scanned = decode(&file, "c").unwrap();
        assert_eq!(scanned.archive, FoundArchive { frames: vec![vec![8, 9]], needs: 77 });
        assert_eq!(encode("c", &scanned), file);
    }

    #[test]
    fn a_file_of_version_4_has_the_start_of_each_store() {
        let listing = [&[7; 16][..], &[0], &[8; 16], &[0], &[9; 16], &[0; 8]].concat();
        let body = [&[1, b'c', 1][..], &listing, &[0, 0, 1, 1, 3, 30]].concat();
        let file = [&b"CAIRNSC\x04"[..], &crc64(&body).to_le_bytes(), &body].concat();
        let scanned = decode(&file, "c").unwrap();
        assert_eq!(scanned.listings[0].start, Some(FoundStart { generation: 3, nonce: 30 }));
        assert_eq!(encode("c", &scanned), file);
    }
}
