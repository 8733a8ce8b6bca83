//! New access keys: generated or imported, and optionally limited by a policy and an expiry.

use crate::catalog::{Key, check_bucket_name};
use crate::policy::{ARN, Policy};
use cairn_wire::mds::MdsError;
use serde_json::{Value, json};

/// Without white space. All keys of a user are in one record.
const POLICY_SIZE_MAX: usize = 4 << 10;
const LIFETIME_SECONDS_MAX: u64 = 100 * 365 * 86_400;

/// What an operator asks of a new key. The default is a generated key with all rights of its user.
#[derive(Clone, Default)]
pub struct NewKey {
    /// An existing access key to import.
    pub access_key: Option<String>,
    /// The secret of that key.
    pub secret_key: Option<String>,
    /// Limits it to the objects of this bucket.
    pub bucket: Option<String>,
    /// Limits it to the keys in that bucket that start with this.
    pub prefix: Option<String>,
    /// Limits it to listing and reading objects.
    pub read_only: bool,
    /// Limits it by this policy, in place of the three above.
    pub policy: Option<String>,
    /// It expires after this time.
    pub expires_in_seconds: Option<u64>,
}

impl NewKey {
    /// Checks the request, and makes the key.
    pub fn build(&self) -> Result<Key, MdsError> {
        self.try_build().map_err(MdsError::Invalid)
    }

    fn try_build(&self) -> Result<Key, String> {
        let mut key = Key { policy: self.checked_policy()?, ..Key::random() };
        if self.expires_in_seconds.is_some_and(|seconds| !(1..=LIFETIME_SECONDS_MAX).contains(&seconds)) {
            return Err("a key expires after 1 second to 100 years".into());
        }
        key.expires_ms = self.expires_in_seconds.map(|seconds| key.created_ms + seconds * 1000);
        let (access_key, secret_key) = match (self.access_key.clone(), self.secret_key.clone()) {
            (None, None) => return Ok(key),
            (Some(access_key), Some(secret_key)) => (access_key, secret_key),
            _ => return Err("an imported key pair needs both its access key and its secret key".into()),
        };
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"/,".contains(&byte);
        if !(3..=128).contains(&access_key.len()) || !access_key.bytes().all(is_allowed) {
            return Err("an access key has 3 to 128 ASCII characters, without spaces, `/` and `,`".into());
        }
        if !(8..=128).contains(&secret_key.len()) || secret_key.contains(char::is_control) {
            return Err("a secret key has 8 to 128 bytes on one line".into());
        }
        Ok(Key { access_key, secret_key, ..key })
    }

    fn checked_policy(&self) -> Result<Option<String>, String> {
        let document: Value = match (&self.policy, self.bucket.is_some() || self.prefix.is_some() || self.read_only) {
            (None, false) => return Ok(None),
            (None, true) => self.policy_of_limits()?,
            (Some(text), false) => {
                let document = serde_json::from_str::<cairn_types::UniqueFields>(text).and_then(|_| text.parse());
                document.map_err(|error| format!("the policy: {error}"))?
            }
            (Some(_), true) => return Err("give either a policy, or a bucket, a prefix and read-only".into()),
        };
        let text = document.to_string();
        if text.len() > POLICY_SIZE_MAX {
            return Err(format!("the policy of a key has at most {POLICY_SIZE_MAX} bytes"));
        }
        Policy::parse_for_key(&text).and_then(|it| it.check_terms()).map_err(|why| format!("the policy: {why}"))?;
        Ok(Some(text))
    }

    /// It allows no change of ACLs or of a bucket's settings, with which the key could widen its own access.
    fn policy_of_limits(&self) -> Result<Value, String> {
        self.bucket.as_deref().map(check_bucket_name).transpose()?;
        if self.prefix.as_ref().is_some_and(|it| self.bucket.is_none() || it.is_empty() || it.contains(['*', '?', '$']))
        {
            return Err("a prefix needs a bucket, is not empty, and has no `*`, `?` or `$`".into());
        }
        let bucket = format!("{ARN}{}", self.bucket.as_deref().unwrap_or("*"));
        let keys = format!("{}*", self.prefix.as_deref().unwrap_or_default());
        let allow =
            |actions: &[&str], resource: &str| json!({"Effect": "Allow", "Action": actions, "Resource": resource});
        let mut listing = allow(&["s3:ListBucket*"], &bucket);
        if self.prefix.is_some() {
            listing["Condition"] = json!({"StringLike": {"s3:prefix": keys}});
        }
        let mut actions = vec!["s3:GetObject*"];
        if !self.read_only {
            actions.extend(["s3:PutObject", "s3:PutObject*Tagging", "s3:DeleteObject*"]);
            actions.extend(["s3:AbortMultipartUpload", "s3:ListMultipartUploadParts"]);
        }
        let probes = ["s3:GetBucketLocation", "s3:GetBucketVersioning", "s3:GetBucketObjectLockConfiguration"];
        Ok(json!({"Statement": [allow(&actions, &format!("{bucket}/{keys}")), listing, allow(&probes, &bucket)]}))
    }
}
