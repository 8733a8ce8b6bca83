//! A chain as it was at one moment: the layers under a lease, then the frozen ones.

use super::{FrozenStack, Windows};
use crate::Error;
use crate::blocks::{self, BlockSet, Blocks, PIECE, REGION, Stored, WINDOW, WhiteoutPage};
use crate::open_layer::OpenLayer;
use cairn_env::Buf;
use futures::future::try_join_all;
use std::cell::RefCell;
use std::rc::Rc;

/// The parts of a read that are known, by first block, in any order.
#[derive(Default)]
pub(super) struct Gathered(RefCell<Vec<(u64, Buf)>>);

impl Gathered {
    pub(super) fn take_zeros(&self, blocks: Blocks) {
        self.0.borrow_mut().push((blocks.start, blocks::zeros(&blocks)));
    }

    /// Takes the stored blocks of a layer, and adds to `absent` those that it does not have.
    pub(super) fn take_stored(&self, first: u64, stored: &Buf, marker: Option<&Buf>, absent: &mut Vec<Blocks>) {
        for (kind, blocks, data) in blocks::runs(first, stored, marker) {
            match kind {
                Stored::Absent => absent.push(blocks),
                Stored::Zeroed => self.take_zeros(blocks),
                Stored::Data => self.0.borrow_mut().push((blocks.start, data)),
            }
        }
    }

    /// Takes the absent blocks that are whited out, and returns the others.
    pub(super) fn take_whiteouts(&self, page: &WhiteoutPage, absent: Vec<Blocks>) -> Vec<Blocks> {
        if page.stored().is_none() {
            return absent;
        }
        let mut rest = Vec::new();
        for (is_covered, run) in absent.into_iter().flat_map(|run| page.runs(run)) {
            if is_covered { self.take_zeros(run) } else { rest.push(run) }
        }
        rest
    }
}

#[derive(Clone)]
pub(crate) struct View {
    /// The head, and the old head while it is closing. Empty for a snapshot.
    pub open: Vec<Rc<OpenLayer>>,
    pub frozen: Rc<FrozenStack>,
    /// The marker block; absent for a plain volume.
    pub marker: Option<Buf>,
}

impl View {
    /// What users see in `blocks`, in order.
    pub(crate) async fn read(&self, blocks: Blocks) -> Result<Vec<Buf>, Error> {
        let gathered = Gathered::default();
        if blocks.start / PIECE == (blocks.end - 1) / PIECE {
            self.read_piece(blocks, &gathered).await?;
        } else {
            try_join_all(blocks::split(blocks, PIECE).map(|piece| self.read_piece(piece, &gathered))).await?;
        }
        let mut parts = gathered.0.into_inner();
        parts.sort_unstable_by_key(|(first, _)| *first);
        Ok(parts.into_iter().map(|(_, data)| data).collect())
    }

    async fn read_piece(&self, blocks: Blocks, gathered: &Gathered) -> Result<(), Error> {
        let marker = self.marker.as_ref();
        let mut missing = vec![blocks];
        for layer in &self.open {
            let mut wanted = Vec::new();
            let mut absent = Vec::new();
            for run in missing {
                for (may_have, run) in layer.may_have(run).await? {
                    if may_have { wanted.push(run) } else { absent.push(run) }
                }
            }
            let stored = try_join_all(wanted.iter().map(|run| layer.read(run.clone()))).await?;
            wanted
                .iter()
                .zip(stored)
                .for_each(|(run, data)| gathered.take_stored(run.start, &data, marker, &mut absent));
            let Some(first) = absent.first() else { return Ok(()) };
            missing = gathered.take_whiteouts(&layer.whiteouts(first.start).await?, absent);
        }
        match &missing[..] {
            [only] => self.frozen.read(only.clone(), marker, gathered).await,
            _ => try_join_all(missing.into_iter().map(|run| self.frozen.read(run, marker, gathered))).await.map(drop),
        }
    }

    /// True when these blocks of one granule are known to read as zeros where the head lacks them.
    pub(crate) async fn shows_nothing_below(&self, blocks: Blocks) -> Result<bool, Error> {
        let look = async {
            let is_hidden = self.open[0].whiteouts(blocks.start).await?.runs(blocks.clone()).all(|(is_set, _)| is_set);
            // An unfinished merge may have copied the head's blocks to the layer below.
            let is_known = self.open.len() == 1 && self.frozen.is_settled();
            Ok(is_hidden || (is_known && self.frozen.allocated(blocks).await?.is_empty()))
        };
        look.await.or_else(|error: Error| if error.is_damaged() { Ok(false) } else { Err(error) })
    }

    /// The parts of `blocks` in which the head needs whiteouts to hide the layers below it.
    pub(crate) async fn used_below(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let is_known = self.open.len() == 1 && self.frozen.is_settled();
        // A small range is not worth the lookup.
        if blocks.end - blocks.start < if is_known { REGION } else { WINDOW } {
            return Ok([blocks].into());
        }
        if !is_known {
            return self.used_anywhere(blocks).await;
        }
        let mut used = BlockSet::new();
        let mut windows = Windows::within(blocks);
        while let Some(window) = windows.next(self.frozen.layers()).await? {
            used.insert(window);
        }
        Ok(used)
    }

    /// An unfinished job may copy any block of the chain, also one of the head, to a layer below.
    async fn used_anywhere(&self, mut rest: Blocks) -> Result<BlockSet, Error> {
        let mut used = BlockSet::new();
        while !rest.is_empty() {
            let first = self.hole_end(rest.clone()).await?;
            if first >= rest.end {
                break;
            }
            let start = first / WINDOW * WINDOW;
            used.insert(start.max(rest.start)..(start + WINDOW).min(rest.end));
            rest.start = start + WINDOW;
        }
        Ok(used)
    }

    /// A lower bound of the end of the hole at the start of `blocks`.
    pub(crate) async fn hole_end(&self, mut blocks: Blocks) -> Result<u64, Error> {
        if let Some(window) = Windows::within(blocks.clone()).next(self.frozen.layers()).await? {
            blocks.end = window.start;
        }
        for layer in &self.open {
            blocks.end = layer.hole_end(blocks.clone()).await?;
        }
        Ok(blocks.end)
    }

    /// An upper bound of the blocks within one window that are not zeros.
    pub(crate) async fn allocated(&self, blocks: Blocks) -> Result<BlockSet, Error> {
        let mut allocated = self.frozen.allocated(blocks.clone()).await?;
        for layer in self.open.iter().rev() {
            allocated = layer.footprint(blocks.clone()).await?.over(allocated);
        }
        Ok(allocated)
    }
}
