//! The disk as the guest sees it: features and configuration space (virtio 1.2, sections 5.2.3 and 5.2.4).

use cairn_env::block::BlockDevice;
use cairn_wire::mds::layers::ChainOf;
use std::rc::Rc;
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO,
    VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_SIZE_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

pub(crate) const SECTOR_SIZE: u64 = 512;
/// QEMU asks for one queue per virtual CPU. The protocol has 8 bits for the index.
pub(crate) const QUEUES_MAX: u16 = 256;
/// Longest read or write in bytes.
pub(crate) const TRANSFER_MAX: u64 = 32 << 20;
/// Longest discard or write-zeroes request in sectors: 1 GiB.
pub(crate) const ZERO_SECTORS_MAX: u32 = 1 << 21;
/// With the header and the status, a request fits QEMU's default queue of 128 descriptors.
const SEGMENTS_MAX: u32 = 126;
const SEGMENT_SIZE_MAX: u32 = 256 << 10;
const SECTORS_PER_BLOCK: u16 = 8;
const CONFIG_SIZE: usize = 60;

const _: () = assert!(SEGMENTS_MAX as u64 * SEGMENT_SIZE_MAX as u64 <= TRANSFER_MAX);

/// A device and what the guest is told about it.
#[derive(Clone)]
pub struct Disk {
    /// Names the disk in the log.
    pub name: String,
    /// The serial number. The guest sees its first 20 bytes.
    pub serial: String,
    /// Bytes of a logical block: 512 or 4096. Requests count in units of 512 bytes with either.
    pub sector_size: u32,
    pub device: Rc<dyn BlockDevice>,
}

impl Disk {
    /// The serial number of a volume or snapshot, which is the same on all hosts.
    pub fn serial_of(chain: ChainOf) -> String {
        match chain {
            ChainOf::Volume(volume) => format!("cairn-{}", volume.0),
            ChainOf::Layer(layer) => format!("cairn-s{}", layer.0),
        }
    }

    /// The virtio feature bits that are offered.
    pub(crate) fn features(&self) -> u64 {
        let always = [
            VIRTIO_F_VERSION_1,
            VIRTIO_RING_F_EVENT_IDX,
            VIRTIO_RING_F_INDIRECT_DESC,
            VIRTIO_BLK_F_SIZE_MAX,
            VIRTIO_BLK_F_SEG_MAX,
            VIRTIO_BLK_F_BLK_SIZE,
            VIRTIO_BLK_F_FLUSH,
            VIRTIO_BLK_F_TOPOLOGY,
            VIRTIO_BLK_F_MQ,
        ];
        let access: &[u32] = if self.device.read_only() {
            &[VIRTIO_BLK_F_RO]
        } else {
            &[VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_WRITE_ZEROES]
        };
        always.iter().chain(access).fold(0, |bits, bit| bits | (1u64 << bit))
    }

    /// `struct virtio_blk_config`: physical blocks are 4 KiB.
    pub(crate) fn config(&self) -> [u8; CONFIG_SIZE] {
        let per_physical = SECTORS_PER_BLOCK / (u64::from(self.sector_size) / SECTOR_SIZE) as u16;
        let mut config = [0; CONFIG_SIZE];
        let mut set = |offset: usize, bytes: &[u8]| config[offset..offset + bytes.len()].copy_from_slice(bytes);
        set(0, &(self.device.size() / SECTOR_SIZE).to_le_bytes()); // capacity
        set(8, &SEGMENT_SIZE_MAX.to_le_bytes()); // size_max
        set(12, &SEGMENTS_MAX.to_le_bytes()); // seg_max
        set(20, &self.sector_size.to_le_bytes()); // blk_size
        set(24, &[per_physical.ilog2() as u8]); // physical_block_exp
        set(26, &per_physical.to_le_bytes()); // min_io_size
        set(32, &[1]); // writeback
        set(34, &QUEUES_MAX.to_le_bytes()); // num_queues
        set(36, &ZERO_SECTORS_MAX.to_le_bytes()); // max_discard_sectors
        set(40, &1u32.to_le_bytes()); // max_discard_seg
        set(44, &u32::from(SECTORS_PER_BLOCK).to_le_bytes()); // discard_sector_alignment
        set(48, &ZERO_SECTORS_MAX.to_le_bytes()); // max_write_zeroes_sectors
        set(52, &1u32.to_le_bytes()); // max_write_zeroes_seg
        set(56, &[1]); // write_zeroes_may_unmap
        config
    }
}
