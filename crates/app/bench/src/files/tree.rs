//! A generated source tree, and what people do with one. Each step makes the system calls of the usual tool.

use cairn_stdx::Rng;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{getegid, geteuid};
use std::fs::{self, DirBuilder, DirEntry, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// File sizes in `/usr/include` of Debian 12: thousandths of the files, and the size that they stay below.
const QUANTILES: [(u64, u64); 13] = [
    (0, 0),
    (100, 1_000),
    (200, 1_600),
    (300, 2_300),
    (400, 3_400),
    (500, 4_900),
    (600, 7_600),
    (700, 12_000),
    (800, 21_000),
    (900, 36_000),
    (960, 65_000),
    (990, 110_000),
    (1000, FILE_SIZE_MAX as u64),
];
const FILE_SIZE_MAX: usize = 400_000;
const DEPTH_MAX: usize = 6;
/// tar(1) reads its archive in records, and writes what each record has of a file.
const BLOCK_SIZE: usize = 512;
const RECORD_SIZE: usize = 20 * BLOCK_SIZE;
/// The buffer of grep(1).
const READ_SIZE: usize = 96 << 10;
const MODIFIED: Duration = Duration::from_secs(1_700_000_000);

enum Member {
    Directory,
    /// All members of the directory are extracted.
    DirectoryEnd,
    /// Its content is this range of [`Tree::text`].
    File(std::ops::Range<usize>),
    Symlink,
}

/// The members of an archive, in its order. The same size gives the same tree.
pub(super) struct Tree {
    members: Vec<(PathBuf, Member)>,
    text: Vec<u8>,
    entry_count: usize,
    /// The sum of all bytes of all files.
    sum: u64,
}

fn sum_of(bytes: &[u8]) -> u64 {
    bytes.iter().map(|byte| u64::from(*byte)).sum()
}

fn draw_size(rng: &mut Rng) -> usize {
    let share = rng.below(1000);
    let above = QUANTILES.iter().position(|(limit, _)| share < *limit).expect("the last quantile covers the rest");
    rng.range(QUANTILES[above - 1].1, QUANTILES[above].1) as usize
}

impl Tree {
    /// A tree of `entry_count` entries. About one in eleven is a directory, and a few directories are large.
    pub fn generate(entry_count: usize) -> Self {
        let mut rng = Rng::new(1);
        let mut text = vec![0; 2 * FILE_SIZE_MAX];
        rng.fill(&mut text);
        let mut members = Vec::new();
        let mut open = Vec::<PathBuf>::new();
        let mut files_left = 0;
        let mut sum = 0;
        for number in 0..entry_count {
            if files_left == 0 {
                let depth = rng.below(DEPTH_MAX as u64) as usize;
                members.extend(open.drain(depth.min(open.len())..).rev().map(|path| (path, Member::DirectoryEnd)));
                let path = open.last().cloned().unwrap_or_default().join(format!("dir{number}"));
                members.push((path.clone(), Member::Directory));
                open.push(path);
                files_left = if rng.chance(1, 50) { rng.range(100, 400) } else { rng.range(1, 9) };
                continue;
            }
            files_left -= 1;
            let path = open.last().expect("the first entry is a directory").join(format!("header{number}.h"));
            if rng.chance(1, 330) {
                members.push((path, Member::Symlink));
            } else {
                let start = rng.below(FILE_SIZE_MAX as u64) as usize;
                let range = start..start + draw_size(&mut rng);
                sum += sum_of(&text[range.clone()]);
                members.push((path, Member::File(range)));
            }
        }
        members.extend(open.into_iter().rev().map(|path| (path, Member::DirectoryEnd)));
        Self { members, text, entry_count, sum }
    }

    /// As `tar -x` by root, which also restores times, owners and modes.
    pub fn untar(&self, root: &Path) -> io::Result<()> {
        let uid = Some(geteuid().as_raw());
        let gid = Some(getegid().as_raw());
        let restore = |path: &Path| {
            utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &MODIFIED.into(), UtimensatFlags::NoFollowSymlink)?;
            lchown(path, uid, gid)?;
            fs::symlink_metadata(path).map(drop)
        };
        let mut offset = 0;
        for (path, member) in &self.members {
            let path = root.join(path);
            offset += BLOCK_SIZE;
            match member {
                Member::Directory => DirBuilder::new().mode(0o700).create(path)?,
                Member::DirectoryEnd => {
                    restore(&path)?;
                    fs::set_permissions(path, Permissions::from_mode(0o755))?;
                }
                Member::Symlink => symlink("target.h", &path).and_then(|()| restore(&path))?,
                Member::File(range) => {
                    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
                    let content = &self.text[range.clone()];
                    let (first, rest) = content.split_at(content.len().min(RECORD_SIZE - offset % RECORD_SIZE));
                    [first].into_iter().chain(rest.chunks(RECORD_SIZE)).try_for_each(|piece| file.write_all(piece))?;
                    offset += content.len().next_multiple_of(BLOCK_SIZE);
                    file.set_modified(UNIX_EPOCH + MODIFIED)?;
                    fchown(&file, uid, gid)?;
                    file.set_permissions(Permissions::from_mode(0o644))?;
                }
            }
        }
        Ok(())
    }

    /// As `find -ls`. Fails unless all entries are there.
    pub fn list(&self, root: &Path) -> io::Result<()> {
        let mut count = 0;
        walk(root, &mut |entry| {
            count += 1;
            if entry.metadata()?.is_symlink() { fs::read_link(entry.path()).map(drop) } else { Ok(()) }
        })?;
        let wrong = || io::Error::other(format!("{count} entries are listed instead of {}", self.entry_count));
        if count == self.entry_count { Ok(()) } else { Err(wrong()) }
    }

    /// As `grep -r`. Fails unless the bytes add up to those that were written.
    pub fn read(&self, root: &Path) -> io::Result<()> {
        let mut sum = 0;
        let mut buffer = vec![0; READ_SIZE];
        walk(root, &mut |entry| {
            if entry.file_type()?.is_dir() {
                entry.metadata()?;
            } else if entry.file_type()?.is_file() {
                let mut file = File::open(entry.path())?;
                file.metadata()?;
                while let size @ 1.. = file.read(&mut buffer)? {
                    sum += sum_of(&buffer[..size]);
                }
            }
            Ok(())
        })?;
        if sum == self.sum { Ok(()) } else { Err(io::Error::other("the files have the wrong content")) }
    }
}

