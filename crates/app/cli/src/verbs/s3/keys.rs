//! The options that describe a new access key.

use crate::input;
use anyhow::Result;
use cairn_objects::NewKey;
use clap::Args;
use std::path::PathBuf;

/// A key pair to import. The secret is no argument, because other users of the host can see those.
#[derive(Args, Debug)]
pub struct PairArgs {
    /// Imports this access key, in place of generating one.
    #[arg(long, value_name = "KEY", requires = "secret_file")]
    access_key: Option<String>,
    /// File that holds its secret key; `-` is the standard input.
    #[arg(long, value_name = "FILE", requires = "access_key")]
    secret_file: Option<PathBuf>,
}

/// Options of `s3 key create`.
#[derive(Args, Debug)]
pub struct NewKeyArgs {
    /// The name of the user.
    pub user: String,
    #[command(flatten)]
    pair: PairArgs,
    /// Limits the key to the objects of this bucket.
    #[arg(long)]
    bucket: Option<String>,
    /// Limits it to the objects in that bucket whose names start with this, such as logs/.
    #[arg(long, requires = "bucket")]
    prefix: Option<String>,
    /// Limits it to listing and reading objects.
    #[arg(long)]
    read_only: bool,
    /// Limits it by the policy in this JSON file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["bucket", "prefix", "read_only"])]
    policy: Option<PathBuf>,
    /// Time after which it expires, such as 90d.
    #[arg(long, value_name = "DURATION", value_parser = crate::units::lifetime)]
    expires_in: Option<u64>,
}

impl PairArgs {
    pub fn request(&self) -> Result<NewKey> {
        let secret_key = self.secret_file.as_deref().map(input::secret).transpose()?;
        Ok(NewKey { access_key: self.access_key.clone(), secret_key, ..NewKey::default() })
    }
}

impl NewKeyArgs {
    pub fn request(&self) -> Result<NewKey> {
        Ok(NewKey {
            bucket: self.bucket.clone(),
            prefix: self.prefix.clone(),
            read_only: self.read_only,
            policy: self.policy.as_deref().map(input::text).transpose()?,
            expires_in_seconds: self.expires_in,
            ..self.pair.request()?
        })
    }
}
