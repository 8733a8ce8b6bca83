//! The objects of one series: compressed, encrypted, checksummed, and moved within a bandwidth limit.

use crate::cache::Cache;
use crate::format::{Bundle, CataloguePage, Page, Part, Reference, Root, SEGMENT_SIZE, Series, Share};
use crate::storage::Storage;
use crate::{Error, Result};
use cairn_export::keys::MasterKey;
use cairn_stdx::checksum::crc64;
use cairn_types::{BLOCK_SIZE, Timestamp};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

const COMPRESSION_LEVEL: i32 = 1;
/// Objects in one directory: 2 to this power.
pub(crate) const GROUP_BITS: u32 = 12;
/// Shared objects that are kept for the next segments, of at most 1 MiB each.
const SHARED_MAX: usize = 64;

/// Both count toward the bandwidth limit, but the index does not queue behind the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    Data,
    Index,
}

/// Reads and writes the objects of a series with one key.
pub(crate) struct Objects {
    storage: Storage,
    series: Series,
    key: Option<MasterKey>,
    /// Bytes per second; 0 for no limit.
    bandwidth_limit: u64,
    /// When the bytes so far have had their time.
    paid: Cell<Instant>,
    shared: Cache<(Reference, usize), Vec<u8>>,
}

/// The prefix of the objects of a series.
pub(crate) fn directory(series: &Series) -> String {
    format!("objects/{}", series.directory())
}

/// The prefix of the objects of one backup whose numbers are in this group.
pub(crate) fn group_directory(series: &Series, time: Timestamp, group: u64) -> String {
    format!("{}{}/{group:x}/", directory(series), cairn_policy::stamp(time))
}

impl Objects {
    pub fn new(storage: &Storage, series: &Series, key: Option<MasterKey>, bandwidth_limit: u64) -> Self {
        Self {
            storage: storage.clone(),
            series: series.clone(),
            key,
            bandwidth_limit,
            paid: Cell::new(Instant::now()),
            shared: Cache::new(SHARED_MAX),
        }
    }

    fn name(&self, time: Timestamp, number: u64) -> String {
        format!("{}{number:x}", group_directory(&self.series, time, number >> GROUP_BITS))
    }

    async fn pace(&self, size: usize, class: Class) {
        if self.bandwidth_limit > 0 {
            let time = Duration::from_secs_f64(size as f64 / self.bandwidth_limit as f64);
            self.paid.set(self.paid.get().max(Instant::now()) + time);
            if class == Class::Data {
                tokio::time::sleep_until(self.paid.get()).await;
            }
        }
    }

    /// Writes an object, and returns its stored size too.
    pub async fn put(&self, time: Timestamp, number: u64, class: Class, plain: Vec<u8>) -> Result<(Reference, u64)> {
        let name = self.name(time, number);
        let key = self.key.clone();
        let context = name.clone();
        let (bytes, checksum) = blocking::unblock(move || {
            let packed = compress(&plain).map_err(|error| Error::refused(format!("compress an object: {error}")))?;
            drop(plain);
            let sealed = key.map(|key| key.seal(context.as_bytes(), &packed, cairn_env_real::random_bytes()));
            let bytes = sealed.unwrap_or(packed);
            let checksum = crc64(&bytes);
            Ok::<_, Error>((bytes, checksum))
        })
        .await?;
        let size = bytes.len();
        self.pace(size, class).await;
        self.storage.put(name, bytes).await?;
        Ok((Reference { time_ns: time, number, checksum }, size as u64))
    }

