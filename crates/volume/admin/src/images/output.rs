//! Where an image is written to: a new file, a block device or a pipe.

use super::encoder::Qcow2Encoder;
use super::{ImageTransferError, OnProgress, PIECE_SIZE, Result, Snapshot};
use crate::Error;
use blocking::unblock;
use cairn_image::Format;
use cairn_macros::boxed;
use futures::{Stream, TryStreamExt};
use rustix::fs::OFlags;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempPath;

/// The characters of a file's name that its temporary name repeats. With the rest they fit into 255 bytes.
const NAME_LENGTH_MAX: usize = 48;

/// The destination of an export. Dropping it deletes a file that is not complete.
pub struct Output {
    file: Arc<File>,
    kind: Kind,
}

enum Kind {
    /// It is written under a temporary name, with holes.
    File {
        temporary: TempPath,
        path: PathBuf,
        overwrite: bool,
    },
    /// Zeros are written too, because the device may hold old data.
    Device {
        size: u64,
    },
    Pipe,
}

impl Output {
    /// True when an export to `path` would destroy data, and so needs `overwrite`.
    pub fn is_occupied(path: &Path) -> bool {
        path.metadata().is_ok_and(|found| found.is_file() || found.file_type().is_block_device())
    }

    /// Opens a destination. An existing file keeps its content until the export is complete.
    pub fn open(path: &Path, overwrite: bool) -> io::Result<Self> {
        let found = match path.metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Self::create(path.to_owned(), overwrite),
            found => found?.file_type(),
        };
        if Self::is_occupied(path) && !overwrite {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if found.is_file() {
            // Its writer would go on with the file that has lost the name.
            let old = File::open(path).map(|old| super::writers::Unwritten::begin(&Arc::new(old)));
            if let Ok(Err(super::ImageTransferError::InUse(why))) = old {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, format!("it is in use: {why}")));
            }
            return Self::create(path.canonicalize()?, overwrite);
        }
        if !found.is_block_device() {
            return File::options().write(true).open(path).map(Self::of_pipe);
        }
        // Linux refuses this for a device that is mounted or otherwise claimed.
        let mut file = File::options().write(true).custom_flags(OFlags::EXCL.bits() as i32).open(path)?;
        let size = file.seek(io::SeekFrom::End(0))?;
        file.rewind()?;
        Ok(Self { file: Arc::new(file), kind: Kind::Device { size } })
    }

    /// A destination that is written from its present position on, such as standard output.
    pub fn of_pipe(file: File) -> Self {
        Self { file: Arc::new(file), kind: Kind::Pipe }
    }

    /// True for a destination that is neither a file nor a block device.
    pub fn is_pipe(&self) -> bool {
        matches!(self.kind, Kind::Pipe)
    }

    fn create(path: PathBuf, overwrite: bool) -> io::Result<Self> {
        let name = path.file_name().filter(|_| !path.as_os_str().as_encoded_bytes().ends_with(b"/"));
        let name = name.ok_or(io::ErrorKind::IsADirectory)?.to_string_lossy();
        let prefix: String = name.chars().take(NAME_LENGTH_MAX).chain(['.']).collect();
        let created = tempfile::Builder::new().prefix(&prefix).suffix(".partial").tempfile_in(directory_of(&path))?;
        let (file, temporary) = created.into_parts();
        Ok(Self { file: Arc::new(file), kind: Kind::File { temporary, path, overwrite } })
    }

    /// Writes the image durably, and returns its size in bytes.
    #[boxed]
    pub async fn write(self, snapshot: &Snapshot, format: Format, on_progress: OnProgress<'_>) -> Result<u64> {
        if matches!(self.kind, Kind::File { .. }) {
            let put = async |offset: u64, bytes: Vec<u8>| self.run(move |file| file.write_all_at(&bytes, offset)).await;
            let size = snapshot.write_sparse(format, on_progress, put).await?;
            return self.finish(size).await;
        }
        let plan = snapshot.plan(format).await?;
        self.check_capacity(plan.size)?;
        let sink = async |bytes: Vec<u8>| self.run(move |mut file| file.write_all(&bytes)).await;
        snapshot.send(&plan, on_progress, sink).await?;
        self.finish(plan.size).await
    }

    /// As [`Output::write`], for a disk that is all zeros except for `runs`: offsets and data, in ascending order.
    pub async fn write_runs(
        self,
        disk_size: u64,
        format: Format,
        mut runs: impl Stream<Item = Result<(u64, Vec<u8>)>> + Unpin,
    ) -> Result<u64> {
        let is_file = matches!(self.kind, Kind::File { .. });
        let mut put = async |offset: u64, bytes: Vec<u8>| self.run(move |file| file.write_all_at(&bytes, offset)).await;
        let size = match format {
            Format::Raw if is_file => {
                while let Some((offset, bytes)) = runs.try_next().await? {
                    put(offset, bytes).await?;
                }
                disk_size
            }
            Format::Raw => self.append_runs(disk_size, runs).await.map(|()| disk_size)?,
            Format::Qcow2 if is_file => {
                Qcow2Encoder::check_size(disk_size)?;
                let mut encoder = Qcow2Encoder::new(disk_size);
                while let Some((offset, bytes)) = runs.try_next().await? {
                    if let Some((start, piece)) = encoder.push(offset, &bytes) {
                        put(start, piece).await?;
                    }
                }
                let layout = encoder.finish(None, &mut put).await?;
                put(0, layout.header()).await.map(|()| layout.file_size())?
            }
            Format::Qcow2 => return Err(Error::Invalid("a device or a pipe takes only the format raw".into()).into()),
        };
        self.finish(size).await
    }

    /// Writes the zeros between the runs too.
    async fn append_runs(&self, size: u64, mut runs: impl Stream<Item = Result<(u64, Vec<u8>)>> + Unpin) -> Result<()> {
        self.check_capacity(size)?;
        let mut position = 0;
        while position < size {
            let (offset, bytes) = runs.try_next().await?.unwrap_or((size, Vec::new()));
            for start in (position..offset).step_by(PIECE_SIZE) {
                let zeros = vec![0; (offset - start).min(PIECE_SIZE as u64) as usize];
                self.run(move |mut file| file.write_all(&zeros)).await?;
            }
            position = offset + bytes.len() as u64;
            self.run(move |mut file| file.write_all(&bytes)).await?;
        }
        Ok(())
    }

    fn check_capacity(&self, image_size: u64) -> Result<()> {
        match self.kind {
            Kind::Device { size } if size < image_size => {
                Err(Error::Refused(format!("the device has {size} bytes, and the image {image_size}")).into())
            }
            _ => Ok(()),
        }
    }

    /// Makes an image of `size` bytes durable, and returns that size.
    async fn finish(self, size: u64) -> Result<u64> {
        if matches!(self.kind, Kind::File { .. }) {
            self.run(move |file| file.set_len(size).and_then(|()| file.sync_all())).await?;
            return self.publish().map(|()| size).map_err(ImageTransferError::Write);
        }
        // Pipes and sockets have nothing to flush, and fail with EINVAL.
        let sync = |file: &File| match file.sync_all() {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            other => other,
        };
        self.run(sync).await.map(|()| size)
    }

    async fn run(&self, work: impl FnOnce(&File) -> io::Result<()> + Send + 'static) -> Result<()> {
        let file = Arc::clone(&self.file);
        unblock(move || work(&file)).await.map_err(ImageTransferError::Write)
    }

    fn publish(self) -> io::Result<()> {
        let Kind::File { temporary, path, overwrite } = self.kind else { return Ok(()) };
        if overwrite { temporary.persist(&path) } else { temporary.persist_noclobber(&path) }?;
        File::open(directory_of(&path))?.sync_all()
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
