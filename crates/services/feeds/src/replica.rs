//! Carries one change of a key over to the destination. A second attempt looks first, and replaces no newer replica.

use crate::Failure;
use crate::destination::{Destination, Headers, Remote};
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::{Cipher, Envelope, KeySource};
use cairn_objects::feeds::{Change, ChangeKind, Rule, Stamp};
use cairn_objects::model::{Attributes, Object, Versioning, Which};
use cairn_objects::{Error, Found, Objects};
use futures::StreamExt;

/// Attempts at one part, before the whole upload starts again.
const PART_ATTEMPTS_MAX: usize = 3;

pub(crate) struct Replicator<'a> {
    pub objects: &'a Objects,
    pub bucket: &'a Bucket,
    pub rules: &'a [Rule],
    pub destination: Destination<'a>,
}

#[derive(Debug, PartialEq, Eq)]
enum Action {
    Nothing,
    Send,
    SendTags,
    Delete,
}

/// What makes the destination have `object`.
fn for_version(kind: ChangeKind, object: &Object, remote: Remote) -> Action {
    let may_differ =
        object.revision > 0 && matches!(kind, ChangeKind::Tagged | ChangeKind::Untagged | ChangeKind::Compare);
    match remote {
        Remote::Replica(sequence) if sequence == object.sequence && may_differ => Action::SendTags,
        Remote::Replica(sequence) if sequence >= object.sequence => Action::Nothing,
        _ => Action::Send,
    }
}

/// What follows from the deletion of all up to the version `sequence`. Only what was sent is deleted: if the
/// destination has a feed back to this bucket, the echo of a deletion would remove the next original.
fn for_deletion(kind: ChangeKind, sequence: u64, remote: Remote) -> Result<Action, Failure> {
    Ok(match remote {
        Remote::Missing | Remote::Foreign => Action::Nothing,
        Remote::Replica(sent) if sent > sequence => Action::Nothing,
        Remote::Hidden if kind == ChangeKind::Compare => {
            return Err(Failure::Refused("the destination does not say whether it has the object".to_owned()));
        }
        _ => Action::Delete,
    })
}

fn headers_of(bucket: u64, key: &str, object: &Object, is_encrypted: bool) -> Result<Headers, Failure> {
    let mut headers = Headers::new();
    for (name, value) in object.attributes.visible_headers().filter(|(name, _)| name != Attributes::STORAGE_CLASS) {
        let text =
            std::str::from_utf8(value).map_err(|_| Failure::Refused(format!("its header {name} is not UTF-8")))?;
        headers.insert(name.clone(), text.to_owned());
    }
    headers.insert(Stamp::HEADER.to_owned(), Stamp { bucket, sequence: object.sequence }.text(key));
    if !object.attributes.tags.is_empty() {
        let tags = form_urlencoded::Serializer::new(String::new()).extend_pairs(&object.attributes.tags).finish();
        headers.insert("x-amz-tagging".to_owned(), tags.replace('+', "%20"));
    }
    if is_encrypted {
        headers.insert("x-amz-server-side-encryption".to_owned(), "AES256".to_owned());
    }
    Ok(headers)
}

