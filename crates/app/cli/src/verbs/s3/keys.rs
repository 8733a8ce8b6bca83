//! The options that describe a new access key.

use anyhow::{Context as _, Result};
use cairn_objects::NewKey;
use clap::Args;
use std::io::Read;
use std::path::{Path, PathBuf};

/// More is not read of a secret or a policy.
const FILE_SIZE_MAX: u64 = 1 << 20;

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

pub fn read(path: &Path) -> Result<String> {
    let text = if path == Path::new("-") {
        std::io::read_to_string(std::io::stdin().take(FILE_SIZE_MAX))
    } else {
        std::fs::File::open(path).and_then(|file| std::io::read_to_string(file.take(FILE_SIZE_MAX)))
    };
    Ok(text.with_context(|| format!("read {}", path.display()))?.trim_end_matches(['\r', '\n']).to_owned())
}

impl PairArgs {
    pub fn request(&self) -> Result<NewKey> {
        let secret_key = self.secret_file.as_deref().map(read).transpose()?;
        Ok(NewKey { access_key: self.access_key.clone(), secret_key, ..NewKey::default() })
    }
}

impl NewKeyArgs {
    pub fn request(&self) -> Result<NewKey> {
        Ok(NewKey {
            bucket: self.bucket.clone(),
            prefix: self.prefix.clone(),
            read_only: self.read_only,
            policy: self.policy.as_deref().map(read).transpose()?,
            expires_in_seconds: self.expires_in,
            ..self.pair.request()?
        })
    }
}
