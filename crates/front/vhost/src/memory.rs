//! The memory regions that the front end shares.

use crate::error::{Error, Result, require};
use crate::message::Message;
use std::fs::File;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap, GuestRegionMmap, MmapRegion};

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

/// Maps part of a file. An access beyond the end of the file would end this process with SIGBUS.
pub(crate) fn map(file: File, offset: u64, size: u64) -> Result<MmapRegion<()>> {
    let metadata = file.metadata()?;
    let end = offset.checked_add(size);
    let fits = end.is_some_and(|end| !metadata.is_file() || end <= metadata.len());
    require(fits, "a shared region is larger than its file")?;
    Ok(MmapRegion::from_file(FileOffset::new(file, offset), size as usize).map_err(io::Error::other)?)
}