impl Replicator<'_> {
    /// `is_repeated` says that it may have been sent before.
    pub async fn apply(&self, change: &Change, is_repeated: bool) -> Result<(), Failure> {
        let Change { kind, key, sequence, is_null, .. } = change;
        if !self.rules.iter().any(|rule| rule.has_key(key)) {
            return Ok(());
        }
        let is_new = kind.is_creation();
        let which = match kind {
            ChangeKind::Deleted | ChangeKind::Marker => return self.delete(change, *sequence).await,
            _ if !is_new => Which::Latest,
            _ if *is_null => Which::Null,
            _ => Which::Id(*sequence),
        };
        let found = match self.objects.get(self.bucket, key, which, true).await {
            // With versioning, somebody has deleted all its versions. That is never sent.
            Err(Error::NoSuchKey) if *kind == ChangeKind::Compare && self.bucket.versioning == Versioning::Off => {
                return self.delete(change, u64::MAX).await;
            }
            Err(Error::NoSuchKey | Error::NoSuchVersion) => return Ok(()),
            found => found?,
        };
        let object = &found.object;
        if object.is_delete_marker && *kind == ChangeKind::Compare {
            return self.delete(change, object.sequence).await;
        }
        // What has replaced it has an entry of its own.
        let is_replaced = object.is_delete_marker || (is_new && object.sequence != *sequence);
        if is_replaced || !self.rules.iter().any(|rule| rule.replicates(key, object)) {
            return Ok(());
        }
        let remote =
            if is_new && !is_repeated { Remote::Missing } else { self.destination.look(key, self.bucket.id).await? };
        match for_version(*kind, object, remote) {
            Action::Send => self.send(key, &found).await,
            Action::SendTags => self.destination.set_tags(key, &object.attributes.tags).await,
            _ => Ok(()),
        }
    }

    async fn delete(&self, change: &Change, sequence: u64) -> Result<(), Failure> {
        if !self.rules.iter().any(|rule| rule.deletes && rule.has_key(&change.key)) {
            return Ok(());
        }
        let remote = self.destination.look(&change.key, self.bucket.id).await?;
        if remote == Remote::Missing {
            self.destination.check_bucket().await?;
        }
        match for_deletion(change.kind, sequence, remote)? {
            Action::Delete => self.destination.delete(&change.key, &[]).await,
            _ => Ok(()),
        }
    }

    async fn cipher(&self, object: &Object) -> Result<Option<Cipher>, Failure> {
        let Some(envelope) = Envelope::of(&object.attributes)? else { return Ok(None) };
        let catalog = self.objects.catalog();
        let key = match &envelope.source {
            KeySource::Named(id, name) => catalog.handle().master_key(*id).await.map_err(|error| {
                Failure::Refused(format!("the key {} is not available: {error}", name.escape_debug()))
            })?,
            _ => catalog.root_key().await?,
        };
        envelope.open(&key).map(Some).ok_or_else(|| Failure::Refused("the cluster no longer has its key".to_owned()))
    }

    async fn send(&self, key: &str, found: &Found) -> Result<(), Failure> {
        if key.starts_with('/') {
            self.destination.check_leading_slash().await?;
        }
        let object = &found.object;
        let cipher = self.cipher(object).await?;
        let headers = headers_of(self.bucket.id, key, object, cipher.is_some())?;
        if found.parts.is_empty() {
            let stream = self.objects.read(found, 0..object.size, cipher).boxed();
            let md5 = cairn_types::hex::decode_array(&object.etag);
            return self.destination.put(key, &[], headers, md5, stream, object.size).await.map(drop);
        }
        let upload = self.destination.create_upload(key, &headers).await?;
        let outcome = self.send_parts(key, &upload, found, cipher).await;
        if outcome.is_err() {
            let _ = self.destination.delete(key, &[("uploadId", upload.as_str())]).await;
        }
        outcome
    }

    /// The parts keep their sizes, so the replica gets the same ETag.
    async fn send_parts(&self, key: &str, upload: &str, found: &Found, cipher: Option<Cipher>) -> Result<(), Failure> {
        let mut etags = Vec::new();
        let mut start = 0;
        for part in &found.parts {
            let number = (etags.len() + 1).to_string();
            let query = [("partNumber", number.as_str()), ("uploadId", upload)];
            for attempt in 1..=PART_ATTEMPTS_MAX {
                let stream = self.objects.read(found, start..start + part.size, cipher.clone()).boxed();
                match self.destination.put(key, &query, Headers::new(), Some(part.md5), stream, part.size).await {
                    Err(Failure::Unanswered(_)) if attempt < PART_ATTEMPTS_MAX => {}
                    outcome => {
                        etags.push(outcome?);
                        break;
                    }
                }
            }
            start += part.size;
        }
        self.destination.complete(key, upload, &etags).await
    }
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;
    use ChangeKind::{Compare, Deleted, Marker, Put, Tagged, VersionDeleted};
    use Remote::*;

    #[test]
    fn a_repeated_change_is_not_sent_again_and_a_replica_never_goes_back() {
        let object = Object { sequence: 5, revision: 1, ..Object::default() };
        for (kind, remote, expected) in [
            (Put, Replica(4), Send),
            (Put, Replica(5), Nothing),
            (Put, Replica(6), Nothing),
            (Compare, Foreign, Send),
            (Compare, Hidden, Send),
            (Compare, Replica(5), SendTags),
            (Tagged, Replica(5), SendTags),
            (Tagged, Missing, Send),
            (VersionDeleted, Replica(6), Nothing),
        ] {
            assert_eq!(for_version(kind, &object, remote), expected, "{kind:?} {remote:?}");
        }
    }

    #[test]
    fn a_deletion_spares_newer_replicas_and_what_others_wrote() {
        for (kind, remote, expected) in [
            (Deleted, Replica(5), Some(Delete)),
            (Marker, Replica(6), Some(Nothing)),
            (Marker, Missing, Some(Nothing)),
            (Deleted, Foreign, Some(Nothing)),
            (Deleted, Hidden, Some(Delete)),
            (Compare, Replica(4), Some(Delete)),
            (Compare, Foreign, Some(Nothing)),
            (Compare, Hidden, None),
        ] {
            assert_eq!(for_deletion(kind, 5, remote).ok(), expected, "{kind:?} {remote:?}");
        }
    }
}
