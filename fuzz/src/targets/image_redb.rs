//! The durable image of a metadata server, damaged and opened.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, script, seed, unsealed};
use cairn_mds::Base;
use cairn_mds::base::{BaseError, Changes, ImageMark};
use cairn_mds::redb_base::{RedbBase, contain};
use cairn_meta::BaseKv;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use tempfile::NamedTempFile;

pub const TARGET: Target = Target {
    name: "image_redb",
    covers: "the durable image of a metadata server: patches of good images, and files cut short; it says what was \
             written, or is known to be damaged, and what opens takes changes and keeps them",
    entry: "cairn_mds::redb_base::RedbBase::open",
    shape: Shape::Script,
    bound: Bound {
        base: 2 << 20,
        factor: 8,
        why: "redb keeps the pages it has read, up to 32 MiB of them, and a map of the free ones",
    },
    run,
    seal: unsealed,
    seeds,
};

const PAGE: usize = 4096;
/// The first byte of a page says what it is: the header, a branch, a leaf.
const PAGE_KINDS: [u8; 3] = [b'r', 2, 1];
/// Bytes of a page that a seed writes again, and pages with which it stays within the length of an input.
const PATCH: usize = 500;
const PATCHES_MAX: usize = 30;

/// Kinds of pieces: which sample; a patch, its offset (u32) and bytes; a length (u32) at which the file is cut.
const SAMPLE: u8 = 0;
const WRITE: u8 = 1;
const CUT: u8 = 2;

/// What an image says.
#[derive(Clone, Default, PartialEq)]
struct State {
    mark: ImageMark,
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl State {
    fn after(&self, changes: &Changes) -> Self {
        let mut next = self.clone();
        next.mark = ImageMark { index: self.mark.index + 1, term: 1, members: vec![9] };
        for (key, value) in changes.iter() {
            match value {
                Some(value) => next.pairs.insert(key.clone(), value.clone()),
                None => next.pairs.remove(key),
            };
        }
        next
    }

    /// Of five keys one goes and one changes; others come, some with values of several pages.
    fn next_changes(&self) -> Changes {
        let old = self.pairs.iter().enumerate().filter(|(number, _)| number % 5 < 2);
        let old =
            old.map(|(number, (key, value))| (key.clone(), (number % 5 == 0).then(|| [&value[..], b"+"].concat())));
        let new = (0..12u8).map(|number| (vec![200, number], Some(vec![number; 70 * usize::from(number).pow(2)])));
        Arc::new(old.chain(new).collect())
    }
}

/// A good image, and every state it was in.
struct Sample {
    name: &'static str,
    image: Vec<u8>,
    states: Vec<State>,
}

thread_local! {
    static SAMPLES: [Sample; 4] = [
        Sample::new("few", 3, 0, false),
        Sample::new("many", 500, 0, false),
        Sample::new("changed", 500, 3, false),
        Sample::new("killed", 500, 3, true),
    ];
}

impl Sample {
    /// The image of a server that stopped, or was killed, after so many records and rounds of changes.
    fn new(name: &'static str, records: u16, rounds: usize, killed: bool) -> Self {
        let file = place();
        let mut base = RedbBase::open(file.path()).expect("an empty file becomes an image");
        let record = |number: u16| (number.to_be_bytes().to_vec(), Some(vec![number as u8; 60]));
        let mut changes: Changes = Arc::new((0..records).map(record).collect());
        let mut states = vec![State::default()];
        for _ in 0..=rounds {
            let next = states[states.len() - 1].after(&changes);
            let written = write(&mut base, &next.mark, changes).expect("the disk is good");
            assert!(written == next, "a good image says what was written");
            changes = next.next_changes();
            states.push(next);
        }
        let image = || std::fs::read(file.path()).expect("it was just written");
        let running = killed.then(image);
        drop(base);
        Self { name, image: running.unwrap_or_else(image), states }
    }
}

/// A file in memory, where the system has a place for such: redb waits for the disk many times in each execution.
fn place() -> NamedTempFile {
    NamedTempFile::new_in("/dev/shm").or_else(|_| NamedTempFile::new()).expect("a place for small files")
}

/// Reads all of an image as a server does: in order for others, in ranges and by key for itself.
fn read(base: &RedbBase) -> Result<State, BaseError> {
    let all = || -> Result<State, BaseError> {
        let mut reader = base.reader();
        let mut pairs = BTreeMap::new();
        loop {
            let part = reader.next_pairs(10_000)?;
            if part.is_empty() {
                break;
            }
            pairs.extend(part);
        }
        assert!(base.scan(&[], &[u8::MAX; 3], usize::MAX).into_iter().eq(pairs.clone()), "ranges say the same");
        assert!(pairs.iter().all(|(key, value)| base.get(key).as_ref() == Some(value)), "each key says the same");
        Ok(State { mark: base.mark(), pairs })
    };
    contain(all)?
}

/// Moves changes into the image, waits until they are there, and reads it.
fn write(base: &mut RedbBase, mark: &ImageMark, changes: Changes) -> Result<State, BaseError> {
    base.begin_flush(mark.clone(), changes);
    loop {
        if let Some(outcome) = base.poll() {
            outcome?;
            return read(base);
        }
        std::thread::yield_now();
    }
}

/// For a damaged image a server gets another one; after any other error it stops, now and at each start.
fn expect_damage(error: &BaseError) {
    assert!(error.damaged, "it is not known to be damaged: {error}");
}

/// A server never touches a damaged image again, and does not even close it; here files and threads would run out.
fn abandon(base: RedbBase) {
    let _ = catch_unwind(AssertUnwindSafe(|| drop(base)));
}

/// Opens an image as a server does when it starts; none when it is known to be damaged.
fn open(path: &Path, size: usize) -> Option<(RedbBase, State)> {
    // Patches can write another version into both of redb's slots. Such a file is refused for its format.
    let expect_refusal = |error: &BaseError| {
        if !error.what.contains("redb file format") {
            expect_damage(error);
        }
    };
    let base = measured(size, || RedbBase::open(path)).inspect_err(expect_refusal).ok()?;
    match measured(size, || read(&base)) {
        Ok(state) => Some((base, state)),
        Err(error) => {
            expect_damage(&error);
            abandon(base);
            None
        }
    }
}

/// The sample that a script names, with its damages.
fn damaged<'a>(samples: &'a [Sample], bytes: &[u8]) -> (Vec<u8>, &'a [State]) {
    let pieces = script::pieces(bytes);
    let named = pieces.iter().find(|(kind, _)| kind & 3 == SAMPLE).and_then(|(_, piece)| piece.first());
    let sample = &samples[named.map_or(0, |number| usize::from(*number)) % samples.len()];
    let mut image = sample.image.clone();
    for (kind, piece) in pieces {
        let Some((number, patch)) = piece.split_first_chunk::<4>() else { continue };
        let at = u32::from_le_bytes(*number) as usize % (image.len() + 1);
        match kind & 3 {
            WRITE => {
                let end = (at + patch.len()).min(image.len());
                image[at..end].copy_from_slice(&patch[..end - at]);
            }
            CUT => image.truncate(at),
            _ => {}
        }
    }
    (image, &sample.states)
}

