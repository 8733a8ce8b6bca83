//! The ordered key-value store under the state machine: [`MemKv`] for tests and simulation, and [`Overlay`] over an
//! on-disk base.
//!
//! An [`Overlay`] writes only to a memtable; the Raft log provides durability. Periodically the shell freezes the
//! memtable and flushes it to the base in the background, while a new memtable takes writes. A crash loses the
//! memtables, and the log is replayed from the base's index.

use std::any::Any;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// Keys with their values, ascending.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// An ordered store that can be read. An implementation over a disk stops the process when the disk fails: the state
/// machine has no way to continue without its state.
pub trait BaseKv: Any {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;

    /// At most `limit` pairs with `from <= key < to`, ascending.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs;

    /// Calls `read` once with the value of a key, without copying it where the store can.
    fn view(&self, key: &[u8], read: &mut dyn FnMut(Option<&[u8]>)) {
        read(self.get(key).as_deref())
    }
}

/// An ordered store that can be written.
pub trait Kv: BaseKv {
    fn put(&mut self, key: &[u8], value: Vec<u8>);
    fn delete(&mut self, key: &[u8]);
}

impl dyn Kv {
    /// Applies `read` to the value of a key, in place.
    pub(crate) fn map_value<R>(&self, key: &[u8], read: impl Fn(&[u8]) -> R) -> Option<R> {
        let mut result = None;
        self.view(key, &mut |value| result = value.map(&read));
        result
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.map_value(key, |_| ()).is_some()
    }

    /// The first `limit` rows of a table.
    pub(crate) fn scan_table(&self, table: u8, limit: usize) -> Pairs {
        self.scan(&[table], &[table + 1], limit)
    }

    /// The first `limit` rows whose keys begin with `prefix`.
    pub(crate) fn scan_prefix(&self, prefix: &[u8], limit: usize) -> Pairs {
        self.scan(prefix, &super::keys::after(prefix), limit)
    }
}

impl std::fmt::Debug for dyn Kv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Kv").finish_non_exhaustive()
    }
}

impl<B: BaseKv + ?Sized> BaseKv for Box<B> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        B::get(self, key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
        B::scan(self, from, to, limit)
    }

    fn view(&self, key: &[u8], read: &mut dyn FnMut(Option<&[u8]>)) {
        B::view(self, key, read);
    }
}

/// Longest key kept inside [`Key`].
const KEY_INLINE_MAX: usize = 30;

/// A key in memory. Nearly all are stored inline, so that a search compares them without a cache miss each.
#[derive(Clone)]
enum Key {
    /// Length, and bytes that are padded with zeros.
    Inline(u8, [u8; KEY_INLINE_MAX]),
    Heap(Box<[u8]>),
}

const _: () = assert!(size_of::<Key>() == 32);

impl Key {
    #[inline]
    fn as_slice(&self) -> &[u8] {
        match self {
            Key::Inline(length, bytes) => &bytes[..usize::from(*length)],
            Key::Heap(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for Key {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        if bytes.len() > KEY_INLINE_MAX {
            return Key::Heap(bytes.into());
        }
        let mut inline = [0; KEY_INLINE_MAX];
        inline[..bytes.len()].copy_from_slice(bytes);
        Key::Inline(bytes.len() as u8, inline)
    }
}

impl std::borrow::Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_slice()
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let (Key::Inline(length, bytes), Key::Inline(other_length, other_bytes)) = (self, other) else {
            return self.as_slice().cmp(other.as_slice());
        };
        // Two overlapping words give the order of the slices without a call of `memcmp`.
        let word = |bytes: &[u8; KEY_INLINE_MAX], at: usize| {
            u128::from_be_bytes(bytes[at..at + size_of::<u128>()].try_into().expect("sixteen bytes"))
        };
        let by_word = |at| word(bytes, at).cmp(&word(other_bytes, at));
        by_word(0).then_with(|| by_word(KEY_INLINE_MAX - size_of::<u128>())).then(length.cmp(other_length))
    }
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.as_slice().fmt(f)
    }
}

/// A store in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemKv {
    map: BTreeMap<Key, Vec<u8>>,
}

impl MemKv {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn len(&self) -> usize {
        self.map.len()
    }

    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Bytes of all keys and values.
    pub fn size_bytes(&self) -> usize {
        self.map.iter().map(|(key, value)| key.as_slice().len() + value.len()).sum()
    }
}

impl FromIterator<(Vec<u8>, Vec<u8>)> for MemKv {
    fn from_iter<I: IntoIterator<Item = (Vec<u8>, Vec<u8>)>>(pairs: I) -> Self {
        Self { map: pairs.into_iter().map(|(key, value)| (Key::from(key.as_slice()), value)).collect() }
    }
}

