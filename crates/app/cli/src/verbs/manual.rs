//! `cairn man-pages`: a page for each command and each alias.

use crate::{aliases, help};
use anyhow::{Context, Result};
use clap::Args;
use std::path::PathBuf;

/// Options of `man-pages`.
#[derive(Args, Debug)]
pub struct ManPagesArgs {
    /// Directory to write the pages to; created if missing.
    dir: PathBuf,
}

pub fn man_pages(args: &ManPagesArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(aliases::graft(help::tree(), false), &args.dir))
        .with_context(|| format!("write man pages to {}", args.dir.display()))
}