    async fn get<T: Send + 'static>(
        &self,
        object: Reference,
        class: Class,
        size_max: usize,
        decode: impl FnOnce(Vec<u8>) -> Option<T> + Send + 'static,
    ) -> Result<T> {
        let name = self.name(object.time_ns, object.number);
        let key = self.key.clone();
        // What does not compress grows a little.
        let bytes = self.storage.get(name.clone(), (size_max + size_max / 64 + 1024) as u64).await?;
        let bytes = bytes.ok_or_else(|| Error::Damaged(format!("object {name} is missing")))?;
        self.pace(bytes.len(), class).await;
        blocking::unblock(move || {
            let damaged = |why: &str| Error::Damaged(format!("object {name} is damaged: {why}"));
            if crc64(&bytes) != object.checksum {
                return Err(damaged("its checksum is wrong"));
            }
            let packed = match key {
                Some(key) => key.unseal(name.as_bytes(), &bytes).ok_or_else(|| damaged("it does not decrypt"))?,
                None => bytes,
            };
            let plain = decompress(&packed, size_max).map_err(|error| damaged(&error.to_string()))?;
            decode(plain).ok_or_else(|| damaged("its content is not what the index says"))
        })
        .await
    }

    pub async fn delete(&self, object: Reference) -> Result<()> {
        self.storage.delete(self.name(object.time_ns, object.number)).await
    }

    pub async fn root(&self, object: Reference) -> Result<Root> {
        self.get(object, Class::Index, Root::SIZE_MAX, |bytes| Root::decode(&bytes)).await
    }

    pub async fn page(&self, number: u64, object: Reference) -> Result<Page> {
        self.get(object, Class::Index, Page::SIZE_MAX, move |bytes| Page::decode(number, &bytes)).await
    }

    pub async fn catalogue_page(&self, object: Reference) -> Result<CataloguePage> {
        self.get(object, Class::Index, CataloguePage::SIZE_MAX, CataloguePage::decode).await
    }

    pub async fn bundle(&self, object: Reference) -> Result<Bundle> {
        self.get(object, Class::Data, Bundle::SIZE_MAX, |bytes| Some(Bundle(bytes))).await
    }

    /// The error for an object that was read, and does not fit what refers to it.
    pub fn misfit(&self, object: Reference) -> Error {
        let name = self.name(object.time_ns, object.number);
        Error::Damaged(format!("object {name} is damaged: its content is not what the catalogue says"))
    }

    /// The live runs of a part, each with its offset in the volume.
    pub async fn data(&self, segment: u64, part: Part) -> Result<Vec<(u64, Vec<u8>)>> {
        let Part { object, stored, live, share } = part;
        let start = segment * SEGMENT_SIZE;
        let Share { first, total } = share.unwrap_or(Share { first: 0, total: stored.count() });
        let size = total * BLOCK_SIZE;
        let cut = move |bytes: &[u8]| {
            let run = |run: std::ops::Range<usize>| {
                let content = &bytes[(first + stored.rank(run.start)) * BLOCK_SIZE..][..run.len() * BLOCK_SIZE];
                (start + (run.start * BLOCK_SIZE) as u64, content.to_vec())
            };
            live.runs().map(run).collect()
        };
        let runs = if share.is_some() {
            let load = self.get(object, Class::Data, size, move |bytes| (bytes.len() == size).then_some(bytes));
            self.shared.get((object, total), load).await.map(|bytes| cut(&bytes))
        } else {
            self.get(object, Class::Data, size, move |bytes| (bytes.len() == size).then(|| cut(&bytes))).await
        };
        runs.map_err(|error| match error {
            Error::Damaged(why) => Error::Damaged(format!("{why} (data of the MiB at byte {start})")),
            other => other,
        })
    }
}

/// It allocates only the size that the frame declares.
pub(crate) fn decompress(packed: &[u8], size_max: usize) -> std::io::Result<Vec<u8>> {
    let declared = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
    zstd::bulk::decompress(packed, declared.map_or(size_max, |size| size.min(size_max as u64) as usize))
}

pub(crate) fn compress(plain: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut compressor = zstd::bulk::Compressor::new(COMPRESSION_LEVEL)?;
    compressor.include_checksum(true)?;
    compressor.compress(plain)
}
