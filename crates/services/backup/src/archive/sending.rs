//! Sends the contents that a comparison has queued: small ones in bundles, and large ones as those of a volume.

use super::builder::{Builder, Partial, Stage};
use super::catalogue::{RowChange, Scan};
use super::left_out::{self, Tolerance};
use super::{ALONE_SIZE, GROUP_ITEMS_MAX, GROUPS_MAX, SHARED_WIDTH, malformed, round};
use crate::changes::Changes;
use crate::format::codec::{Reader, put_bytes, put_number};
use crate::format::rows::{PENDING, SPARSE};
use crate::format::{Blocks, Bundle, Content, Row, SEGMENT_SIZE, Value};
use crate::objects::Class;
use crate::storage::REQUESTS_MAX;
use crate::tree::{Tree, Uploader};
use crate::{Error, Result};
use cairn_env::block::Extent;
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, hex};
use futures::future::try_join_all;
use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use std::cell::{Cell, RefCell};
use std::ops::Range;

/// Members of one bundle that are read at once.
const READS_MAX: usize = 16;
/// Content still goes into its bundle if it is so much larger than was queued, as ciphertext is with its tags.
const GROWTH_MAX: u64 = 512;

/// A row that waits for its content.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pending {
    pub key: Vec<u8>,
    pub bytes: Vec<u8>,
    pub size: u64,
    /// Tells its source where the content is.
    pub hint: Vec<u8>,
    /// The content that it has in the base.
    pub base: Content,
}

/// A row as its source has it now.
pub(crate) struct Opened<R> {
    pub key: Vec<u8>,
    pub bytes: Vec<u8>,
    pub size: u64,
    pub reader: R,
    /// What was queued is deleted, and this is what its key leads to now.
    pub is_substitute: bool,
}

/// Where contents come from.
pub(crate) trait Source {
    type Reader;

    /// None if it no longer exists.
    async fn open(&self, pending: &Pending) -> Result<Option<Opened<Self::Reader>>>;

    /// A range within the content.
    async fn read(&self, reader: &Self::Reader, range: Range<u64>) -> Result<Vec<u8>>;

    /// The next range from `offset` on that is no hole.
    async fn data_from(&self, reader: &Self::Reader, offset: u64) -> Result<Option<Range<u64>>>;

    /// The blocks that may differ from those in the base, ascending. None if that is unknown.
    async fn changed(&self, _reader: &Self::Reader) -> Result<Option<Vec<Extent>>> {
        Ok(None)
    }
}

/// The items of one round that are not sent.
struct Unsent {
    tolerance: Tolerance,
    marks: RefCell<Vec<RowChange>>,
    vanished: Cell<u64>,
}

impl Unsent {
    async fn open<S: Source>(&self, source: &S, pending: &Pending) -> Result<Option<Opened<S::Reader>>> {
        let opened = source.open(pending).await?;
        if opened.as_ref().is_none_or(|opened| opened.is_substitute) {
            self.vanished.set(self.vanished.get() + 1);
        }
        Ok(opened)
    }

    /// Fails unless the backup can go on without the item.
    fn leave_out<T>(&self, pending: &Pending, error: Error) -> Result<Option<T>> {
        let reason = self.tolerance.excuse(error)?;
        self.marks.borrow_mut().extend(left_out::changes(&pending.key, reason));
        Ok(None)
    }
}

/// A pending row with its own key.
type Queued = (Vec<u8>, Pending);

impl Pending {
    /// Contents are sent by their `order`, which should be that in which they are cheapest to read.
    pub fn queue(self, builder: &mut Builder<'_>, order: &[u8]) {
        let mut bytes = Vec::new();
        put_number(&mut bytes, self.size);
        [&self.key, &self.bytes, &self.hint].into_iter().for_each(|field| put_bytes(&mut bytes, field));
        let content = if matches!(self.base, Content::Indexed { .. }) { self.base } else { Content::Empty };
        builder.catalogue.set([&[PENDING][..], order].concat(), Some(Value { bytes, content }));
    }

    fn decode(row: Row) -> Result<Queued> {
        let (position, value) = row;
        let mut reader = Reader(&value.bytes);
        let size = reader.number();
        let mut field = || reader.bytes().map(<[u8]>::to_vec);
        let (Some(size), Some(key), Some(bytes), Some(hint)) = (size, field(), field(), field()) else {
            return Err(malformed(&position));
        };
        Ok((position, Self { key, bytes, size, hint, base: value.content }))
    }
}