impl BaseKv for MemKv {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.map.get(&Key::from(key)).cloned()
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
        if from >= to {
            return Vec::new();
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let pairs = self.map.range::<[u8], _>(range).take(limit);
        pairs.map(|(key, value)| (key.as_slice().to_vec(), value.clone())).collect()
    }

    fn view(&self, key: &[u8], read: &mut dyn FnMut(Option<&[u8]>)) {
        read(self.map.get(&Key::from(key)).map(Vec::as_slice))
    }
}

impl Kv for MemKv {
    fn put(&mut self, key: &[u8], value: Vec<u8>) {
        self.map.insert(Key::from(key), value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.map.remove(&Key::from(key));
    }
}

/// Changes not yet in the base; `None` is a deletion.
pub type Memtable = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// A memtable over a base. Reads consult the active memtable, then the frozen one, then the base.
#[derive(Debug)]
pub struct Overlay<B> {
    /// One tree for each [`table_of`]. Most lookups are in small or empty tables, and need not search the large ones.
    active: Vec<BTreeMap<Key, Option<Vec<u8>>>>,
    active_bytes: usize,
    frozen: Option<Arc<Memtable>>,
    base: B,
    operations: Cell<u64>,
}

/// The first byte of a key. Keys of a lower table come first.
fn table_of(key: &[u8]) -> usize {
    key.first().copied().map_or(0, usize::from)
}

/// Smallest page asked of the base by a scan.
const BASE_PAGE_MIN: usize = 16;
/// Largest page asked of the base by a scan.
const BASE_PAGE_MAX: usize = 4096;

impl<B: BaseKv> Overlay<B> {
    /// An empty memtable over `base`.
    pub fn new(base: B) -> Self {
        let active = vec![BTreeMap::new(); 1 << u8::BITS];
        Self { active, active_bytes: 0, frozen: None, base, operations: Cell::new(0) }
    }

    /// Keys that were read or written so far: a measure of work that needs no clock.
    pub fn operations(&self) -> u64 {
        self.operations.get()
    }

    fn count_operation(&self) {
        self.operations.set(self.operations.get() + 1);
    }

    pub fn base(&self) -> &B {
        &self.base
    }

    /// The base, for the flush.
    pub fn base_mut(&mut self) -> &mut B {
        &mut self.base
    }

    /// Bytes written to the active memtable since the last freeze.
    pub fn active_bytes(&self) -> usize {
        self.active_bytes
    }

    /// True between [`Overlay::freeze`] and [`Overlay::flushed`].
    pub fn is_flushing(&self) -> bool {
        self.frozen.is_some()
    }

    /// Sets the active memtable aside and begins a new one. The caller writes what it gets to the base, atomically, and
    /// then calls [`Overlay::flushed`]. One at a time.
    pub fn freeze(&mut self) -> Arc<Memtable> {
        assert!(self.frozen.is_none(), "the memtable frozen before is still being flushed");
        let changes = self.active.iter_mut().flat_map(std::mem::take);
        let frozen = Arc::new(changes.map(|(key, value)| (key.as_slice().to_vec(), value)).collect());
        self.active_bytes = 0;
        self.frozen = Some(Arc::clone(&frozen));
        frozen
    }

    /// Drops both memtables: the base was replaced as a whole.
    pub fn discard(&mut self) {
        self.active.iter_mut().for_each(BTreeMap::clear);
        self.active_bytes = 0;
        self.frozen = None;
    }

    /// The frozen memtable is in the base.
    pub fn flushed(&mut self) {
        assert!(self.frozen.take().is_some(), "nothing was frozen");
    }

    /// What the memtables say of a key: nothing, a deletion, or a value.
    fn cached(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.count_operation();
        let found = self.active[table_of(key)].get(&Key::from(key)).or_else(|| self.frozen.as_ref()?.get(key));
        found.map(Option::as_deref)
    }

    fn record(&mut self, key: &[u8], value: Option<Vec<u8>>) {
        self.count_operation();
        self.active_bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        self.active[table_of(key)].insert(Key::from(key), value);
    }
}

/// Pages through the base.
struct Pager<'a, B> {
    base: &'a B,
    page: VecDeque<(Vec<u8>, Vec<u8>)>,
    from: Vec<u8>,
    to: &'a [u8],
    size: usize,
    done: bool,
}

impl<B: BaseKv> Pager<'_, B> {
    fn peek(&mut self) -> Option<&[u8]> {
        if self.page.is_empty() && !self.done {
            let page = self.base.scan(&self.from, self.to, self.size);
            self.done = page.len() < self.size;
            if let Some((last, _)) = page.last() {
                self.from.clone_from(last);
                self.from.push(0);
            }
            self.page = page.into();
        }
        self.page.front().map(|(key, _)| key.as_slice())
    }
}

