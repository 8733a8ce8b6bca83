//! The limits that a controller advertises and enforces.

/// Most data of one command, in bytes (MDTS). One H2CData PDU may carry as much.
pub const TRANSFER_SIZE_MAX: usize = 1 << 20;

/// Most data in a command capsule, in bytes. Such a write needs no R2T round trip.
pub const IN_CAPSULE_SIZE_MAX: usize = 64 << 10;

/// Most data of a command before a queue is connected, in bytes (Fabrics, section 7.4.3).
pub const UNCONNECTED_SIZE_MAX: usize = 8 << 10;

/// Most entries of a submission queue.
pub const QUEUE_DEPTH_MAX: u16 = 128;

/// Most I/O queues of a controller.
pub const IO_QUEUES_MAX: u16 = 8;

/// Most Asynchronous Event Requests that a host may have outstanding.
pub const EVENT_REQUESTS_MAX: u8 = 4;

/// The highest namespace id. Each namespace is an ANA group of the same number.
pub const NAMESPACE_ID_MAX: u32 = 256;

/// Longest NQN, in bytes (NVMe, section 7.9).
pub const NQN_SIZE_MAX: usize = 223;

/// Bytes of data that a session may always hold, so that other sessions cannot starve it.
pub const SESSION_MEMORY_RESERVED: usize = TRANSFER_SIZE_MAX + 3 * IN_CAPSULE_SIZE_MAX;

/// Most bytes of data that a session holds, if its [`crate::MemoryPool`] has them.
pub const SESSION_MEMORY_MAX: usize = 32 << 20;

/// The smallest receive buffer with which a session can always proceed: a header with the most padding.
pub const RECEIVE_BUFFER_MIN: usize = 256;

const _: () = assert!(TRANSFER_SIZE_MAX.is_power_of_two() && SESSION_MEMORY_RESERVED <= SESSION_MEMORY_MAX);