/// Divides items into those of one bundle each. What has the size of a bundle is a group by itself.
fn divide<T>(items: &[T], size_of: impl Fn(&T) -> u64) -> Vec<&[T]> {
    let mut groups = Vec::new();
    let mut start = 0;
    let mut size = 0_u64;
    for (index, item) in items.iter().enumerate() {
        size = size.saturating_add(size_of(item));
        let is_last = items.get(index + 1).is_none_or(|next| size_of(next) >= Bundle::SIZE);
        if is_last || size >= Bundle::SIZE || index + 1 - start == GROUP_ITEMS_MAX {
            groups.push(&items[start..=index]);
            start = index + 1;
            size = 0;
        }
    }
    groups
}

/// Sends all that is queued, and completes the catalogue.
pub(crate) async fn finish(builder: &mut Builder<'_>, source: &impl Source) -> Result<()> {
    send_pending(builder, source).await?;
    complete(builder).await
}

pub(crate) async fn send_pending(builder: &mut Builder<'_>, source: &impl Source) -> Result<()> {
    let mut scan = Scan::prefix(vec![PENDING]);
    let mut total = builder.state.done;
    while let Some(rows) = scan.rows(&builder.catalogue).await? {
        total = rows.iter().filter_map(|(_, value)| Reader(&value.bytes).number()).fold(total, u64::saturating_add);
    }
    builder.state.total = total;
    scan = Scan::prefix(vec![PENDING]);
    while let Some(rows) = scan.rows(&builder.catalogue).await? {
        let queued = rows.into_iter().map(Pending::decode).collect::<Result<Vec<_>>>()?;
        send_queued(builder, source, &queued).await?;
    }
    Ok(())
}

pub(crate) async fn complete(builder: &mut Builder<'_>) -> Result<()> {
    let mut scan = Scan::prefix(vec![SPARSE]);
    while let Some(rows) = scan.rows(&builder.catalogue).await? {
        for some in rows.chunks(GROUPS_MAX) {
            repack(builder, some).await?;
            builder.checkpoint_if_due().await?;
        }
    }
    builder.state.left_out = left_out::count(builder).await?;
    builder.state.stage = Stage::Complete;
    builder.checkpoint().await
}

async fn send_queued(builder: &mut Builder<'_>, source: &impl Source, queued: &[Queued]) -> Result<()> {
    let uploader = builder.uploader;
    let mut groups = divide(queued, |(_, it)| it.size.saturating_add(it.key.len() as u64)).into_iter().peekable();
    let is_alone = |group: &&[Queued]| group[0].1.size >= ALONE_SIZE;
    while groups.peek().is_some() {
        let mut sent: Vec<(&[Queued], Vec<Row>)> = Vec::new();
        let unsent = Unsent { tolerance: builder.tolerance, marks: RefCell::default(), vanished: Cell::new(0) };
        if let Some(group) = groups.next_if(is_alone) {
            let pending = &group[0].1;
            let send = async {
                let Some(opened) = unsent.open(source, pending).await? else { return Ok(None) };
                send_large(source, uploader, opened, pending.base, Some(&mut *builder)).await.map(Some)
            };
            let row = send.await.or_else(|error| unsent.leave_out(pending, error))?;
            builder.state.partial = None;
            sent.push((group, Vec::from_iter(row)));
        } else {
            let sends = round(&mut groups, is_alone)
                .map(|group| send_group(source, uploader, group, &unsent).map_ok(move |rows| (group, rows)));
            sent = stream::iter(sends).buffer_unordered(GROUPS_MAX).try_collect().await?;
        }
        builder.state.vanished += unsent.vanished.get();
        let mut changes = unsent.marks.take();
        for (group, rows) in sent {
            for (position, pending) in group {
                builder.catalogue.set(position.clone(), None);
                builder.state.done = builder.state.done.saturating_add(pending.size);
            }
            changes.extend(rows.into_iter().map(|(key, value)| (key, Some(value))));
        }
        builder.apply(changes).await?;
        builder.checkpoint_if_due().await?;
    }
    Ok(())
}

