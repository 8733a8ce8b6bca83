//! The memory regions that the front end shares.

use crate::error::{Error, Result, require};
use crate::message::Message;
use std::fs::File;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use vm_memory::{
    ByteValued, Bytes, FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion,
    GuestRegionMmap, MmapRegion, VolatileMemory,
};

/// As many as QEMU uses at most.
pub(crate) const REGIONS_MAX: usize = 512;
/// Bytes that describe a region in a message.
pub(crate) const DESCRIPTION_SIZE: usize = 32;

/// Guest memory at one moment. A request keeps its regions mapped until it ends.
pub(crate) type Memory = Rc<GuestMemoryMmap<()>>;

struct Region {
    guest_address: u64,
    size: u64,
    /// Its address in the front end's process, by which rings are given.
    user_address: u64,
    mapping: Arc<GuestRegionMmap<()>>,
}

#[derive(Default)]
pub(crate) struct Regions(Vec<Region>);

impl Regions {
    /// Maps the region that is described at `offset` of the message.
    pub fn add(&mut self, message: &mut Message, offset: usize) -> Result<()> {
        require(self.0.len() < REGIONS_MAX, "there are too many memory regions")?;
        let guest_address = message.u64(offset)?;
        let size = message.u64(offset + 8)?;
        let user_address = message.u64(offset + 16)?;
        let file_offset = message.u64(offset + 24)?;
        let mapping = GuestRegionMmap::new(map(message.file()?, file_offset, size)?, GuestAddress(guest_address));
        let mapping = Arc::new(mapping.ok_or(Error::Protocol("a memory region ends beyond the address space"))?);
        self.0.push(Region { guest_address, size, user_address, mapping });
        self.0.sort_by_key(|region| region.guest_address);
        Ok(())
    }

    /// Forgets the region that is described at `offset` of the message.
    pub fn remove(&mut self, message: &Message, offset: usize) -> Result<()> {
        let removed = (message.u64(offset)?, message.u64(offset + 8)?);
        self.0.retain(|region| (region.guest_address, region.size) != removed);
        Ok(())
    }

    pub fn memory(&self) -> Result<Memory> {
        if self.0.is_empty() {
            return Ok(Rc::new(GuestMemoryMmap::new()));
        }
        let mappings = self.0.iter().map(|region| Arc::clone(&region.mapping)).collect();
        GuestMemoryMmap::from_arc_regions(mappings).map(Rc::new).map_err(|_| Error::Protocol("memory regions overlap"))
    }

    /// The guest address of an address in the front end's process.
    pub fn translate(&self, user_address: u64) -> Result<u64> {
        let within = |region: &Region| {
            let offset = user_address.checked_sub(region.user_address).filter(|offset| *offset < region.size)?;
            Some(region.guest_address + offset)
        };
        self.0.iter().find_map(within).ok_or(Error::Protocol("a ring is outside the shared memory"))
    }
}

/// A part of a ring. It lies within one region, so its guest address is resolved only once.
pub(crate) struct Area {
    mapping: Arc<MmapRegion<()>>,
    start: usize,
}

impl Area {
    pub fn new(memory: &Memory, address: u64) -> Result<Self> {
        let region = memory.find_region(GuestAddress(address));
        let region = region.ok_or(Error::Protocol("a ring is outside the shared memory"))?;
        Ok(Self { mapping: region.get_mmap(), start: (address - region.start_addr().0) as usize })
    }

    #[inline]
    fn word(&self, offset: u64) -> Result<&AtomicU16> {
        Ok(self.mapping.get_atomic_ref(self.start + offset as usize)?)
    }

    #[inline]
    pub fn load(&self, offset: u64) -> Result<u16> {
        Ok(u16::from_le(self.word(offset)?.load(Ordering::Acquire)))
    }

    #[inline]
    pub fn store(&self, offset: u64, value: u16) -> Result<()> {
        self.word(offset)?.store(value.to_le(), Ordering::Release);
        Ok(())
    }

    #[inline]
    pub fn read<T: ByteValued>(&self, offset: u64) -> Result<T> {
        Ok(self.mapping.get_ref(self.start + offset as usize)?.load())
    }

    #[inline]
    pub fn write<T: ByteValued>(&self, offset: u64, value: T) -> Result<()> {
        self.mapping.get_ref(self.start + offset as usize)?.store(value);
        Ok(())
    }
}

/// Reads a value that need not be aligned. One that spans two regions takes longer.
#[inline]
pub(crate) fn read_value<T: ByteValued>(memory: &Memory, address: u64) -> Result<T> {
    match memory.get_slice(GuestAddress(address), size_of::<T>()) {
        Ok(slice) => Ok(slice.get_ref(0)?.load()),
        Err(_) => Ok(memory.read_obj(GuestAddress(address))?),
    }
}

/// Fills `out` from guest memory.
#[inline]
pub(crate) fn read(memory: &Memory, address: u64, out: &mut [u8]) -> Result<()> {
    match memory.get_slice(GuestAddress(address), out.len()) {
        Ok(slice) => _ = slice.copy_to(out),
        Err(_) => memory.read_slice(out, GuestAddress(address))?,
    }
    Ok(())
}

/// Writes `bytes` as far as guest memory reaches, and returns their number.
#[inline]
pub(crate) fn write(memory: &Memory, address: u64, bytes: &[u8]) -> Result<usize> {
    match memory.get_slice(GuestAddress(address), bytes.len()) {
        Ok(slice) => {
            slice.copy_from(bytes);
            Ok(bytes.len())
        }
        Err(_) => Ok(memory.write(bytes, GuestAddress(address))?),
    }
}

/// Maps part of a file. An access beyond the end of the file would end this process with SIGBUS.
pub(crate) fn map(file: File, offset: u64, size: u64) -> Result<MmapRegion<()>> {
    let metadata = file.metadata()?;
    let end = offset.checked_add(size);
    let fits = end.is_some_and(|end| !metadata.is_file() || end <= metadata.len());
    require(fits, "a shared region is larger than its file")?;
    Ok(MmapRegion::from_file(FileOffset::new(file, offset), size as usize).map_err(io::Error::other)?)
}
