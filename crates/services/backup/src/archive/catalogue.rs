//! A sorted map in a tree of immutable pages. Changes wait in memory, and a flush rewrites only the pages that they
//! touch. Pages are split but never joined; one that loses all its rows goes.

use crate::format::{CataloguePage, Content, Reference, Row, RowRef, Value};
use crate::objects::{Class, Objects};
use crate::storage::REQUESTS_MAX;
use crate::tree::Uploader;
use crate::{Error, Result};
use cairn_types::Timestamp;
use futures::future::{LocalBoxFuture, join_all};
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

/// Bytes of a page after a split. It is split when it has half as many more.
const PAGE_SIZE: usize = 64 << 10;
const CACHE_SIZE_MAX: usize = 24 << 20;
/// The memory of changes at which they should be flushed, and what each takes beside its key and its value.
const CHANGES_SIZE_MAX: usize = 16 << 20;
const CHANGE_OVERHEAD: usize = 200;
/// Changes that one step of a scan examines.
const SCANNED_CHANGES_MAX: usize = 16_384;

/// A key, and its new value or none.
pub(crate) type RowChange = (Vec<u8>, Option<Value>);
/// The value of a key, or the damage that hides it.
pub(crate) type Found = Result<Option<Value>, String>;

/// A page, and what its parent says about it.
struct Branch {
    object: Reference,
    /// Its level and its first key. None for the root.
    start: Option<(u8, Vec<u8>)>,
    /// The first key of the next page.
    end: Option<Vec<u8>>,
}

impl Branch {
    fn root(object: Reference) -> Self {
        Self { object, start: None, end: None }
    }

    fn child(&self, page: &CataloguePage, index: usize) -> Self {
        let RowRef { key, content: Content::Page(object), .. } = page.row(index) else {
            unreachable!("only a leaf has other rows")
        };
        let end = if index + 1 < page.count() { Some(page.row(index + 1).key.to_vec()) } else { self.end.clone() };
        Self { object, start: Some((page.level() - 1, key.to_vec())), end }
    }

    /// So no page is reached twice, and a scan always advances.
    fn fits(&self, page: &CataloguePage) -> bool {
        self.start.as_ref().is_none_or(|(level, key)| page.level() == *level && page.row(0).key == &key[..])
            && self.end.as_ref().is_none_or(|end| page.row(page.count() - 1).key < &end[..])
    }
}

/// The pages that were used lately. When the recent ones fill half of it, the older ones go.
#[derive(Default)]
struct Cache {
    recent: BTreeMap<(Timestamp, u64), Rc<CataloguePage>>,
    recent_size: usize,
    older: BTreeMap<(Timestamp, u64), Rc<CataloguePage>>,
}

impl Cache {
    fn get(&mut self, object: Reference) -> Option<Rc<CataloguePage>> {
        let key = (object.time_ns, object.number);
        match self.older.remove(&key) {
            Some(page) => Some(self.insert(object, page)),
            None => self.recent.get(&key).cloned(),
        }
    }

    fn insert(&mut self, object: Reference, page: Rc<CataloguePage>) -> Rc<CataloguePage> {
        if self.recent_size > CACHE_SIZE_MAX / 2 {
            self.older = std::mem::take(&mut self.recent);
            self.recent_size = 0;
        }
        self.recent_size += page.memory_size();
        self.recent.insert((object.time_ns, object.number), Rc::clone(&page));
        page
    }
}

pub(crate) struct Catalogue<'a> {
    objects: &'a Objects,
    /// None while it has no rows.
    root: Option<Reference>,
    changes: BTreeMap<Vec<u8>, Option<Value>>,
    changes_size: usize,
    cache: RefCell<Cache>,
    /// Pages that only an earlier flush of this backup needs.
    replaced: RefCell<Vec<Reference>>,
    pub page_size: usize,
}

/// Children of a page that are worked on at once.
fn width(page: &CataloguePage) -> usize {
    if page.level() == 1 { REQUESTS_MAX } else { 1 }
}