async fn send_group(source: &impl Source, uploader: &Uploader, group: &[Queued], unsent: &Unsent) -> Result<Vec<Row>> {
    let fetches = stream::iter(group).map(|(_, pending)| async move {
        fetch(source, uploader, pending, unsent).await.or_else(|error| unsent.leave_out(pending, error))
    });
    let members: Vec<Option<(Row, Vec<u8>)>> = fetches.buffered(READS_MAX).try_collect().await?;
    send_bundle(uploader, Vec::from_iter(members.into_iter().flatten())).await
}

/// Returns a row, and the bytes that its bundle is to take.
async fn fetch(
    source: &impl Source,
    uploader: &Uploader,
    pending: &Pending,
    unsent: &Unsent,
) -> Result<Option<(Row, Vec<u8>)>> {
    let Some(opened) = unsent.open(source, pending).await? else { return Ok(None) };
    if opened.size >= Bundle::SIZE || opened.size > pending.size.saturating_add(GROWTH_MAX) {
        let row = Box::pin(send_large(source, uploader, opened, pending.base, None)).await?;
        return Ok(Some((row, Vec::new())));
    }
    let content = read_exactly(source, &opened.reader, 0..opened.size).await?;
    Ok(Some(((opened.key, Value::plain(opened.bytes)), content)))
}

async fn read_exactly<S: Source>(source: &S, reader: &S::Reader, range: Range<u64>) -> Result<Vec<u8>> {
    let bytes = if range.is_empty() { Vec::new() } else { source.read(reader, range.clone()).await? };
    if bytes.len() as u64 != range.end.saturating_sub(range.start) {
        return Err(Error::refused(format!("a read of the bytes {range:?} has returned {}", bytes.len())));
    }
    Ok(bytes)
}

/// Returns the rows. Those with bytes point to the new bundle.
async fn send_bundle(uploader: &Uploader, members: Vec<(Row, Vec<u8>)>) -> Result<Vec<Row>> {
    let mut content = Bundle::default();
    let mut offsets = Vec::new();
    let mut rows = Vec::from_iter(members.iter().map(|(row, _)| row.clone()));
    for (index, ((key, _), bytes)) in members.iter().enumerate().filter(|(_, (_, bytes))| !bytes.is_empty()) {
        offsets.push((index, content.push(key, bytes), bytes.len() as u32));
    }
    drop(members);
    assert!(content.0.len() <= Bundle::SIZE_MAX, "a bundle can be read back");
    if !offsets.is_empty() {
        let bundle = uploader.put(Class::Data, content.0).await?;
        for (index, offset, size) in offsets {
            rows[index].1.content = Content::Bundled { bundle, offset, size };
        }
    }
    Ok(rows)
}

/// With a `builder` it has all requests to itself, and makes checkpoints.
async fn send_large<S: Source>(
    source: &S,
    uploader: &Uploader,
    opened: Opened<S::Reader>,
    base: Content,
    mut builder: Option<&mut Builder<'_>>,
) -> Result<Row> {
    let Opened { key, bytes, size, reader, .. } = opened;
    let (base_root, changed) = match base {
        Content::Indexed { root, .. } => source.changed(&reader).await?.map(|extents| (root, extents)).unzip(),
        _ => (None, None),
    };
    if base.size() == size && changed.as_ref().is_some_and(Vec::is_empty) {
        return Ok((key, Value { bytes, content: base }));
    }
    let row = hex::encode(&key);
    let has_base = base_root.is_some();
    let partial = builder.as_ref().and_then(|builder| builder.state.partial.clone());
    let partial = partial.filter(|it| it.row == row && it.has_base == has_base);
    let (root, start) = partial.map_or((base_root, 0), |it| (Some(it.root), it.offset));
    let mut tree = Tree::load(uploader, root).await?;
    let extents = extents_to_send(source, &reader, changed.map(|extents| (base.size(), extents)), start..size);
    let journal = builder.as_ref().map(|builder| builder.journal);
    let width = if journal.is_some() { REQUESTS_MAX } else { SHARED_WIDTH };
    let read = async |segment: u64, blocks: Blocks| read_blocks(source, &reader, size, segment, blocks).await;
    let save = async |tree: &mut Tree, offset: u64, _done: u64| {
        if let Some(builder) = &mut builder {
            let root = tree.store(uploader).await?;
            builder.state.partial = Some(Partial { row: row.clone(), has_base, root, offset });
            builder.checkpoint().await?;
            tree.tidy(uploader).await;
        }
        Ok::<_, Error>(())
    };
    let changes = Changes::new(extents, start, size.next_multiple_of(BLOCK_SIZE_U64));
    changes.send(uploader, &mut tree, read, width, || journal.is_some_and(|it| it.is_due()), save).await?;
    Ok((key, Value { bytes, content: Content::Indexed { root: tree.store(uploader).await?, size } }))
}

