//! Creates a volume from an image.

use super::filler::Filler;
use super::input::{FileSource, Input, Kind, Stream, VolumeSource};
use super::leftovers::Transfer;
use super::writers::Unwritten;
use super::{ImageTransferError, OnProgress, PIECE_SIZE, Progress, Result, unless_stopped};
use crate::arrivals::{self, Place};
use crate::jobs::activities::{self, Tracker};
use crate::{Error, Local, inheritance, plans, volumes};
use cairn_image::qcow2::{Header, Reader, Source, check_nothing_follows};
use cairn_image::{Format, ImageError, TABLE_SIZE, check_whole, detect, states_size};
use cairn_macros::boxed;
use cairn_types::{BLOCK_SIZE_U64, LayerId, VolumeId};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::catalog::{Settings, VolumeChange, check_name};
use cairn_wire::mds::projects::PROJECT_TAG;
use std::io::ErrorKind;

/// The first size of a volume for a stream of unknown size.
const STREAM_SIZE_INITIAL: u64 = 16 << 20;
/// How long the first read of an NBD export may take.
const START_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(30);
/// The largest volume that can have snapshots, and so the largest that can be exported again.
const DISK_SIZE_MAX: u64 = cairn_image::qcow2::DISK_SIZE_MAX;

/// The parameters of an import.
#[derive(Clone, Debug)]
pub struct Import {
    /// The name of the new volume.
    pub name: String,
    /// The format of the image. By default it is detected.
    pub format: Option<Format>,
    /// The format that the name of the file suggests. A detected format must agree with it.
    pub named_format: Option<Format>,
    /// Takes an image that is in use, or that cannot be a whole disk.
    pub is_forced: bool,
    /// The key of the volume, as for [`inheritance::create`].
    pub key: Option<String>,
    /// The settings and tags of the volume.
    pub change: VolumeChange,
}

impl Import {
    /// The format that the name of a file promises.
    pub fn format_of_name(name: &std::path::Path) -> Option<Format> {
        let extension = name.extension()?;
        [Format::Raw, Format::Qcow2].into_iter().find(|format| extension.eq_ignore_ascii_case(format.name()))
    }

    fn check_whole(&self, start: &[u8], size: u64) -> Result<()> {
        if self.is_forced { Ok(()) } else { Ok(check_whole(start, size)?) }
    }
}

/// The outcome of an import.
#[derive(Clone, Copy, Debug)]
pub struct Imported {
    pub volume: VolumeId,
    pub format: Format,
    /// The size in bytes of the disk in the image.
    pub disk_size: u64,
}

impl Imported {
    /// A note for the user if the volume is larger than the disk in the image.
    pub fn note(&self) -> Option<String> {
        let disk = self.disk_size;
        let volume = self.disk_size.next_multiple_of(BLOCK_SIZE_U64);
        (disk != volume)
            .then(|| format!("the disk of {disk} bytes is padded with zeros to {volume}, a multiple of the block size"))
    }
}

/// Creates a volume with the content of an image. Until it is complete it has a temporary name, and neither its tags
/// nor its limits. Nothing remains after a failure, or if `stop` completes first.
pub async fn import(
    local: &Local,
    request: &Import,
    input: Input,
    on_progress: OnProgress<'_>,
    stop: impl Future<Output = ()>,
) -> Result<Imported> {
    let job = Tracker::new(local, activities::Kind::Import, request.name.clone());
    let on_progress = |progress: Progress| {
        job.set_progress(progress.step, progress.done, progress.total);
        on_progress(progress);
    };
    let work = async {
        let outcome = run(local, request, input, &on_progress, job.stopped(stop)).await;
        // The client has ended its upload.
        if matches!(&outcome, Err(ImageTransferError::Read(error)) if error.kind() == ErrorKind::ConnectionReset) {
            job.note_cancelled();
        }
        outcome
    };
    job.run(Box::pin(work)).await
}