/// Divides rows evenly among pages of about `page_size` bytes.
fn divide<'r, 'a>(rows: &'r [RowRef<'a>], page_size: usize) -> Vec<&'r [RowRef<'a>]> {
    let total = rows.iter().map(|row| row.size()).sum::<usize>();
    let share = if total <= page_size * 3 / 2 { total } else { total.div_ceil(total.div_ceil(page_size)) };
    let mut pages = Vec::new();
    let mut start = 0;
    let mut size = 0;
    for (index, row) in rows.iter().enumerate() {
        size += row.size();
        // With two rows in a page, each level has fewer pages than the one below.
        if (size >= share && index > start) || index + 1 == rows.len() {
            pages.push(&rows[start..=index]);
            start = index + 1;
            size = 0;
        }
    }
    pages
}

impl<'a> Catalogue<'a> {
    pub fn new(objects: &'a Objects, root: Option<Reference>) -> Self {
        let (changes, cache, replaced) = Default::default();
        Self { objects, root, changes, changes_size: 0, cache, replaced, page_size: PAGE_SIZE }
    }

    pub fn set(&mut self, key: Vec<u8>, value: Option<Value>) {
        self.changes_size += key.len() + value.as_ref().map_or(0, |it| it.bytes.len()) + CHANGE_OVERHEAD;
        self.changes.insert(key, value);
    }

    /// True when it is time for a flush.
    pub fn is_full(&self) -> bool {
        self.changes_size >= CHANGES_SIZE_MAX
    }

    async fn load(&self, branch: &Branch) -> Result<Rc<CataloguePage>> {
        let cached = self.cache.borrow_mut().get(branch.object);
        let page = match cached {
            Some(page) => page,
            None => {
                let page = Rc::new(self.objects.catalogue_page(branch.object).await?);
                self.cache.borrow_mut().insert(branch.object, page)
            }
        };
        if branch.fits(&page) { Ok(page) } else { Err(self.objects.misfit(branch.object)) }
    }

    pub async fn get(&self, key: Vec<u8>) -> Result<Option<Value>> {
        Ok(self.get_many(&[key]).await?.pop().flatten())
    }