/// `base` is the earlier size, and what has changed since. Only the blocks that both sizes cover are taken from that.
fn extents_to_send<'a, S: Source>(
    source: &'a S,
    reader: &'a S::Reader,
    base: Option<(u64, Vec<Extent>)>,
    Range { start, end: size }: Range<u64>,
) -> LocalBoxStream<'a, Result<Vec<Extent>>> {
    let floor = |byte: u64| byte / BLOCK_SIZE_U64 * BLOCK_SIZE_U64;
    let (base_size, mut known) = base.unwrap_or_default();
    let shared = floor(base_size.min(size));
    let base_end = base_size.next_multiple_of(BLOCK_SIZE_U64);
    known.retain(|extent| extent.offset < shared);
    known.iter_mut().for_each(|extent| extent.len = extent.len.min(shared - extent.offset));
    known.push(Extent { offset: shared, len: base_end - shared, data: true });
    let seek = move |offset: u64| async move {
        let found = if offset < size { source.data_from(reader, offset).await? } else { None };
        let Some(data) = found else { return Ok::<_, Error>(None) };
        let start = floor(data.start.max(offset));
        let end = data.end.min(size).max(start + 1).next_multiple_of(BLOCK_SIZE_U64);
        Ok(Some((vec![Extent { offset: start, len: end - start, data: true }], end)))
    };
    stream::iter([Ok(known)]).chain(stream::try_unfold(base_end.max(start), seek)).boxed_local()
}

/// These blocks of a segment, one after the other. The last block of the content is filled with zeros.
async fn read_blocks<S: Source>(
    source: &S,
    reader: &S::Reader,
    size: u64,
    segment: u64,
    blocks: Blocks,
) -> Result<Vec<u8>> {
    let byte = |block: usize| (segment * SEGMENT_SIZE + (block * BLOCK_SIZE) as u64).min(size);
    let reads = blocks.runs().map(|run| read_exactly(source, reader, byte(run.start)..byte(run.end)));
    let mut content = try_join_all(reads).await?.concat();
    content.resize(blocks.count() * BLOCK_SIZE, 0);
    Ok(content)
}

/// Moves what is live in sparse bundles to new ones. It reads the target, and not the source.
async fn repack(builder: &mut Builder<'_>, sparse: &[Row]) -> Result<()> {
    let uploader = builder.uploader;
    let references = sparse.iter().map(|(key, value)| Reader(&value.bytes).reference().ok_or_else(|| malformed(key)));
    let references = references.collect::<Result<Vec<_>>>()?;
    let bundles = try_join_all(references.iter().map(|bundle| uploader.objects.bundle(*bundle))).await?;
    let mut members: Vec<(Row, Vec<u8>)> = Vec::new();
    for (bundle, content) in references.into_iter().zip(bundles) {
        let keys = Vec::from_iter(content.records().map(|(key, ..)| key.to_vec()));
        for ((key, offset, bytes), value) in content.records().zip(builder.catalogue.get_many(&keys).await?) {
            let live = value.filter(|it| it.content == Content::Bundled { bundle, offset, size: bytes.len() as u32 });
            members.extend(live.map(|value| ((key.to_vec(), value), bytes.to_vec())));
        }
    }
    let groups = divide(&members, |((key, _), bytes)| (key.len() + bytes.len()) as u64);
    let rows = try_join_all(groups.into_iter().map(|group| send_bundle(uploader, group.to_vec()))).await?;
    builder.apply(rows.into_iter().flatten().map(|(key, value)| (key, Some(value))).collect()).await?;
    sparse.iter().for_each(|(key, _)| builder.catalogue.set(key.clone(), None));
    Ok(())
}
