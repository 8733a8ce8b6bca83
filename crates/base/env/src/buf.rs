//! Aligned, shared byte buffers: what travels from the socket to the disk and back without a copy.

use smallvec::SmallVec;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

/// Data in pieces. A single one, which is usual, takes no allocation.
pub type Bufs = SmallVec<Buf, 1>;
/// A checksum for each block. Those of up to 16 KiB take no allocation.
pub type Checksums = SmallVec<u64, 4>;

/// One aligned page. The only reason for this type is its alignment: `O_DIRECT` wants it.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(4096))]
struct Page([u8; 4096]);

/// Memory of a buffer. When the last user lets go of it, it goes to the pool of the thread.
struct Pages(Vec<Page>);

impl Drop for Pages {
    fn drop(&mut self) {
        if !self.0.is_empty() {
            pool::give(std::mem::take(&mut self.0), None);
        }
    }
}

/// Bytes that another owner keeps alive, such as memory that a second process maps too. They begin at a page.
pub type ForeignBytes = Box<dyn Deref<Target = [u8]> + Send + Sync>;

/// What the slices of a buffer share. Only one of the two has bytes.
struct Memory {
    pages: Pages,
    foreign: Option<ForeignBytes>,
}

/// A uniquely owned buffer whose start is aligned to 4096 bytes. Fill it, then [`freeze`](BufMut::freeze) it.
pub struct BufMut {
    pages: Pages,
    len: usize,
}

impl BufMut {
    /// `len` zero bytes; the capacity is rounded up to whole pages.
    pub fn zeroed(len: usize) -> Self {
        let pages = Pages(Page::new_vec_zeroed(len.div_ceil(4096)).expect("allocation of an IO buffer"));
        Self { pages, len }
    }

    /// `len` bytes of any value: memory of an earlier buffer of this thread, or zeros. For those who overwrite all of
    /// it, such as a disk or a socket: clearing a megabyte first costs as much as copying it.
    pub fn recycled(len: usize) -> Self {
        Self { pages: Pages(pool::take(len.div_ceil(4096))), len }
    }

    /// A copy of `bytes`.
    pub fn copy_from(bytes: &[u8]) -> Self {
        let mut buf = Self::recycled(bytes.len());
        buf.copy_from_slice(bytes);
        buf
    }

    /// Shares the buffer; from here on nobody changes it.
    pub fn freeze(self) -> Buf {
        Buf { start: 0, len: self.len, pages: (self.len > 0).then(|| pool::share(self.pages)) }
    }
}

impl Deref for BufMut {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        &self.pages.0.as_slice().as_bytes()[..self.len]
    }
}

impl std::ops::DerefMut for BufMut {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        let len = self.len;
        &mut self.pages.0.as_mut_slice().as_mut_bytes()[..len]
    }
}

/// Lets this thread keep up to `bytes` more of freed buffers, as far as it has had to allocate them. For a thread that
/// frees that much at once and then needs it again.
pub fn allow_reuse_of(bytes: usize) {
    pool::POOL.with_borrow_mut(|pool| pool.extra_max = bytes / 4096);
}

/// Buffers that wait for their next use. Bounded per thread; a buffer freed by another thread joins the pool there.
mod pool {
    use super::{Memory, Page, Pages};
    use std::cell::RefCell;
    use std::sync::Arc;
    use zerocopy::FromZeros;

    /// Larger buffers than this (1 MiB) are not kept.
    const CLASS_PAGES_MAX: usize = 256;
    /// Pages kept by one thread: 16 MiB.
    const KEPT_PAGES_MAX: usize = 4096;
    const CLASSES: usize = CLASS_PAGES_MAX.ilog2() as usize + 1;

    #[derive(Default)]
    pub(super) struct Pool {
        /// By the logarithm of their number of pages.
        classes: [Vec<Vec<Page>>; CLASSES],
        kept: usize,
        /// Pages that it keeps beyond [`KEPT_PAGES_MAX`]. They grow with each allocation, up to `extra_max`.
        extra: usize,
        pub extra_max: usize,
        /// Reference counts without pages, no more than pages may be kept.
        shells: Vec<Arc<Memory>>,
    }

    thread_local! {
        pub(super) static POOL: RefCell<Pool> = RefCell::default();
    }

    fn fresh(pages: usize) -> Vec<Page> {
        Page::new_vec_zeroed(pages).expect("allocation of an IO buffer")
    }

    /// At least `pages` pages.
    pub(super) fn take(pages: usize) -> Vec<Page> {
        if pages == 0 || pages > CLASS_PAGES_MAX {
            return fresh(pages);
        }
        let size = pages.next_power_of_two();
        let take = |pool: &RefCell<Pool>| {
            let pool = &mut *pool.borrow_mut();
            let taken = pool.classes[size.ilog2() as usize].pop();
            match taken {
                Some(_) => pool.kept -= size,
                None => pool.extra = (pool.extra + size).min(pool.extra_max),
            }
            taken
        };
        POOL.try_with(take).ok().flatten().unwrap_or_else(|| fresh(size))
    }

    pub(super) fn share(pages: Pages) -> Arc<Memory> {
        let Some(mut shell) = POOL.try_with(|pool| pool.borrow_mut().shells.pop()).ok().flatten() else {
            return Arc::new(Memory { pages, foreign: None });
        };
        Arc::get_mut(&mut shell).expect("only the pool has a shell").pages = pages;
        shell
    }