/// Visits everything below `dir`. Like fts(3), it reads a whole directory before it looks at the entries.
fn walk(dir: &Path, visit: &mut dyn FnMut(&DirEntry) -> io::Result<()>) -> io::Result<()> {
    for entry in fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()? {
        visit(&entry)?;
        if entry.file_type()?.is_dir() {
            walk(&entry.path(), visit)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_has_the_proportions_of_usr_include() {
        let tree = Tree::generate(8816);
        let size_of =
            |(_, member): &(_, Member)| if let Member::File(range) = member { Some(range.len()) } else { None };
        let mut sizes: Vec<usize> = tree.members.iter().filter_map(size_of).collect();
        sizes.sort_unstable();
        assert!((7_700..8_200).contains(&sizes.len()), "{} files", sizes.len());
        assert!((4_400..5_400).contains(&sizes[sizes.len() / 2]));
        assert!((100_000_000..140_000_000).contains(&sizes.iter().sum::<usize>()));
        assert_eq!(Tree::generate(100).sum, Tree::generate(100).sum);
    }

    #[test]
    fn the_steps_notice_a_missing_entry_and_wrong_content() {
        let tree = Tree::generate(200);
        let dir = tempfile::tempdir().unwrap();
        tree.untar(dir.path()).unwrap();
        tree.list(dir.path()).unwrap();
        tree.read(dir.path()).unwrap();
        let file = dir.path().join("dir0/header1.h");
        let metadata = fs::metadata(&file).unwrap();
        assert_eq!((metadata.permissions().mode(), metadata.modified().unwrap()), (0o100644, UNIX_EPOCH + MODIFIED));
        fs::write(&file, "other").unwrap();
        assert!(tree.read(dir.path()).is_err());
        fs::remove_file(&file).unwrap();
        assert!(tree.list(dir.path()).is_err());
    }
}
