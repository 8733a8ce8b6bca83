//! Tests that the image is durable, is replaced atomically, and is never trusted when corrupt.

use super::*;

fn wait(base: &mut RedbBase) {
    loop {
        if let Some(outcome) = base.poll() {
            return outcome.unwrap();
        }
        std::thread::yield_now();
    }
}

#[test]
fn a_flush_is_durable_and_an_installation_replaces_everything() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    let mut base = RedbBase::open(&path).unwrap();
    let changes = BTreeMapOf(&[("a", Some("1")), ("b", Some("2"))]);
    base.begin_flush(ImageMark { index: 5, term: 1, members: vec![9] }, changes);
    wait(&mut base);
    assert_eq!(base.get(b"a"), Some(b"1".to_vec()));
    let mut reader = base.reader();
    base.begin_flush(ImageMark { index: 6, term: 1, members: vec![9] }, BTreeMapOf(&[("a", None)]));
    wait(&mut base);
    assert_eq!(reader.next_pairs(1 << 20).unwrap().len(), 2, "a reader is not moved by later flushes");
    drop((base, reader));
    let mut base = RedbBase::open(&path).unwrap();
    assert_eq!((base.mark().index, base.get(b"a")), (6, None));
    base.begin_install();
    base.install(vec![(b"x".to_vec(), Some(b"9".to_vec())), (b"y".to_vec(), Some(b"8".to_vec()))], None);
    wait(&mut base);
    assert_eq!((base.mark().index, base.scan(b"", b"z", 10).len()), (6, 1), "it is not complete");
    base.install(vec![(b"y".to_vec(), None)], Some(ImageMark { index: 50, term: 3, members: vec![] }));
    wait(&mut base);
    assert_eq!((base.mark().index, base.scan(b"", b"z", 10)), (50, vec![(b"x".to_vec(), b"9".to_vec())]));
}

/// The tables in the file.
fn tables(base: &RedbBase) -> Vec<String> {
    let txn = base.database.begin_read().unwrap();
    txn.list_tables().unwrap().map(|table| table.name().to_owned()).collect()
}

fn mark_at(index: u64) -> ImageMark {
    ImageMark { index, term: 3, members: vec![] }
}

/// Installs an image of this one record.
fn install(base: &mut RedbBase, key: &str, mark: Option<ImageMark>) {
    base.begin_install();
    base.install(vec![(key.as_bytes().to_vec(), Some(b"9".to_vec()))], mark);
    wait(base);
}

#[test]
fn what_installations_replaced_goes_with_later_transactions_and_none_waits_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut base = RedbBase::open(&dir.path().join("image.redb")).unwrap();
    let pair = |key: u32| (key.to_be_bytes().to_vec(), Some(vec![1]));
    base.begin_flush(mark_at(5), Arc::new((0..CLEARED_AT_ONCE as u32 + 10).map(pair).collect()));
    wait(&mut base);
    install(&mut base, "x", Some(mark_at(50)));
    assert_eq!(tables(&base), ["mark", "replaced0", "state"]);
    install(&mut base, "y", Some(mark_at(60)));
    assert_eq!(tables(&base), ["mark", "replaced0", "replaced1", "state"], "ten records are left of the first");
    assert_eq!(base.scan(b"", b"z", 10), [(b"y".to_vec(), b"9".to_vec())]);
    for index in [61, 62] {
        base.begin_flush(mark_at(index), BTreeMapOf(&[("x", Some("8"))]));
        wait(&mut base);
    }
    assert_eq!(tables(&base), ["mark", "state"]);
    assert_eq!(base.scan(b"", b"z", 10).len(), 2);
}

#[test]
fn what_an_installation_collected_that_was_given_up_goes_and_is_in_no_later_one() {
    let dir = tempfile::tempdir().unwrap();
    let mut base = RedbBase::open(&dir.path().join("image.redb")).unwrap();
    install(&mut base, "a", None);
    assert_eq!(tables(&base), ["incoming", "mark", "state"]);
    base.begin_flush(mark_at(5), BTreeMapOf(&[("b", Some("1"))]));
    wait(&mut base);
    assert_eq!(tables(&base), ["mark", "state"]);
    install(&mut base, "a", None);
    install(&mut base, "c", Some(mark_at(50)));
    assert_eq!(base.scan(b"", b"z", 10), [(b"c".to_vec(), b"9".to_vec())]);
}

#[expect(non_snake_case, reason = "reads like a constructor")]
fn BTreeMapOf(pairs: &[(&str, Option<&str>)]) -> Changes {
    Arc::new(pairs.iter().map(|(k, v)| (k.as_bytes().to_vec(), v.map(|v| v.as_bytes().to_vec()))).collect())
}

