//! Creates and rotates keys with secrets from an API request. They are not stored, so the key is not loaded on any
//! host.

use super::{KeyRecord, WrappedKey, find_stored, generate, insert_generated, replace, rewrap, store};
use crate::access::check_name;
use crate::{Error, Local, Result};
use cairn_export::keys::checked_secret;
use cairn_macros::boxed;
use cairn_service::Stored;

/// A secret that wraps a key. It has no `Debug`, so that no log can show it.
#[derive(PartialEq, Eq)]
pub struct Secret(Vec<u8>);

impl Secret {
    /// Decodes the bytes that a file or a command would deliver. An error names the `field`, and never its value.
    pub fn from_base64(field: &str, text: &str) -> Result<Self> {
        let malformed = |_| Error::Invalid(format!("`{field}` is not Base64"));
        let bytes = base64_simd::forgiving_decode_to_vec(text.as_bytes()).map_err(malformed)?;
        checked_secret(bytes, &format!("`{field}`")).map(Self).map_err(|error| Error::Invalid(error.to_string()))
    }
}

/// Generates a key, and wraps it with `secret`.
#[boxed]
pub async fn create_with(local: &Local, name: &str, secret: &Secret) -> Result<WrappedKey> {
    check_name("key", name)?;
    let (key, master) = generate(name, &secret.0);
    insert_generated(local, &key, &master).await?;
    Ok(key)
}

/// Wraps a key with a new secret. The current one is needed even if this host has loaded it: whoever chooses the new
/// secret can read all data of the key.
#[boxed]
pub async fn rotate_with(local: &Local, name: &str, current: &Secret, new: &Secret) -> Result<WrappedKey> {
    let store = store(local);
    let Stored { value: KeyRecord(old), revision, .. } = find_stored(&store, name).await?;
    let wrong = || Error::Refused(format!("wrong secret for key {}; nothing was changed", old.name));
    // The secret of an imported wrapping proves nothing, since the caller may have made that one.
    let master = old.unwrap_with(&current.0).ok_or_else(wrong)?;
    if new == current {
        return Err(Error::Refused(format!("that is the current secret of key {}; give a new one", old.name)));
    }
    let key = rewrap(old, &master, &new.0)?;
    replace(&store, &key, &master, revision).await?;
    Ok(key)
}
