//! The requests that are on the short path; see [`crate::volume::lane`].

use super::part::Part;
use cairn_env::block::BlockDone;
use cairn_types::Instant;
use std::ops::Range;

/// Further requests take the long path. Each write is compared with all the others.
const REQUESTS_MAX: usize = 128;

/// One read or write, which is a single part.
pub(crate) struct Request {
    /// The key that its part gets in a fold. Its packets carry that already.
    pub part: u64,
    /// The id that its operation gets in a fold.
    pub op: u64,
    pub submitted: Instant,
    pub done: BlockDone,
    pub work: Work,
}

pub(crate) enum Work {
    Read(Read),
    Write(Box<Part>),
}

#[derive(Clone, Copy)]
pub(crate) struct Read {
    pub index: u64,
    pub first: u32,
    pub count: u32,
    pub slot: u16,
    pub version: cairn_types::ChunkVersion,
}

/// What is searched for each request and each answer. It is kept apart, so that a search touches little memory.
#[derive(Clone)]
struct Claim {
    part: u64,
    blocks: Range<u64>,
    is_write: bool,
}

#[derive(Default)]
pub(crate) struct Lane {
    /// In no order. Each has the position of its claim.
    requests: Vec<Request>,
    claims: Vec<Claim>,
    write_count: usize,
}

impl Lane {
    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.requests.len() < REQUESTS_MAX
    }

    /// True if an operation on these blocks would have to wait for one of the requests.
    #[inline]
    pub(crate) fn conflicts(&self, blocks: &Range<u64>, is_write: bool) -> bool {
        let overlaps = |claim: &Claim| claim.blocks.start < blocks.end && blocks.start < claim.blocks.end;
        (is_write || self.write_count > 0) && self.claims.iter().any(|it| overlaps(it) && (is_write || it.is_write))
    }

    #[inline]
    pub(crate) fn add(&mut self, request: Request, blocks: Range<u64>) {
        let is_write = matches!(request.work, Work::Write(_));
        self.write_count += usize::from(is_write);
        self.claims.push(Claim { part: request.part, blocks, is_write });
        self.requests.push(request);
    }

    #[inline]
    pub(crate) fn position(&self, part: u64) -> Option<usize> {
        self.claims.iter().position(|claim| claim.part == part)
    }

    #[inline]
    pub(crate) fn work(&mut self, position: usize) -> &mut Work {
        &mut self.requests[position].work
    }

    #[inline]
    pub(crate) fn remove(&mut self, position: usize) -> Request {
        self.write_count -= usize::from(self.claims.swap_remove(position).is_write);
        self.requests.swap_remove(position)
    }

    /// Empties the lane. Returns the requests with their blocks, the oldest first.
    pub(crate) fn take_all(&mut self) -> Vec<(Request, Range<u64>)> {
        self.write_count = 0;
        let mut all: Vec<_> = self.requests.drain(..).zip(self.claims.drain(..).map(|claim| claim.blocks)).collect();
        all.sort_unstable_by_key(|(request, _)| request.op);
        all
    }

    pub(crate) fn waiting_since(&self) -> Option<Instant> {
        self.requests.iter().map(|request| request.submitted).min()
    }

    /// The chunk of each of the first requests.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = u64> {
        self.requests.iter().take(4).map(|request| match &request.work {
            Work::Read(read) => read.index,
            Work::Write(part) => part.index,
        })
    }
}