async fn run(
    local: &Local,
    request: &Import,
    mut input: Input,
    on_progress: OnProgress<'_>,
    stop: impl Future<Output = ()>,
) -> Result<Imported> {
    let mut stop = std::pin::pin!(stop);
    let unwritten = match &input.0 {
        Kind::File(source) if !request.is_forced => Some(Unwritten::begin(&source.file)?),
        _ => None,
    };
    let (format, disk_size) = unless_stopped(&mut stop, inspect(local, request, &mut input)).await?;
    let importer = Importer { local, request, on_progress, transfer: Transfer::begin(local, None).await? };
    let steps = async {
        let (volume, deferred) = importer.create(importer.transfer.volume_name(), disk_size).await?;
        let disk_size = unless_stopped(stop, Box::pin(importer.fill(volume, format, input))).await?;
        unwritten.map(Unwritten::end).transpose()?;
        importer.reveal(volume, deferred).await?;
        Ok(Imported { volume, format, disk_size })
    };
    let outcome = steps.await;
    importer.transfer.end().await;
    outcome
}

/// Creates a volume that is usable at once, and arrives from an NBD export. Also returns its arriving layer.
#[boxed]
pub async fn import_export(
    local: &Local,
    request: &Import,
    uri: &str,
    bandwidth_limit: u64,
) -> Result<(Imported, LayerId)> {
    if request.format == Some(Format::Qcow2) {
        return Err(Error::Invalid("an NBD export is raw; let qemu-nbd read the qcow2 image".to_owned()).into());
    }
    arrivals::check_limit(bandwidth_limit)?;
    check_new_name(local, &request.name).await?;
    let (origin, disk_size) = arrivals::nbd::probe(uri).await?;
    if !(1..=DISK_SIZE_MAX).contains(&disk_size) {
        return Err(Error::Refused(format!("{uri} has {disk_size} bytes, and a disk has 1 to 1 PiB")).into());
    }
    let importer = Importer { local, request, on_progress: &|_| (), transfer: Transfer::begin(local, None).await? };
    let steps = async {
        let (volume, deferred) = importer.create(importer.transfer.volume_name(), Some(disk_size)).await?;
        let size = disk_size.next_multiple_of(BLOCK_SIZE_U64);
        let layer = local.cluster.begin_arrival(volume, Place::Root, size, origin.plan(bandwidth_limit)).await?;
        arrivals::wait_until_served(&local.cluster, layer).await?;
        importer.check_start(volume, disk_size).await?;
        importer.reveal(volume, deferred).await?;
        Ok((Imported { volume, format: Format::Raw, disk_size }, layer))
    };
    let outcome = steps.await;
    importer.transfer.end().await;
    outcome
}

/// Fails where [`import`] would before it copies anything. `input` needs only the start of the image.
#[boxed]
pub async fn check_import(local: &Local, request: &Import, mut input: Input) -> Result<()> {
    let (_, disk_size) = inspect(local, request, &mut input).await?;
    let importer = Importer { local, request, on_progress: &|_| (), transfer: Transfer::begin(local, None).await? };
    let steps = async {
        let (volume, _) = importer.create(importer.transfer.volume_name(), disk_size).await?;
        Ok(volumes::open(local, volume, false).await?.close().await?)
    };
    let outcome = steps.await;
    importer.transfer.end().await;
    outcome
}

