//! The hardware under a cluster. Guides: `docs/guide/{disks,preflight}.md`. Records: `docs/formats/hardware.md`.
//!
//! Only [`prepare`] and [`flush_check`] write to a device. Nothing here prints or asks.

pub mod devices;
pub mod facts;
pub mod flush_check;
pub mod health;
mod path;
pub mod preflight;
pub mod prepare;
pub mod smart;
pub mod survey;
mod tool;

pub use tool::ToolError;

/// The trimmed content of a small file, such as one in `/sys`.
fn read_value(path: impl AsRef<std::path::Path>) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_owned())
}

/// The entries of a directory, sorted. A directory that cannot be read has none.
fn entries(dir: impl AsRef<std::path::Path>) -> Vec<std::path::PathBuf> {
    let mut paths: Vec<_> = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn file_name(path: &std::path::Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
