//! The directories of file volumes, and their names in the trash. Format: `docs/formats/csi.md`.

use cairn_service::Record;
use cairn_types::{Duration, Timestamp};
use serde::{Deserialize, Serialize};

/// The key of an [`Owned`] is this prefix and the path of its directory.
pub const PREFIX: &str = "csi/directory/";
const TRASH_PREFIX: &str = ".trash-";

/// Marks a directory as the driver's.
#[derive(Serialize, Deserialize)]
pub struct Owned {
    /// The digest of the parameters of its class, and of the id of the snapshot that it is restored from.
    pub request: String,
    /// Its claim is deleted, so its files may be gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleted: bool,
    /// It was in the trash of a backup of the metadata, and may have been restored since. It does not expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recovered: bool,
}

impl Record for Owned {}

pub fn key(path: &str) -> String {
    format!("{PREFIX}{path}")
}

pub fn trash_name(name: &str, expiry: Timestamp) -> String {
    format!("{TRASH_PREFIX}{}-{name}", Duration::from_nanos(expiry.as_nanos()).as_secs())
}

/// The start of the keys of all directories in the trash of this parent.
pub fn trash_prefix(parent: &str) -> String {
    key(&format!("{parent}/{TRASH_PREFIX}"))
}

/// What the path of a directory in the trash says.
#[derive(Debug, PartialEq, Eq)]
pub struct Trashed {
    pub former_path: String,
    pub expiry: Timestamp,
}

impl Trashed {
    /// `None` for a path that is not in the trash.
    pub fn parse(path: &str) -> Option<Self> {
        let (parent, name) = path.rsplit_once('/')?;
        let (seconds, name) = name.strip_prefix(TRASH_PREFIX)?.split_once('-')?;
        let expiry = Timestamp::from_nanos(seconds.parse::<u64>().ok()?.checked_mul(1_000_000_000)?);
        Some(Self { former_path: format!("{parent}/{name}"), expiry })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_directory_is_read() {
        assert_eq!(serde_json::from_str::<Owned>(r#"{"request":"2b41"}"#).unwrap().request, "2b41");
        assert!(serde_json::from_str::<Owned>(r#"{"request":"2b41","deleted":true}"#).unwrap().deleted);
    }

    #[test]
    fn the_name_in_the_trash_has_the_expiry_and_the_former_name() {
        let expiry = Timestamp::from_nanos(1_800_000_000_000_000_000);
        assert_eq!(trash_name("pvc-1", expiry), ".trash-1800000000-pvc-1");
        let former_path = "/kubernetes/pvc-1".to_owned();
        assert_eq!(Trashed::parse("/kubernetes/.trash-1800000000-pvc-1"), Some(Trashed { former_path, expiry }));
        for other in ["/kubernetes/pvc-1", "/kubernetes/.trash-old-pvc", "/.trash-5-a/pvc-1"] {
            assert_eq!(Trashed::parse(other), None, "{other}");
        }
    }
}