async fn check_new_name(local: &Local, name: &str) -> Result<()> {
    check_name(name).map_err(Error::from)?;
    volumes::check_not_reserved(Some(name))?;
    match local.cluster.volume(name).await {
        Ok(_) => Err(Error::from(MdsError::Exists(format!("volume `{name}`"))).into()),
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Checks the name and the header. Returns the format, and the size of the disk if it is known.
async fn inspect(local: &Local, request: &Import, input: &mut Input) -> Result<(Format, Option<u64>)> {
    check_new_name(local, &request.name).await?;
    let head = input.head().await?;
    let format = detect(&head, request.format.or(request.named_format.filter(|named| *named == Format::Qcow2)))?;
    if request.format.is_none() && request.named_format.is_some_and(|named| named != format) {
        let text = "the file is named as a raw image and starts as a qcow2 image; choose its format";
        return Err(Error::Invalid(text.to_owned()).into());
    }
    let disk_size = match format {
        Format::Raw => input.size(),
        Format::Qcow2 => Some(Header::parse(&head)?.disk_size),
    };
    if let Some(size) = disk_size.filter(|_| format == Format::Raw) {
        request.check_whole(&head, size)?;
    }
    match disk_size.max(input.size()) {
        Some(size) if size > DISK_SIZE_MAX => {
            Err(Error::Refused(format!("the image has {size} bytes, and at most 1 PiB is imported")).into())
        }
        _ => Ok((format, disk_size)),
    }
}

struct Importer<'a> {
    local: &'a Local,
    request: &'a Import,
    on_progress: OnProgress<'a>,
    transfer: Transfer,
}

impl Importer<'_> {
    /// Creates a temporary volume, and returns the change that gives it its tags and limits. The limits would slow the
    /// import down, and the tags would show it to tenants and platforms. It is created with them, so that they are
    /// checked before the copy.
    async fn create(&self, name: String, size: Option<u64>) -> Result<(VolumeId, VolumeChange)> {
        let cluster = &self.local.cluster;
        let Import { key, change, .. } = self.request;
        let size = size.unwrap_or(STREAM_SIZE_INITIAL).next_multiple_of(BLOCK_SIZE_U64);
        let volume = inheritance::create(self.local, Some(name), size, key.as_deref(), change.clone()).await?;
        let details = cluster.details(&[volume]).await?.remove(0);
        // A customer reaches the temporary volume, so it keeps the limits of the plan.
        let is_bound = match details.tags.get(PROJECT_TAG) {
            Some(name) => !plans::terms(cluster, name).await?.own_settings,
            None => false,
        };
        let limits = if is_bound { Default::default() } else { details.limits };
        let [iops_limit, bandwidth_limit] = [limits.iops, limits.bandwidth].map(|limit| (limit > 0).then_some(limit));
        let settings = Settings { iops_limit, bandwidth_limit, ..Settings::default() };
        let labels = change.tags.iter().filter(|(key, _)| !key.starts_with(cairn_wire::mds::qos::TAG_PREFIX));
        let mut deferred = VolumeChange { template: None, settings, tags: labels.cloned().collect() };
        if deferred != VolumeChange::default() {
            let [iops_limit, bandwidth_limit] = [iops_limit, bandwidth_limit].map(|limit| limit.and(Some(0)));
            let settings = Settings { iops_limit, bandwidth_limit, ..Settings::default() };
            // Its project stays, so that the quota applies and a client host reaches it.
            let tags = deferred
                .tags
                .iter()
                .filter(|(key, _)| key != PROJECT_TAG)
                .map(|(key, _)| (key.clone(), None))
                .collect();
            volumes::set(cluster, volume, VolumeChange { template: None, settings, tags }).await?;
        }
        if !is_bound {
            deferred.tags.extend(crate::qos::lift_limits(cluster, volume).await?.to_tags());
        }
        Ok((volume, deferred))
    }

    /// Gives the volume its tags, its limits and its name.
    async fn reveal(&self, volume: VolumeId, deferred: VolumeChange) -> Result<()> {
        let cluster = &self.local.cluster;
        self.transfer.check_running().await?;
        if deferred != VolumeChange::default() {
            volumes::set(cluster, volume, deferred).await?;
        }
        Ok(volumes::rename(cluster, volume, self.request.name.clone()).await?)
    }

    /// Refuses an export that serves the file of an image in place of its disk, or a part of a disk.
    async fn check_start(&self, volume: VolumeId, size: u64) -> Result<()> {
        let source = VolumeSource { volume: volumes::open(self.local, volume, true).await?, size };
        let start = self.local.cluster.within(START_TIME_MAX, source.read(0, TABLE_SIZE.min(size as usize))).await;
        // It was opened read-only, so a failed close loses nothing.
        let _ = source.volume.close().await;
        let start = start.ok_or_else(|| Error::Refused("the export does not answer a read".to_owned()))??;
        if detect(&start, self.request.format)? == Format::Qcow2 {
            let text =
                "the export is the file of a qcow2 image; serve it with `qemu-nbd --format qcow2`, or choose raw";
            return Err(Error::Invalid(text.to_owned()).into());
        }
        self.request.check_whole(&start, size)
    }

    /// Returns the size of the disk.
    async fn fill(&self, volume: VolumeId, format: Format, input: Input) -> Result<u64> {
        let size = input.size();
        match (format, input.0) {
            (Format::Raw, Kind::File(file)) => self.copy_file(file, volume).await,
            (Format::Raw, Kind::Stream(mut stream)) => {
                if size.is_none() && !self.request.is_forced && !states_size(&stream.peek(TABLE_SIZE).await?) {
                    return Err(ImageError::UnknownSize.into());
                }
                let (start, size) = self.copy_stream(stream, size, volume, "importing").await?;
                self.request.check_whole(&start, size).map(|()| size)
            }
            (Format::Qcow2, Kind::File(file)) => self.copy_qcow2(file, volume).await,
            // The tables of a qcow2 file can be anywhere in it. A volume has the space for it, and is encrypted alike.
            (Format::Qcow2, Kind::Stream(stream)) => {
                let (spool, _) = self.create(self.transfer.spool_name(), size).await?;
                let (_, size) = self.copy_stream(stream, size, spool, "receiving").await?;
                let spool = volumes::open(self.local, spool, true).await?;
                let copied = self.copy_qcow2(VolumeSource { volume: spool.clone(), size }, volume).await;
                // The spool was opened read-only, so a failed close loses nothing.
                let _ = spool.close().await;
                copied
            }
        }
    }

    async fn copy_file(&self, file: FileSource, volume: VolumeId) -> Result<u64> {
        let size = file.size();
        self.request.check_whole(&file.read(0, TABLE_SIZE.min(size as usize)).await?, size)?;
        let mut filler = Filler::open(self.local, volume).await?;
        let mut position = 0;
        while position < size {
            let data = file.next_data(position).await?;
            for offset in data.clone().step_by(PIECE_SIZE) {
                let end = data.end.min(offset + PIECE_SIZE as u64);
                filler.write(offset, &file.read(offset, (end - offset) as usize).await?).await?;
                (self.on_progress)(Progress { step: "importing", done: end, total: Some(size) });
            }
            position = data.end;
        }
        self.finish(filler, size, "importing").await
    }

    /// Returns the start of the stream, and its size.
    async fn copy_stream(
        &self,
        mut stream: Stream,
        total: Option<u64>,
        volume: VolumeId,
        step: &'static str,
    ) -> Result<(Vec<u8>, u64)> {
        let mut filler = Filler::open(self.local, volume).await?;
        let mut start = None;
        let mut done = 0;
        loop {
            let bytes = stream.read(PIECE_SIZE).await?;
            let start = start.get_or_insert_with(|| bytes[..TABLE_SIZE.min(bytes.len())].to_vec());
            filler.write(done, &bytes).await?;
            done += bytes.len() as u64;
            if bytes.len() < PIECE_SIZE {
                return Ok((std::mem::take(start), self.finish(filler, done, step).await?));
            }
            (self.on_progress)(Progress { step, done, total });
        }
    }

    async fn copy_qcow2(&self, source: impl Source<Error = ImageTransferError>, volume: VolumeId) -> Result<u64> {
        if self.request.format.or(self.request.named_format).is_none() {
            check_nothing_follows(&source).await?;
        }
        let mut reader = Reader::open(source).await?;
        let mut filler = Filler::open(self.local, volume).await?;
        let size = reader.disk_size();
        let mut start = vec![0; TABLE_SIZE];
        while let Some((offset, bytes)) = reader.next().await? {
            if offset < TABLE_SIZE as u64 {
                let rest = &mut start[offset as usize..];
                let len = rest.len().min(bytes.len());
                rest[..len].copy_from_slice(&bytes[..len]);
                self.request.check_whole(&start, size)?;
            }
            filler.write(offset, bytes).await?;
            (self.on_progress)(Progress { step: "importing", done: offset, total: Some(size) });
        }
        self.finish(filler, size, "importing").await
    }

    async fn finish(&self, filler: Filler, size: u64, step: &'static str) -> Result<u64> {
        filler.finish(size).await?;
        (self.on_progress)(Progress { step, done: size, total: Some(size) });
        Ok(size)
    }
}