    /// `shell` is the emptied reference count that held the pages.
    pub(super) fn give(pages: Vec<Page>, shell: Option<Arc<Memory>>) {
        let size = pages.len();
        if !size.is_power_of_two() || size > CLASS_PAGES_MAX {
            return;
        }
        // Without a pool the thread is ending.
        let _ = POOL.try_with(|pool| {
            let pool = &mut *pool.borrow_mut();
            let class = size.ilog2() as usize;
            let kept_max = KEPT_PAGES_MAX + pool.extra;
            if pool.shells.len() < kept_max {
                pool.shells.extend(shell);
            }
            if pool.kept + size > kept_max {
                // What was in use lately is kept, the other sizes go.
                pool.classes.iter_mut().enumerate().filter(|(other, _)| *other != class).for_each(|(_, c)| c.clear());
                pool.kept = pool.classes[class].len() * size;
            }
            if pool.kept + size <= kept_max {
                pool.kept += size;
                pool.classes[class].push(pages);
            }
        });
    }
}

/// A shared, immutable slice of an aligned buffer. Cloning and slicing copy nothing.
#[derive(Clone, Default)]
pub struct Buf {
    /// None for no bytes, which are common and cost nothing.
    pages: Option<Arc<Memory>>,
    start: usize,
    len: usize,
}

impl Buf {
    /// A copy of `bytes` in a fresh aligned buffer.
    pub fn copy_from(bytes: &[u8]) -> Self {
        BufMut::copy_from(bytes).freeze()
    }

    /// Shares `bytes` without a copy. They are dropped with the last slice.
    pub fn from_foreign(bytes: ForeignBytes) -> Self {
        assert!(bytes.as_ptr().addr().is_multiple_of(4096), "foreign bytes begin at a page");
        let len = bytes.len();
        Self { pages: Some(Arc::new(Memory { pages: Pages(Vec::new()), foreign: Some(bytes) })), start: 0, len }
    }

    /// Allocates `len` zero bytes.
    pub fn zeroed(len: usize) -> Self {
        BufMut::zeroed(len).freeze()
    }

    /// The bytes `start..start + len` of this buffer, sharing its memory.
    #[inline]
    pub fn slice(&self, start: usize, len: usize) -> Self {
        assert!(start <= self.len && len <= self.len - start, "slice {start}+{len} of a buffer of {}", self.len);
        Self { pages: self.pages.clone(), start: self.start + start, len }
    }

    /// The buffer for writing again, when nobody else shares it; otherwise this one back. Spares an allocation where
    /// buffers come and go at a high rate. The bytes keep their values.
    ///
    /// # Errors
    /// The buffer itself, when it is shared, foreign or a part of another.
    pub fn try_into_mut(mut self) -> Result<BufMut, Buf> {
        match self.pages.as_mut().filter(|_| self.start == 0).and_then(Arc::get_mut) {
            Some(Memory { pages, foreign: None }) => {
                Ok(BufMut { pages: Pages(std::mem::take(&mut pages.0)), len: self.len })
            }
            _ => Err(self),
        }
    }

    /// The number of bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// True when it has no bytes.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// True when the start of this slice is aligned to 4096 bytes in memory.
    pub fn is_aligned(&self) -> bool {
        self.start.is_multiple_of(4096)
    }
}

impl Drop for Buf {
    #[inline]
    fn drop(&mut self) {
        if let Some(mut shell) = self.pages.take_if(|pages| Arc::strong_count(pages) == 1) {
            let pages = Arc::get_mut(&mut shell).map(|memory| std::mem::take(&mut memory.pages.0));
            pool::give(pages.unwrap_or_default(), Some(shell));
        }
    }
}

impl Deref for Buf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        let bytes = match self.pages.as_deref() {
            Some(Memory { pages, foreign: None }) => pages.0.as_slice().as_bytes(),
            Some(Memory { foreign: Some(bytes), .. }) => bytes,
            None => &[],
        };
        &bytes[self.start..self.start + self.len]
    }
}

impl fmt::Debug for Buf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buf({} bytes)", self.len)
    }
}

impl PartialEq for Buf {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}
impl Eq for Buf {}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 40 buffers of 1 MiB come back after they were freed together on a thread that may keep `extra` more.
    fn reused(extra: usize, is_their_source: bool) -> usize {
        pool::POOL.take();
        allow_reuse_of(extra);
        let allocate = if is_their_source { BufMut::recycled } else { BufMut::zeroed };
        [1 << 20; 40].map(allocate).iter_mut().for_each(|buf| buf[0] = 1);
        [1 << 20; 40].map(BufMut::recycled).iter().filter(|buf| buf[0] == 1).count()
    }

    #[test]
    fn a_thread_keeps_more_buffers_only_if_it_may_and_has_allocated_them() {
        assert_eq!([reused(0, true), reused(8 << 20, true), reused(64 << 20, true)], [16, 24, 40]);
        assert_eq!(reused(64 << 20, false), 16);
    }

    #[test]
    fn buffers_are_aligned_and_slices_share() {
        let mut buf = BufMut::zeroed(10_000);
        buf[5000] = 7;
        assert_eq!(buf.as_ptr().addr() % 4096, 0);
        let buf = buf.freeze();
        let part = buf.slice(4096, 4096);
        assert!(part.is_aligned() && part[904] == 7 && part.len() == 4096);
        assert!(!buf.slice(1, 2).is_aligned());
        assert!(Buf::default().is_empty());
        drop(part);
        let shared = buf.clone();
        let buf = buf.try_into_mut().err().unwrap();
        drop(shared);
        assert_eq!(buf.try_into_mut().unwrap()[5000], 7);
        assert_eq!(BufMut::recycled(9_000).freeze().len(), 9_000);
    }
}
