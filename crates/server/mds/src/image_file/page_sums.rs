//! Checksums of the pages of an open image. redb compares its own only when it opens one.

use cairn_stdx::checksum::crc32c;
use std::io::{Error, ErrorKind, Result};

const PAGE: usize = 4096;

/// For each page, the checksum of what was last written, or else first read; zero if neither has happened.
#[derive(Default)]
pub(super) struct PageSums(Vec<u32>);

impl PageSums {
    /// The entries of the pages that are wholly in `data`, and the checksums that it gives them.
    fn pages<'a>(&'a mut self, offset: u64, data: &'a [u8]) -> impl Iterator<Item = (&'a mut u32, u32)> {
        let first = (offset as usize).div_ceil(PAGE);
        let end = (offset as usize + data.len()).div_ceil(PAGE);
        self.0.resize(self.0.len().max(end), 0);
        let whole = data.get(first * PAGE - offset as usize..).unwrap_or_default().chunks_exact(PAGE);
        self.0[first..].iter_mut().zip(whole.map(|page| crc32c(page).max(1)))
    }

    pub fn written(&mut self, offset: u64, data: &[u8]) {
        let touched = offset as usize / PAGE..(offset as usize + data.len()).div_ceil(PAGE);
        self.0.iter_mut().take(touched.end).skip(touched.start).for_each(|sum| *sum = 0);
        self.pages(offset, data).for_each(|(known, sum)| *known = sum);
    }

    pub fn check(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        for (known, sum) in self.pages(offset, data) {
            if *known != 0 && *known != sum {
                return Err(Error::new(ErrorKind::InvalidData, format!("a page from byte {offset} on is corrupt")));
            }
            *known = sum;
        }
        Ok(())
    }

    pub fn truncate(&mut self, len: u64) {
        self.0.truncate(len as usize / PAGE);
    }
}
