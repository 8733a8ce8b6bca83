//! Reads and writes the basic types of version 4. No length in a message decides an allocation.

use super::state::StateId;
use super::status::{Outcome, Status, require};
use crate::rpc::{LAST_FRAGMENT, Reader};
use cairn_wire::mds::NAME_MAX;

/// Longest name of a client or an owner, and longest tag.
pub(super) const OPAQUE_SIZE_MAX: usize = 1024;

/// A set of attributes. The highest bit also stands for all later ones.
pub(super) type Bitmap = u128;

impl<'a> Reader<'a> {
    pub(super) fn array<const N: usize>(&mut self) -> Outcome<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(Status::BADXDR)?;
        self.0 = rest;
        Ok(*bytes)
    }

    pub(super) fn u32(&mut self) -> Outcome<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Outcome<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Also the length of an array that has at most one element.
    pub(super) fn bool(&mut self) -> Outcome<bool> {
        let word = self.u32()?;
        require(word <= 1, Status::BADXDR).map(|()| word == 1)
    }

    pub(super) fn short_opaque(&mut self) -> Outcome<&'a [u8]> {
        Some(self.opaque()?).filter(|bytes| bytes.len() <= OPAQUE_SIZE_MAX).ok_or(Status::BADXDR)
    }

    /// The owner of an open or a lock. The session names its client.
    pub(super) fn owner(&mut self) -> Outcome<&'a [u8]> {
        self.u64()?;
        self.short_opaque()
    }

    /// The name of an entry. As on a mount, it need not be UTF-8.
    pub(super) fn name(&mut self) -> Outcome<&'a [u8]> {
        let name = self.opaque()?;
        require(!name.is_empty(), Status::INVAL)?;
        require(name.len() <= NAME_MAX, Status::NAMETOOLONG)?;
        require(!matches!(name, b"." | b"..") && !name.contains(&b'/') && !name.contains(&0), Status::BADNAME)?;
        Ok(name)
    }

    pub(super) fn bitmap(&mut self) -> Outcome<Bitmap> {
        let mut bitmap = 0;
        for index in 0..self.u32()? {
            let word = Bitmap::from(self.u32()?);
            bitmap |= if index < 4 { word << (32 * index) } else { word.min(1) << (Bitmap::BITS - 1) };
        }
        Ok(bitmap)
    }

    pub(super) fn state_id(&mut self) -> Outcome<StateId> {
        Ok(StateId { sequence: self.u32()?, epoch: self.u32()?, number: self.u64()? })
    }
}

/// A message that is being written.
#[derive(Default)]
pub(super) struct Writer(pub Vec<u8>);

impl Writer {
    pub fn size(&self) -> usize {
        self.0.len()
    }

    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.u32(value.into())
    }

    pub fn pad(&mut self) -> &mut Self {
        self.0.resize(self.size().next_multiple_of(4), 0);
        self
    }

    pub fn opaque(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32).raw(bytes).pad()
    }

    pub fn bitmap(&mut self, bitmap: Bitmap) -> &mut Self {
        let count = (Bitmap::BITS - bitmap.leading_zeros()).div_ceil(32);
        (0..count).fold(self.u32(count), |out, index| out.u32((bitmap >> (32 * index)) as u32))
    }

    pub fn state_id(&mut self, id: StateId) -> &mut Self {
        self.u32(id.sequence).u32(id.epoch).u64(id.number)
    }

    /// Leaves room for a word that [`Writer::fill`] sets later.
    pub fn gap(&mut self) -> usize {
        self.u32(0).size() - 4
    }

    pub fn fill(&mut self, gap: usize, value: u32) {
        self.0[gap..gap + 4].copy_from_slice(&value.to_be_bytes());
    }

    /// Sets the first word to the record mark.
    pub fn into_record(mut self) -> Vec<u8> {
        self.fill(0, LAST_FRAGMENT | (self.size() - 4) as u32);
        self.0
    }
}
