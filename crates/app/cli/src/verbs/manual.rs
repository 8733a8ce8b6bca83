//! `completions` and `man-pages`: help that is generated from the definition of the command line.

use crate::spelling;
use anyhow::{Context, Result};
use clap::Args;
use clap_complete::Shell;
use std::path::PathBuf;

/// Options of `completions`.
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    /// The shell to write the script for.
    shell: Shell,
}

/// Options of `man-pages`.
#[derive(Args, Debug)]
pub struct ManPagesArgs {
    /// Directory to write the pages to; created if missing.
    dir: PathBuf,
}

/// Runs `completions`.
pub fn completions(args: &CompletionsArgs) {
    // The generator panics when a write fails, so it does not get standard output itself.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut spelling::tree(), "cairn", &mut script);
    println!("{}", String::from_utf8_lossy(&script).trim_end());
}

/// Runs `man-pages`.
pub fn man_pages(args: &ManPagesArgs) -> Result<()> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(spelling::tree(), &args.dir))
        .with_context(|| format!("write man pages to {}", args.dir.display()))
}
