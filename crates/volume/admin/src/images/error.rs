//! Why an import or an export fails.

use cairn_image::ImageError;
use std::io;

/// The result of an import or an export.
pub type Result<T> = std::result::Result<T, ImageTransferError>;

/// Why an import or an export has failed.
#[derive(Debug, thiserror::Error)]
pub enum ImageTransferError {
    /// The image is refused.
    #[error("{0}")]
    Image(#[from] ImageError),
    /// The image could not be read.
    #[error("read the image: {0}")]
    Read(#[source] io::Error),
    /// Something writes the image, or may do so.
    #[error("the image is in use: {0}; stop its writer or import a snapshot, or force the import")]
    InUse(&'static str),
    /// The image could not be written.
    #[error("write the image: {0}")]
    Write(#[source] io::Error),
    /// The caller has stopped it.
    #[error("interrupted")]
    Interrupted,
    /// The cluster refused or did not answer.
    #[error("{0}")]
    Cluster(#[from] crate::Error),
}

impl From<cairn_export::Error> for ImageTransferError {
    fn from(error: cairn_export::Error) -> Self {
        Self::Cluster(error.into())
    }
}

impl From<cairn_service::Error> for ImageTransferError {
    fn from(error: cairn_service::Error) -> Self {
        Self::Cluster(error.into())
    }
}
