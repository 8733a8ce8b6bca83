//! Damaged and foreign journals are refused, and the stored format stays readable.

use super::rig::{BLOCK, Rig, apply};
use crate::{JournalError, format};
use cairn_env::DiskOp;
use cairn_env_sim::SimDisk;

/// Block 9 is on the main disk. Blocks 0 to 3 are in four flushed records, at blocks 4, 6, 8 and 10 of the log.
fn with_records() -> Rig {
    let mut rig = Rig::new(1, 16, 64);
    rig.write(9, &[9; BLOCK]);
    rig.drain();
    for block in 0..4 {
        rig.write(block, &[block as u8 + 1; BLOCK]);
        rig.run(DiskOp::Flush).result.unwrap();
    }
    rig
}

fn reopened(mut rig: Rig) -> Result<Vec<u8>, JournalError> {
    rig.crash(true);
    match rig.read(0, 4).result {
        Ok(bytes) => Ok(bytes.chunks(BLOCK).map(|block| block[100]).collect()),
        Err(_) => Err(rig.journal.failure().expect("it says why").clone()),
    }
}

fn after_rot(blocks: &[u64]) -> Result<Vec<u8>, JournalError> {
    let mut rig = with_records();
    blocks.iter().for_each(|block| rig.log.rot(block * 4096 + 50, 1));
    reopened(rig)
}

#[test]
fn damage_to_a_flushed_record_is_an_error_and_one_header_is_enough() {
    for block in 4..10 {
        assert_eq!(after_rot(&[block]), Err(JournalError::Damaged { offset: block / 2 * 2 * 4096 }), "block {block}");
    }
    for copy in [0, 1] {
        assert_eq!(after_rot(&[copy]), Ok(vec![1, 2, 3, 4]));
    }
    assert_eq!(after_rot(&[0, 1]), Err(JournalError::NoHeader));
    cairn_stdx::planted::activate(Some("journal_damage_is_a_torn_end"));
    let silent = after_rot(&[6]);
    cairn_stdx::planted::activate(None);
    assert_eq!(silent, Ok(vec![1, 0, 0, 0]), "only the search behind the chain finds this damage");
}

#[test]
fn a_block_that_rots_in_a_running_journal_is_neither_served_nor_copied() {
    let mut reading = with_records();
    let mut copying = with_records();
    reading.log.rot(5 * 4096, 0);
    assert!(reading.read(0, 1).result.is_err());
    copying.log.rot(5 * 4096, 0);
    copying.drain();
    assert_eq!(copying.main.written_pages(), [9]);
    for mut rig in [reading, copying] {
        assert!(matches!(rig.journal.failure(), Some(JournalError::Damaged { .. })));
        assert!(rig.run(DiskOp::Flush).result.is_err());
    }
}

#[test]
fn an_empty_foreign_or_resized_journal_is_refused() {
    let with = |id: Option<[u8; 16]>, blocks: u64| {
        let mut log = SimDisk::new(blocks * 4096);
        id.into_iter().for_each(|id| apply(&mut log, format::create(id, 100 * 4096)));
        reopened(Rig::over(1, SimDisk::new(16 * 4096), log))
    };
    assert_eq!(with(None, 100), Err(JournalError::NoHeader));
    assert_eq!(with(Some([1; 16]), 100), Err(JournalError::Foreign));
    for blocks in [2, 99, 101] {
        assert_eq!(with(Some(super::rig::ID), blocks), Err(JournalError::Size));
    }
}

/// The fixture is the first 12 blocks of the log of [`with_records`]. `CAIRN_WRITE_FIXTURE=PATH` saves them.
#[test]
fn the_fixture_of_format_1_opens_and_is_what_is_written() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/journal-v1.bin");
    let written = with_records().log.peek(0, 12 * 4096);
    if let Some(copy) = std::env::var_os("CAIRN_WRITE_FIXTURE") {
        std::fs::write(copy, &*written).unwrap();
    }
    let fixture = std::fs::read(path).unwrap();
    let mut log = SimDisk::new(64 * 4096);
    log.poke(0, &fixture);
    assert_eq!(reopened(Rig::over(2, SimDisk::new(16 * 4096), log)), Ok(vec![1, 2, 3, 4]));
    assert!(*written == *fixture, "the format has changed without a new version");
}