    pub async fn get_many(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<Value>>> {
        self.lookup(keys).await?.into_iter().map(|found| found.map_err(Error::Damaged)).collect()
    }

    /// As [`Catalogue::get_many`], but a damaged page affects only its own keys. Each page is read once.
    pub async fn lookup(&self, keys: &[Vec<u8>]) -> Result<Vec<Found>> {
        let mut all: Vec<Found> = keys.iter().map(|key| Ok(self.changes.get(key).cloned().flatten())).collect();
        let mut order = Vec::from_iter((0..keys.len()).filter(|index| !self.changes.contains_key(&keys[*index])));
        let Some(root) = self.root.filter(|_| !order.is_empty()) else { return Ok(all) };
        order.sort_by_key(|index| &keys[*index]);
        let sorted = Vec::from_iter(order.iter().map(|index| &keys[*index][..]));
        for (index, found) in order.into_iter().zip(self.search(Branch::root(root), &sorted).await?) {
            all[index] = found;
        }
        Ok(all)
    }

    fn search<'b>(&'b self, branch: Branch, keys: &'b [&'b [u8]]) -> LocalBoxFuture<'b, Result<Vec<Found>>> {
        Box::pin(async move {
            let page = match self.load(&branch).await {
                Err(Error::Damaged(why)) => return Ok(vec![Found::Err(why); keys.len()]),
                page => page?,
            };
            if page.level() == 0 {
                let find = |key: &[u8]| Some(page.row(page.index_of(key))).filter(|row| row.key == key);
                return Ok(keys.iter().map(|key| Found::Ok(find(key).map(RowRef::value))).collect());
            }
            let runs = keys.chunk_by(|one, other| page.index_of(one) == page.index_of(other));
            let searches = Vec::from_iter(runs.map(|run| self.search(branch.child(&page, page.index_of(run[0])), run)));
            stream::iter(searches).buffered(width(&page)).try_concat().await
        })
    }

    /// The first rows from `from` on and below `to`, and the key below which they are complete.
    async fn scan(&self, from: &[u8], to: &[u8]) -> Result<(Chunk, Vec<u8>)> {
        let mut rows = BTreeMap::<Vec<u8>, Value>::new();
        let mut damage = Vec::new();
        let mut end = to.to_vec();
        let mut branches = Vec::from_iter(self.root.map(Branch::root));
        while !branches.is_empty() {
            let pages = join_all(branches.iter().map(|branch| self.load(branch))).await;
            let mut below = Vec::new();
            for (branch, page) in branches.iter().zip(pages) {
                match page {
                    Err(Error::Damaged(why)) => damage.push(why),
                    Err(error) => return Err(error),
                    Ok(page) if page.level() == 0 => {
                        let within = page.rows_from(from).take_while(|row| row.key < to);
                        rows.extend(within.map(|row| (row.key.to_vec(), row.value())));
                    }
                    Ok(page) => {
                        let within = (page.index_of(from)..page.count()).take_while(|index| page.row(*index).key < to);
                        below.extend(within.take(width(&page)).map(|index| branch.child(&page, index)));
                    }
                }
            }
            if let Some(limit) = below.last().and_then(|branch| branch.end.clone()) {
                end = end.min(limit);
            }
            branches = below;
        }
        let mut changes = self.changes.range::<[u8], _>((Bound::Included(from), Bound::Excluded(&end[..])));
        for (key, value) in changes.by_ref().take(SCANNED_CHANGES_MAX) {
            match value {
                Some(value) => drop(rows.insert(key.clone(), value.clone())),
                None => drop(rows.remove(key)),
            }
        }
        if let Some((next, _)) = changes.next() {
            rows.retain(|key, _| key < next);
            end.clone_from(next);
        }
        Ok((Chunk { rows: rows.into_iter().collect(), damage }, end))
    }

    /// Writes the changes, and returns the new root.
    pub async fn flush(&mut self, uploader: &Uploader) -> Result<Option<Reference>> {
        let changes = Vec::from_iter(std::mem::take(&mut self.changes));
        if std::mem::take(&mut self.changes_size) == 0 {
            return Ok(self.root);
        }
        let (mut level, mut pages) = self.merge(uploader, self.root.map(Branch::root), &changes).await?;
        while pages.len() > 1 {
            level += 1;
            let rows = Vec::from_iter(pages.iter().map(|(key, value)| value.with_key(key)));
            pages = self.write(uploader, level, &rows).await?;
        }
        self.root =
            pages.pop().and_then(|(_, it)| if let Content::Page(root) = it.content { Some(root) } else { None });
        Ok(self.root)
    }

    /// Applies changes, which ascend, to a page. Returns its level, and a row for each page that replaces it.
    fn merge<'b>(
        &'b self,
        uploader: &'b Uploader,
        branch: Option<Branch>,
        changes: &'b [RowChange],
    ) -> LocalBoxFuture<'b, Result<(u8, Vec<Row>)>> {
        Box::pin(async move {
            let Some(branch) = branch else { return self.merge_leaf(uploader, None, changes).await };
            let page = self.load(&branch).await?;
            self.replaced.borrow_mut().extend(Some(branch.object).filter(|it| it.time_ns == uploader.time));
            if page.level() == 0 {
                return self.merge_leaf(uploader, Some(&*page), changes).await;
            }
            let runs = changes.chunk_by(|one, other| page.index_of(&one.0) == page.index_of(&other.0));
            let merges = Vec::from_iter(runs.map(|run| {
                let index = page.index_of(&run[0].0);
                self.merge(uploader, Some(branch.child(&page, index)), run).map_ok(move |(_, pages)| (index, pages))
            }));
            let merged: BTreeMap<usize, Vec<Row>> =
                stream::iter(merges).buffer_unordered(width(&page)).try_collect().await?;
            let mut rows = Vec::new();
            for index in 0..page.count() {
                match merged.get(&index) {
                    Some(pages) => rows.extend(pages.iter().map(|(key, value)| value.with_key(key))),
                    None => rows.push(page.row(index)),
                }
            }
            Ok((page.level(), self.write(uploader, page.level(), &rows).await?))
        })
    }

    async fn merge_leaf(
        &self,
        uploader: &Uploader,
        page: Option<&CataloguePage>,
        changes: &[RowChange],
    ) -> Result<(u8, Vec<Row>)> {
        let is_kept = |row: &RowRef<'_>| changes.binary_search_by(|(key, _)| key[..].cmp(row.key)).is_err();
        let mut rows = Vec::from_iter(page.into_iter().flat_map(|page| page.rows()).filter(is_kept));
        rows.extend(changes.iter().filter_map(|(key, value)| Some(value.as_ref()?.with_key(key))));
        rows.sort_by_key(|row| row.key);
        Ok((0, self.write(uploader, 0, &rows).await?))
    }

    /// Returns a row for each new page.
    async fn write(&self, uploader: &Uploader, level: u8, rows: &[RowRef<'_>]) -> Result<Vec<Row>> {
        let pages = divide(rows, self.page_size).into_iter();
        let writes = Vec::from_iter(pages.map(|rows| self.write_page(uploader, level, rows)));
        stream::iter(writes).buffered(REQUESTS_MAX).try_collect().await
    }

    async fn write_page(&self, uploader: &Uploader, level: u8, rows: &[RowRef<'_>]) -> Result<Row> {
        let bytes = CataloguePage::encode(level, rows);
        let page = CataloguePage::decode(bytes.clone()).expect("a page that is written can be read");
        let object = uploader.put(Class::Index, bytes).await?;
        self.cache.borrow_mut().insert(object, Rc::new(page));
        Ok((rows[0].key.to_vec(), Value { bytes: Vec::new(), content: Content::Page(object) }))
    }

    /// Call it once the root is recorded as the checkpoint. What stays is removed by a later sweep.
    pub async fn tidy(&self) {
        let deletions = stream::iter(self.replaced.take()).map(|page| self.objects.delete(page));
        deletions.buffer_unordered(REQUESTS_MAX).count().await;
    }
}

/// Some consecutive rows, perhaps none.
pub(crate) struct Chunk {
    pub rows: Vec<Row>,
    /// What is wrong with each page among them that could not be read.
    pub damage: Vec<String>,
}

/// A position in a range of keys. The catalogue may change between its steps.
pub(crate) struct Scan {
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Scan {
    pub fn range(from: Vec<u8>, to: Vec<u8>) -> Self {
        Self { from, to }
    }

    /// The keys that begin with `prefix`, whose first byte names a table.
    pub fn prefix(prefix: Vec<u8>) -> Self {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a table is named by a letter");
        Self { to: [&prefix[..last], &[prefix[last] + 1][..]].concat(), from: prefix }
    }

    /// Passes over the keys up to this one.
    #[must_use]
    pub fn after(self, key: &[u8]) -> Self {
        Self { from: self.from.max([key, &[0][..]].concat()), to: self.to }
    }

    pub async fn next(&mut self, catalogue: &Catalogue<'_>) -> Result<Option<Chunk>> {
        if self.from >= self.to {
            return Ok(None);
        }
        let (chunk, end) = catalogue.scan(&self.from, &self.to).await?;
        assert!(end > self.from, "a scan advances");
        self.from = end;
        Ok(Some(chunk))
    }

    /// As [`Scan::next`], but damage is an error.
    pub async fn rows(&mut self, catalogue: &Catalogue<'_>) -> Result<Option<Vec<Row>>> {
        let Some(Chunk { rows, mut damage }) = self.next(catalogue).await? else { return Ok(None) };
        damage.pop().map_or(Ok(Some(rows)), |why| Err(Error::Damaged(why)))
    }
}