/// An image of two thousand records, closed in good order.
fn small_image(path: &Path) {
    let mut base = RedbBase::open(path).unwrap();
    let pair = |key: u32| (key.to_be_bytes().to_vec(), Some(vec![key as u8; 60]));
    base.begin_flush(ImageMark { index: 5, term: 1, members: vec![9] }, Arc::new((0..2000).map(pair).collect()));
    wait(&mut base);
}

/// Reads all of an image in each way; true when it is as it was made.
fn read_all(path: &Path) -> Result<bool, BaseError> {
    let base = RedbBase::open(path)?;
    contain(|| {
        let all = base.scan(b"", &[255; 5], usize::MAX);
        let gets = (0..2000u32).all(|key| base.get(&key.to_be_bytes()) == Some(vec![key as u8; 60]));
        let mut reader = base.reader();
        let mut streamed = 0;
        while let Ok(pairs) = reader.next_pairs(10_000)
            && !pairs.is_empty()
        {
            streamed += pairs.len();
        }
        // After a rollback, the mark must show the earlier transaction.
        let before = base.mark() == ImageMark::default() && all.is_empty();
        before || gets && all.len() == 2000 && streamed == 2000 && base.mark().index == 5
    })
}

#[test]
fn rot_in_an_image_is_found_or_does_no_harm() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    let rotted = dir.path().join("rotted.redb");
    small_image(&path);
    let sound = std::fs::read(&path).unwrap();
    let mut rng = cairn_stdx::Rng::new(7);
    let mut seen = 0;
    let mut whole = 0;
    for _ in 0..400 {
        let mut bytes = sound.clone();
        // A bit, or a sector of something else.
        let at = rng.below(bytes.len() as u64) as usize;
        if rng.chance(1, 2) {
            bytes[at] ^= 1 << rng.below(8);
        } else {
            let at = at / 512 * 512;
            rng.fill(&mut bytes[at..at + 512]);
        }
        std::fs::write(&rotted, bytes).unwrap();
        match read_all(&rotted) {
            Ok(true) => whole += 1,
            Ok(false) => panic!("rot at byte {at} gives another state, and nobody knows"),
            Err(error) => {
                assert!(error.damaged, "{error}");
                seen += 1;
            }
        }
    }
    assert!(seen > 20 && whole > 20, "{seen} seen, {whole} whole");
}

fn every_bit_of_a_record_counts() {
    let key = b"key";
    let stored = seal(b"key", b"some value");
    assert_eq!(unseal(key, &stored).unwrap(), b"some value");
    for bit in 0..stored.len() * 8 {
        let mut rotted = stored.clone();
        rotted[bit / 8] ^= 1 << (bit % 8);
        assert!(unseal(key, &rotted).is_err(), "bit {bit}");
    }
    assert!(unseal(b"kex", &stored).is_err() && unseal(key, &stored[..3]).is_err());
}

#[test]
fn a_record_that_is_not_what_was_written_is_refused() {
    every_bit_of_a_record_counts();
    if cairn_stdx::planted::available() {
        cairn_stdx::planted::activate(Some("mds_image_rot_unseen"));
        let outcome = std::panic::catch_unwind(every_bit_of_a_record_counts);
        cairn_stdx::planted::activate(None);
        assert!(outcome.is_err(), "the planted bug was not seen");
    }
}

#[test]
fn an_image_of_before_gets_its_checksums_when_it_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    {
        let database = Database::create(&path).unwrap();
        let txn = database.begin_write().unwrap();
        txn.open_table(STATE).unwrap().insert(b"key".as_slice(), b"value".as_slice()).unwrap();
        txn.open_table(MARK).unwrap();
        txn.commit().unwrap();
    }
    for _ in 0..2 {
        let base = RedbBase::open(&path).unwrap();
        assert_eq!(base.get(b"key"), Some(b"value".to_vec()));
    }
}

/// Opens a small image whose header was edited, and returns the error. A refusal must leave the file as it was.
fn open_edited(edit: impl FnOnce(&mut [u8])) -> BaseError {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    small_image(&path);
    let mut bytes = std::fs::read(&path).unwrap();
    // If this fails after an update of redb, images of earlier releases need a migration.
    assert_eq!(file_format::SLOT_OFFSETS.map(|offset| bytes[offset]), [file_format::VERSION; 2]);
    edit(&mut bytes);
    std::fs::write(&path, &bytes).unwrap();
    let error = RedbBase::open(&path).err().expect("the image is not opened");
    assert!(error.damaged || std::fs::read(&path).unwrap() == bytes, "the file was changed: {error}");
    error
}

