//! A second wrapping of a key that the cluster has. Format: `docs/formats/security.md`.
//!
//! Recovered metadata, or a key that came from a backup target, can be older than the last rotation. The export that
//! matches the current secret is then imported beside the key. It replaces the key only once a secret has opened it,
//! and only if it is a later wrapping of the same master key.

use super::fingerprint::{self, Fingerprint};
use super::{KeyRecord, WrappedKey};
use crate::{Error, Result};
use cairn_cipher::MasterKey;
use cairn_service::{Batch, Store, Stored};

pub(super) fn record_key(id: &str) -> String {
    format!("encryption/imported/{id}")
}

/// Stores `key` beside `current`, which has the same id.
pub(super) async fn store(store: &Store, current: &Stored<KeyRecord>, key: &WrappedKey) -> Result<()> {
    if current.value.0.wrapped == key.wrapped {
        return Err(Error::Exists(format!("this cluster already has the key with id {}", key.id)));
    }
    let batch = Batch::new().expect(&current.key, current.revision).put(record_key(&key.id), &KeyRecord(key.clone()));
    Ok(store.commit(batch).await.map(drop)?)
}

/// The wrapping of a key that `secret` opens, its own or the imported one, under the name that the key has here.
pub(super) async fn open(store: &Store, key: &WrappedKey, secret: &[u8]) -> Result<Option<(WrappedKey, MasterKey)>> {
    let imported = store.get::<KeyRecord>(&record_key(&key.id)).await?.map(|stored| stored.value.0);
    Ok(choose(key, imported, secret))
}

fn choose(key: &WrappedKey, imported: Option<WrappedKey>, secret: &[u8]) -> Option<(WrappedKey, MasterKey)> {
    [Some(key.clone()), imported].into_iter().flatten().find_map(|wrapping| {
        let master = wrapping.unwrap_with(secret)?;
        Some((WrappedKey { name: key.name.clone(), ..wrapping }, master))
    })
}

/// Refuses an imported wrapping that must not replace the current one.
pub(super) fn check_change(
    current: &WrappedKey,
    known: Option<Fingerprint>,
    imported: &WrappedKey,
    master: &MasterKey,
    force: bool,
) -> Result<()> {
    let name = &current.name;
    let objection = match known {
        // No secret has opened the key here, so none is the current one.
        Some(Fingerprint { value: None }) => return Ok(()),
        Some(known) if known != Fingerprint::of(master) => return Err(fingerprint::mismatch(current)),
        _ if imported.rotated_ns <= current.rotated_ns => {
            format!(
                "this is an earlier secret of key {name}; load the current one, or go back to this one with --force"
            )
        }
        Some(_) => return Ok(()),
        None => format!(
            "key {name} is from an earlier release and not loaded here, so the imported export cannot be compared \
             with it; add --force if you made that export yourself"
        ),
    };
    if force { Ok(()) } else { Err(Error::Refused(objection)) }
}

#[cfg(test)]
mod tests {
    use super::super::{generate, rewrap};
    use super::*;

    #[test]
    fn a_secret_opens_the_wrapping_that_it_made_and_the_key_keeps_its_name() {
        let old = [1; 32];
        let new = [2; 32];
        let (first, master) = generate("main", &old);
        let first = WrappedKey { rotated_ns: Some(u64::MAX - 1), ..first };
        let rotated = rewrap(first.clone(), &master, &new).unwrap();
        assert!(rotated.rotated_ns > first.rotated_ns, "also after a clock that was ahead");
        let export = WrappedKey { name: "elsewhere".into(), ..rotated.clone() };
        let damaged = WrappedKey { wrapped: "00".repeat(60), ..rotated.clone() };
        for (imported, secret, expected) in [
            (None, new, None),
            (Some(&export), new, Some(&rotated)),
            (Some(&export), old, Some(&first)),
            (Some(&damaged), old, Some(&first)),
            (Some(&damaged), new, None),
        ] {
            assert_eq!(choose(&first, imported.cloned(), &secret).map(|stored| stored.0).as_ref(), expected);
        }
    }

    #[test]
    fn only_a_later_wrapping_of_the_same_key_replaces_it_unasked() {
        let (first, master) = generate("main", &[1; 32]);
        let other = MasterKey::new([9; 32]);
        let later = rewrap(first.clone(), &master, &[2; 32]).unwrap();
        let known = Some(Fingerprint::of(&master));
        let unopened = Some(Fingerprint::default());
        for (case, (current, known), (imported, master), unasked, forced) in [
            ("after a recovery", (&first, known.clone()), (&later, &master), true, true),
            ("stale", (&later, known.clone()), (&first, &master), false, true),
            ("forged", (&first, known), (&later, &other), false, false),
            ("taken from a target", (&later, unopened), (&first, &master), true, true),
            ("of release 0.3.0", (&first, None), (&later, &master), false, true),
        ] {
            let accepted =
                [false, true].map(|force| check_change(current, known.clone(), imported, master, force).is_ok());
            assert_eq!(accepted, [unasked, forced], "{case}");
        }
    }
}
