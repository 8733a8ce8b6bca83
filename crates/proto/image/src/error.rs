//! Why an image is refused.

const CONVERT: &str = "`qemu-img convert -O qcow2 IMAGE NEW.qcow2`";

/// Why an image is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// It has no bytes, or describes a disk without any.
    #[error("the image is empty")]
    Empty,
    /// It is a disk image of the named format.
    #[error("this is a {0} image; convert it with {CONVERT}, or choose the format raw to import its bytes as they are")]
    OtherFormat(&'static str),
    /// It is a compressed file or an archive.
    #[error("this is {what}; {advice}, or choose the format raw to import its bytes as they are")]
    Packed {
        /// The kind of file.
        what: &'static str,
        /// How to get at its content.
        advice: &'static str,
    },
    /// It should be qcow2, and lacks the magic number.
    #[error("this is not a qcow2 image; choose the format raw to import its bytes as they are")]
    NotQcow2,
    /// It has this version of qcow.
    #[error("the image has version {0} of qcow, and only 2 and 3 are read; convert it with {CONVERT}")]
    Version(u32),
    /// It holds only the difference to another file.
    #[error("the image has a backing file, which is never opened; merge the two with {CONVERT}")]
    BackingFile,
    /// Its data is in another file.
    #[error("the image has an external data file, which is never opened; merge the two with {CONVERT}")]
    DataFile,
    /// QEMU has encrypted it.
    #[error("the image is encrypted; decrypt it with `qemu-img convert`")]
    Encrypted,
    /// QEMU has found it inconsistent.
    #[error("the image is marked as corrupt; repair it with `qemu-img check -r all`")]
    MarkedCorrupt,
    /// It has these unknown bits among its incompatible features.
    #[error("the image has unknown incompatible features ({0:#x}); convert it with {CONVERT}")]
    UnknownFeatures(u64),
    /// It has this unknown compression type.
    #[error("the image has the unknown compression type {0}; convert it with {CONVERT}")]
    UnknownCompression(u8),
    /// Something lies beyond its end.
    #[error("the image is truncated: it has {size} bytes, and {what} ends at byte {end}")]
    Truncated {
        /// The structure that is missing.
        what: &'static str,
        /// The offset at which that structure ends.
        end: u64,
        /// The size of the file.
        size: u64,
    },
    /// It cannot be a whole disk, for the described reason.
    #[error("this is not a whole disk: {0}; get the rest of it, or force the import")]
    NotWhole(String),
    /// It is a stream whose truncation nothing would show.
    #[error(
        "this raw disk does not say how long it is, so a truncated stream would pass for it; give its size with \
         --input-size or Content-Length, or force the import"
    )]
    UnknownSize,
    /// Its format was not given, and it may be a disk whose guest has written a qcow2 image to its start.
    #[error("it starts as a qcow2 image and has data beyond the end of that; choose the format raw or qcow2")]
    BeyondQcow2,
    /// It contradicts the specification in the described way.
    #[error("the image is damaged: {0}; examine it with `qemu-img check`")]
    Damaged(String),
}
