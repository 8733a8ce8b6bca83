//! The envelope of a record of the services: `{"version":1,"data":{...}}`. Format: `docs/formats/services.md`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    data: T,
}

/// Why a record cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum EnvelopeError {
    /// It is damaged, or of another type.
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    /// It has this version, which the reader does not know.
    #[error("a later release wrote it in version {0}")]
    Later(u32),
}

/// The stored bytes of a record.
pub fn encode<T: Serialize>(version: u32, data: &T) -> Vec<u8> {
    serde_json::to_vec(&Versioned { version, data }).expect("a record is JSON")
}

/// The inverse of [`encode`], for every version up to `version_max`.
///
/// # Errors
/// [`EnvelopeError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8], version_max: u32) -> Result<T, EnvelopeError> {
    Ok(T::deserialize(data_of(bytes, version_max)?)?)
}

/// The version is checked first, because the data of a later one may have any form.
fn data_of(bytes: &[u8], version_max: u32) -> Result<Value, EnvelopeError> {
    let Versioned { version, data } = serde_json::from_slice(bytes)?;
    if version > version_max { Err(EnvelopeError::Later(version)) } else { Ok(data) }
}
