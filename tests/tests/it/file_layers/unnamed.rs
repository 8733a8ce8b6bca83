//! The storage of files that are opened with `O_TMPFILE`.

use super::storage::create_key;
use super::{Mount, await_no_chunks, done};
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;
use cairn_tests::search::stores_contain;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// An open file without a name, filled with copies of `text`.
fn unnamed(dir: &Path, text: &[u8]) -> File {
    let mut file = File::options().write(true).custom_flags(libc::O_TMPFILE).open(dir).expect("open");
    file.write_all(&text.repeat(8192)).expect("write");
    file.sync_all().expect("fsync");
    file
}

#[test]
fn an_unnamed_file_has_the_key_of_its_directory_and_is_freed_at_close_or_with_its_mount() {
    needs_fuse!();
    let mut cluster = Cluster::start(HANGS);
    let dir = cluster.work_dir();
    create_key(&cluster, "Unnamed");
    fs::create_dir(dir.join("safe")).expect("mkdir");
    done(&cluster, "set-attr safe encryption=Unnamed");
    let other = Mount::new(&mut cluster, "other", "rw");
    let public = b"a public text of 32 bytes, here.";
    let secret = b"a secret text of 32 bytes, here.";
    let closed = (unnamed(&dir, public), unnamed(&dir.join("safe"), secret));
    let _abandoned = (unnamed(&other.dir, public), unnamed(&other.dir.join("safe"), secret));
    assert_eq!(stores_contain(cluster.dir(), [public, secret]), [true, false]);
    drop(closed);
    cluster.kill(&other.label);
    await_no_chunks(&cluster);
}