impl<B: BaseKv> BaseKv for Overlay<B> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        match self.cached(key) {
            Some(value) => value.map(<[u8]>::to_vec),
            None => self.base.get(key),
        }
    }

    fn view(&self, key: &[u8], read: &mut dyn FnMut(Option<&[u8]>)) {
        match self.cached(key) {
            Some(value) => read(value),
            None => self.base.view(key, read),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Pairs {
        let mut result = Vec::new();
        if from >= to || limit == 0 {
            return result;
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let tables = &self.active[table_of(from)..=table_of(to)];
        let first = Key::from(from);
        let end = Key::from(to);
        let mut active = tables.iter().flat_map(|table| table.range::<Key, _>(&first..&end)).peekable();
        let empty = Memtable::new();
        let mut frozen = self.frozen.as_deref().unwrap_or(&empty).range::<[u8], _>(range).peekable();
        let size = limit.clamp(BASE_PAGE_MIN, BASE_PAGE_MAX);
        let mut pager = Pager { base: &self.base, page: VecDeque::new(), from: from.to_vec(), to, size, done: false };
        while result.len() < limit {
            self.count_operation();
            let keys = [
                active.peek().map(|(key, _)| key.as_slice()),
                frozen.peek().map(|(key, _)| key.as_slice()),
                pager.peek(),
            ];
            let Some(key) = keys.into_iter().flatten().min().map(Key::from) else { break };
            let key = key.as_slice();
            let from_base = pager.page.pop_front_if(|(front, _)| *front == key).map(|(_, value)| Some(value));
            let from_frozen = frozen.next_if(|(front, _)| **front == key).map(|(_, value)| value.clone());
            let from_active = active.next_if(|(front, _)| front.as_slice() == key).map(|(_, value)| value.clone());
            if let Some(Some(value)) = from_active.or(from_frozen).or(from_base) {
                result.push((key.to_vec(), value));
            }
        }
        result
    }
}

impl<B: BaseKv> Kv for Overlay<B> {
    fn put(&mut self, key: &[u8], value: Vec<u8>) {
        self.record(key, Some(value));
    }

    fn delete(&mut self, key: &[u8]) {
        self.record(key, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_stdx::Rng;

    #[test]
    fn keys_are_ordered_as_their_bytes() {
        let mut keys = vec![Vec::new()];
        for length in 1..KEY_INLINE_MAX + 3 {
            keys.push(vec![0; length]);
            keys.extend((0..length).map(|at| (0..length).map(|place| 200 * u8::from(place == at)).collect()));
        }
        for (one, other) in keys.iter().flat_map(|one| keys.iter().map(move |other| (one, other))) {
            assert_eq!(Key::from(&one[..]).cmp(&Key::from(&other[..])), one.cmp(other), "{one:?} {other:?}");
        }
    }

    /// Keys of the first table, the last and two neighbors, and now and then a shorter one.
    fn draw_key(rng: &mut Rng) -> Vec<u8> {
        let key = [[0, b'k', b'l', u8::MAX][rng.below(4) as usize], rng.below(20) as u8];
        key[..rng.below(20).min(2) as usize].to_vec()
    }

    /// Random writes, freezes and flushes: an overlay reads as a plain map does.
    #[test]
    fn an_overlay_reads_as_a_plain_map_through_freezes_and_flushes() {
        for seed in 0..50 {
            let mut rng = Rng::new(seed);
            let mut model = MemKv::new();
            let mut overlay = Overlay::new(MemKv::new());
            let mut pending: Option<Arc<Memtable>> = None;
            for _ in 0..600 {
                let key = draw_key(&mut rng);
                match rng.below(10) {
                    0..4 => {
                        let value = rng.next_u64().to_le_bytes().to_vec();
                        model.put(&key, value.clone());
                        overlay.put(&key, value);
                    }
                    4..6 => {
                        model.delete(&key);
                        overlay.delete(&key);
                    }
                    6 if pending.is_none() => pending = Some(overlay.freeze()),
                    7 => {
                        if let Some(frozen) = pending.take() {
                            for (key, value) in frozen.iter() {
                                match value {
                                    Some(value) => overlay.base_mut().put(key, value.clone()),
                                    None => overlay.base_mut().delete(key),
                                }
                            }
                            overlay.flushed();
                        }
                    }
                    8 => assert_eq!(model.get(&key), overlay.get(&key)),
                    _ => {
                        let from = draw_key(&mut rng);
                        let to = draw_key(&mut rng);
                        let limit = rng.below(40) as usize;
                        assert_eq!(model.scan(&from, &to, limit), overlay.scan(&from, &to, limit));
                    }
                }
            }
        }
    }
}
