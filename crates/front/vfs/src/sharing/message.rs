//! What mounts send each other. Format: `docs/formats/shared-files.md`. New variants go at the end.

use cairn_types::InodeId;
use serde::{Deserialize, Serialize};

/// From a guest to the holder. Data is in the payload of the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRequest {
    pub inode: InodeId,
    pub action: FileAction,
    /// CRC-32C of the payload.
    pub checksum: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileAction {
    /// Asks for the size.
    Size,
    Read {
        offset: u64,
        len: u32,
    },
    /// lseek(2) to the next data or hole.
    Seek {
        offset: u64,
        data: bool,
    },
    Write {
        offset: u64,
    },
    Append,
    Truncate {
        size: u64,
    },
    /// The fields are the arguments of fallocate(2).
    Allocate {
        offset: u64,
        len: u64,
        mode: i32,
    },
    /// Has the holder send the size and the times to the metadata servers.
    Report,
    /// utimensat(2), after all writes that the holder has answered or cached.
    SetTimes {
        atime_ns: Option<u64>,
        mtime_ns: u64,
    },
}

impl FileAction {
    pub(crate) fn changes_content(self) -> bool {
        self.changes() && !matches!(self, Self::SetTimes { .. })
    }

    pub(crate) fn changes(self) -> bool {
        !matches!(self, Self::Size | Self::Report | Self::Read { .. } | Self::Seek { .. })
    }
}

/// From the holder to a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileAnswer {
    Done {
        /// The size, the offset that was found, or the number of bytes written.
        number: u64,
        /// CRC-32C of the payload, which is the data that was read.
        checksum: u32,
    },
    /// It failed with this errno.
    Failed(i32),
    /// This mount does not serve the file now. The request may be sent to whoever does.
    NotHolder,
}
