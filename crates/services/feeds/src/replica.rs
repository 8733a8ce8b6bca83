//! Carries one change of a key over to the destination. It looks first, and destroys only its own older replicas.

use crate::Failure;
use crate::destination::{Destination, Headers, Remote, Seen};
use cairn_objects::catalog::Bucket;
use cairn_objects::encryption::{Cipher, Envelope, KeySource};
use cairn_objects::feeds::{Change, ChangeKind, Rule, Stamp};
use cairn_objects::model::{Attributes, Object, Versioning, Which};
use cairn_objects::{Error, Found, Objects};
use futures::{StreamExt, TryFutureExt};

/// Attempts at one part, before the whole upload starts again.
const PART_ATTEMPTS_MAX: usize = 3;
const UNREADABLE: &str = "the destination allows no such key, or has an object with a customer key there";
const NEWER_THERE: &str = "the destination has a newer object of its own; delete that to have it replaced";
const OTHER_THERE: &str = "the destination has an object of its own; enable versioning there, or delete that object";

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
    /// Only if the destination keeps what it has as an older version.
    Cover,
    Refuse(&'static str),
    SendTags,
    Delete,
}

/// What makes the destination have `object`.
fn for_version(kind: ChangeKind, object: &Object, seen: &Seen) -> Action {
    let may_differ =
        object.revision > 0 && matches!(kind, ChangeKind::Tagged | ChangeKind::Untagged | ChangeKind::Compare);
    match seen.remote {
        Remote::Foreign if seen.etag.is_none() => Action::Refuse(UNREADABLE),
        // A copy by another tool becomes a replica, which later changes may replace.
        Remote::Foreign if seen.etag.as_ref() == Some(&object.etag) => Action::Send,
        // Within one second, two buckets that feed each other would swap their objects.
        Remote::Foreign if seen.modified >= Some(object.modified_ms / 1000) => Action::Refuse(NEWER_THERE),
        Remote::Foreign => Action::Cover,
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
    headers.insert(Stamp::SENDER_HEADER.to_owned(), bucket.to_string());
    if !object.attributes.tags.is_empty() {
        let tags = form_urlencoded::Serializer::new(String::new()).extend_pairs(&object.attributes.tags).finish();
        headers.insert("x-amz-tagging".to_owned(), tags.replace('+', "%20"));
    }
    if is_encrypted {
        headers.insert("x-amz-server-side-encryption".to_owned(), "AES256".to_owned());
    }
    Ok(headers)
}

/// Makes a change on a condition, or without it at a service that has no conditions.
async fn conditionally<F: Future<Output = Result<(), Failure>>>(
    condition: Headers,
    change: impl Fn(Headers) -> F,
) -> Result<(), Failure> {
    let is_conditional = !condition.is_empty();
    match change(condition).await {
        Err(Failure::Unsupported(_)) if is_conditional => change(Headers::new()).await,
        outcome => outcome,
    }
}

impl Replicator<'_> {
    pub async fn apply(&self, change: &Change) -> Result<(), Failure> {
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
        let seen = self.destination.look(key, self.bucket.id).await?;
        match for_version(*kind, object, &seen) {
            Action::Refuse(why) => Err(Failure::Refused(why.to_owned())),
            Action::Cover if !self.destination.keeps_versions().await? => Err(Failure::Refused(OTHER_THERE.to_owned())),
            Action::Send | Action::Cover => self.send(key, &found, seen.condition()).await,
            Action::SendTags => self.destination.set_tags(key, &object.attributes.tags).await,
            _ => Ok(()),
        }
    }

    async fn delete(&self, change: &Change, sequence: u64) -> Result<(), Failure> {
        if !self.rules.iter().any(|rule| rule.deletes && rule.has_key(&change.key)) {
            return Ok(());
        }
        let seen = self.destination.look(&change.key, self.bucket.id).await?;
        if seen.remote == Remote::Missing {
            self.destination.check_bucket().await?;
        }
        let condition = if seen.remote == Remote::Hidden { Headers::new() } else { seen.condition() };
        match for_deletion(change.kind, sequence, seen.remote)? {
            Action::Delete => conditionally(condition, |it| self.destination.delete(&change.key, &[], it)).await,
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

    async fn send(&self, key: &str, found: &Found, condition: Headers) -> Result<(), Failure> {
        if key.starts_with('/') {
            self.destination.check_leading_slash().await?;
        }
        let object = &found.object;
        let cipher = self.cipher(object).await?;
        let headers = headers_of(self.bucket.id, key, object, cipher.is_some())?;
        if found.parts.is_empty() {
            let md5 = cairn_types::hex::decode_array(&object.etag);
            let put = |mut condition: Headers| {
                condition.extend(headers.clone());
                let stream = self.objects.read(found, 0..object.size, cipher.clone()).boxed();
                self.destination.put(key, &[], condition, md5, stream, object.size).map_ok(drop)
            };
            return conditionally(condition, put).await;
        }
        let upload = self.destination.create_upload(key, &headers).await?;
        let outcome = match self.send_parts(key, &upload, found, cipher).await {
            Ok(etags) => conditionally(condition, |it| self.destination.complete(key, &upload, &etags, it)).await,
            Err(failure) => Err(failure),
        };
        if outcome.is_err() {
            let _ = self.destination.delete(key, &[("uploadId", upload.as_str())], Headers::new()).await;
        }
        outcome
    }

    /// The parts keep their sizes, so the replica gets the same ETag. Returns their ETags.
    async fn send_parts(
        &self,
        key: &str,
        upload: &str,
        found: &Found,
        cipher: Option<Cipher>,
    ) -> Result<Vec<String>, Failure> {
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
        Ok(etags)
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
            (Compare, Hidden, Send),
            (Compare, Replica(5), SendTags),
            (Tagged, Replica(5), SendTags),
            (Tagged, Missing, Send),
            (VersionDeleted, Replica(6), Nothing),
        ] {
            let seen = Seen { remote, etag: None, modified: None };
            assert_eq!(for_version(kind, &object, &seen), expected, "{kind:?} {remote:?}");
        }
    }

    #[test]
    fn what_others_wrote_is_replaced_only_by_the_same_bytes_and_covered_only_if_it_is_older() {
        let object = Object { etag: "ours".into(), modified_ms: 7500, ..Object::default() };
        for (etag, modified, expected) in [
            (Some("ours"), Some(9), Send),
            (Some("theirs"), Some(6), Cover),
            (Some("theirs"), Some(7), Refuse(NEWER_THERE)),
            (Some("theirs"), Some(8), Refuse(NEWER_THERE)),
            (None, None, Refuse(UNREADABLE)),
        ] {
            let seen = Seen { remote: Foreign, etag: etag.map(str::to_owned), modified };
            for kind in [Put, Compare, Tagged] {
                assert_eq!(for_version(kind, &object, &seen), expected, "{kind:?} {seen:?}");
            }
        }
    }

    #[test]
    fn a_condition_is_left_out_only_for_a_service_that_has_none() {
        let condition = Seen { remote: Missing, etag: None, modified: None }.condition();
        for (answer, is_done) in [(Failure::Unsupported(String::new()), true), (Failure::Outage(String::new()), false)]
        {
            let change = |it: Headers| std::future::ready(if it.is_empty() { Ok(()) } else { Err(answer.clone()) });
            assert_eq!(futures::executor::block_on(conditionally(condition.clone(), change)).is_ok(), is_done);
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
