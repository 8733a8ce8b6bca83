//! `BlockedEncryptionTypes`: whether a bucket refuses new objects with customer keys.

use crate::documents::BLOCKED_ENCRYPTION;
use crate::error::Result;
use cairn_objects::catalog::Bucket;
use s3s::dto::{BlockedEncryptionTypes, EncryptionType, ServerSideEncryptionConfiguration};

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BlockedEncryption {
    Nothing,
    CustomerKeys,
}

impl BlockedEncryption {
    fn name(self) -> &'static str {
        match self {
            Self::Nothing => "NONE",
            Self::CustomerKeys => "SSE-C",
        }
    }

    fn parse(name: &str) -> Option<Self> {
        [Self::Nothing, Self::CustomerKeys].into_iter().find(|blocked| blocked.name() == name)
    }

    pub fn of(bucket: &Bucket) -> Option<Self> {
        Self::parse(bucket.documents.get(BLOCKED_ENCRYPTION)?)
    }

    pub fn set(self, bucket: &mut Bucket) {
        bucket.documents.insert(BLOCKED_ENCRYPTION.to_owned(), self.name().to_owned());
    }

    /// Takes the setting out of a request's document, because it is stored apart.
    pub fn take(configuration: &mut ServerSideEncryptionConfiguration) -> Result<Option<Self>> {
        let types = configuration.rules.first_mut().and_then(|rule| rule.blocked_encryption_types.take());
        let blocked = match types.and_then(|types| types.encryption_type).as_deref() {
            None | Some([]) => return Ok(None),
            Some([name]) => Self::parse(name.as_str()),
            Some(_) => None,
        };
        let blocked =
            blocked.ok_or_else(|| fail!(MalformedXML, "the blocked encryption type is either SSE-C or NONE"))?;
        Ok(Some(blocked))
    }

    pub fn add_to(self, configuration: &mut ServerSideEncryptionConfiguration) {
        let encryption_type = Some(vec![EncryptionType::from_static(self.name())]);
        if let Some(rule) = configuration.rules.first_mut() {
            rule.blocked_encryption_types = Some(BlockedEncryptionTypes { encryption_type });
        }
    }
}
