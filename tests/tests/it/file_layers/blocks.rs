//! The count of allocated blocks, which `du` shows.

use super::{MIB, call};
use crate::needs_fuse;
use cairn_tests::cluster::Cluster;
use cairn_tests::process::{HANGS, poll};
use cairn_types::InodeId;
use cairn_wire::mds::{MdsReply, MdsRequest};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;

#[test]
fn a_truncation_lowers_the_stored_count_of_blocks() {
    needs_fuse!();
    let cluster = Cluster::shared();
    let path = cluster.work_dir().join("file");
    fs::write(&path, vec![1; MIB]).expect("write");
    let inode = InodeId(path.metadata().expect("stat").ino());
    for (size, allocated) in [(1 << 20, 1 << 20), (5000, 8192), (0, 0), (1 << 20, 0)] {
        File::options().write(true).open(&path).and_then(|file| file.set_len(size)).expect("truncate");
        poll(&format!("a file of {size} bytes has {allocated} allocated"), HANGS, || {
            let answer = call(&cluster, MdsRequest::GetAttr { inode });
            matches!(answer, Ok(MdsReply::Attr(attr)) if attr.allocated == allocated).then_some(())
        });
    }
}