#[test]
fn a_redb_file_of_another_format_is_refused_by_name_and_is_not_damaged() {
    use file_format::{CHECKSUM_OFFSET, SLOT_OFFSETS, SLOT_SIZE};
    let checksum = |slot: &[u8]| xxhash_rust::xxh3::xxh3_128(&slot[..CHECKSUM_OFFSET]).to_le_bytes();
    for (version, age) in [(1, "older"), (2, "older"), (4, "newer")] {
        let in_both_slots = open_edited(|bytes| SLOT_OFFSETS.into_iter().for_each(|offset| bytes[offset] = version));
        let in_one_sealed_slot = open_edited(|bytes| {
            let slot = &mut bytes[SLOT_OFFSETS[1]..][..SLOT_SIZE];
            assert_eq!(checksum(slot), slot[CHECKSUM_OFFSET..], "this is the checksum that redb writes");
            slot[0] = version;
            let sum = checksum(slot);
            slot[CHECKSUM_OFFSET..].copy_from_slice(&sum);
        });
        for error in [in_both_slots, in_one_sealed_slot] {
            let named = error.what.contains(&format!("redb file format {version}, which is {age}"));
            assert!(named && !error.damaged, "{error}");
        }
    }
}

#[test]
fn a_flipped_bit_in_the_redb_version_is_damage() {
    for bit in 0..3 {
        let flip_in_the_slot_that_counts = |bytes: &mut [u8]| {
            bytes[file_format::SLOT_OFFSETS[usize::from(bytes[9] & 1)]] ^= 1 << bit;
        };
        let error = open_edited(flip_in_the_slot_that_counts);
        assert!(error.damaged, "{error}");
    }
}

#[test]
fn records_of_a_newer_format_are_refused_by_name_and_are_not_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    small_image(&path);
    let database = Database::create(&path).unwrap();
    let txn = database.begin_write().unwrap();
    txn.open_table(MARK).unwrap().insert("format", [FORMAT + 1].as_slice()).unwrap();
    txn.commit().unwrap();
    drop(database);
    let error = RedbBase::open(&path).err().expect("the image is not opened");
    assert!(error.what.contains("its records have format [3]") && !error.damaged, "{error}");
}

/// Compares every pair of an image in one step, then ends.
struct ReadsAll(RedbBase, u32);

impl cairn_wire::Process for ReadsAll {
    fn step(&mut self, _now: cairn_wire::Now, _event: cairn_wire::Event, out: &mut cairn_wire::Effects) {
        let value = |key: u32| Some(vec![key as u8; 1000]);
        let wrong = (0..self.1).filter(|key| self.0.get(&key.to_be_bytes()) != value(*key)).count();
        out.fatal = Some(format!("{wrong} wrong"));
    }
}

/// An image larger than redb's own cache, with none of it in the page cache: the step waits, its thread does not.
#[test]
fn pages_that_are_not_in_memory_do_not_block_the_thread() {
    use cairn_env_real::{CoroutineProcess, Identity, ReactorConfig, ReactorOptions, Stopped, block_on_local};
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("image.redb");
    let mut base = RedbBase::open(&path).unwrap();
    let pairs = (CACHE_BYTES + (8 << 20)) as u32 / 1000;
    let pair = |key: u32| (key.to_be_bytes().to_vec(), Some(vec![key as u8; 1000]));
    base.begin_flush(ImageMark { index: 5, term: 1, members: vec![9] }, Arc::new((0..pairs).map(pair).collect()));
    wait(&mut base);
    let file = std::fs::File::open(&path).unwrap();
    file.sync_data().unwrap();
    cairn_env_real::drop_cached(&file);
    let (stopped, waits) = block_on_local(async {
        let identity = Identity {
            key: cairn_wire::auth::ClusterKey::derive("test", "a password").unwrap(),
            cluster_name: "test".to_owned(),
            cluster: None,
            node: cairn_types::NodeId::Mds(cairn_types::MdsId(1)),
        };
        let config = ReactorConfig { identity, listen: vec![], disks: vec![], options: ReactorOptions::default() };
        let reactor = CoroutineProcess::start(config, ReadsAll(base, pairs)).unwrap();
        let watch = async {
            let mut waits = 0;
            loop {
                waits += u32::from(reactor.peek(|patient| patient.look(|_| ()).is_none()));
                tokio::select! {
                    biased;
                    stopped = reactor.stopped() => return (stopped, waits),
                    () = tokio::task::yield_now() => {}
                }
            }
        };
        watch.await
    })
    .unwrap();
    assert_eq!(stopped, Stopped::Fatal("0 wrong".to_owned()));
    assert!(waits > 0, "others had their turn while a page was read");
}