fn run(bytes: &[u8]) {
    SAMPLES.with(|samples| {
        let (image, states) = damaged(samples, bytes);
        let file = place();
        std::fs::write(file.path(), &image).expect("the place takes small files");
        open_and_use(file.path(), image.len(), states);
    });
}

fn open_and_use(path: &Path, size: usize, states: &[State]) {
    let Some((mut base, found)) = open(path, size) else { return };
    assert!(states.contains(&found), "it says what was never written, at index {}", found.mark.index);
    let changes = found.next_changes();
    let wanted = found.after(&changes);
    match write(&mut base, &wanted.mark, changes) {
        Ok(written) => assert!(written == wanted, "changes are not what was written"),
        Err(error) => {
            expect_damage(&error);
            return abandon(base);
        }
    }
    drop(base);
    if let Some((_, again)) = open(path, size) {
        assert!(again == wanted, "the next start finds something else");
    }
}

/// Each sample as it is, and with patches that write what stands there already.
fn seeds() -> Seeds {
    let of = |(number, sample): (usize, &Sample)| {
        let is_used = |at: &usize| PAGE_KINDS.contains(&sample.image[*at]);
        let mut pages: Vec<usize> = (0..sample.image.len()).step_by(PAGE).filter(is_used).collect();
        pages.sort_by_key(|at| Reverse(sample.image[*at]));
        let patch = |at: &usize| [&(*at as u32).to_le_bytes()[..], &sample.image[*at..*at + PATCH]].concat();
        let patches: Vec<Vec<u8>> = pages.iter().take(PATCHES_MAX).map(patch).collect();
        let which = [number as u8];
        let patched = [(SAMPLE, &which[..])].into_iter().chain(patches.iter().map(|patch| (WRITE, &patch[..])));
        let whole = script::script([(SAMPLE, &which[..])]);
        [seed(sample.name, whole), seed(&format!("{}_pages", sample.name), script::script(patched))]
    };
    let mut seeds: Seeds = SAMPLES.with(|samples| samples.iter().enumerate().flat_map(of).collect());
    seeds.push(seed("cut", script::script([(CUT, &(PAGE as u32).to_le_bytes()[..])])));
    seeds
}
