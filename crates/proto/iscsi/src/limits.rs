//! Every bound on what an initiator can make the target hold.

/// Longest iSCSI name, in bytes (RFC 7143, section 4.2.7.1).
pub const NAME_SIZE_MAX: usize = 223;
/// Largest data segment during login and in discovery sessions.
pub const LOGIN_SEGMENT_MAX: usize = 8192;
/// Largest data segment in a normal session: the target's `MaxRecvDataSegmentLength`.
pub const SEGMENT_MAX: usize = 256 << 10;
/// Most bytes of keys and values in one request, over all its PDUs.
pub const TEXT_SIZE_MAX: usize = 64 << 10;
/// Most PDUs in one login.
pub const LOGIN_PDUS_MAX: u32 = 32;
/// Most data that an initiator sends for a command before it is asked: `FirstBurstLength`.
pub const FIRST_BURST_MAX: u32 = 256 << 10;
/// Most data of one command, as the Block Limits page reports it.
pub const TRANSFER_MAX: u32 = 8 << 20;
/// Commands that a session may have outstanding.
pub const WINDOW: u32 = 128;
/// Immediate commands beyond the window, and separately task management requests, that may be outstanding.
pub const IMMEDIATE_MAX: usize = 16;
/// Bytes that the started commands and the unsent output of a session may hold. Further commands wait.
pub const WORKING_MAX: usize = 32 << 20;
/// Unsent output at which a session stops reading, if it is a discovery session or the shared budget is used up.
pub const OUTPUT_SHARE: usize = 64 << 10;
/// Longest header with its additional segments and digest. A receive buffer must hold this much.
pub const HEADER_SIZE_MAX: usize = 48 + 255 * 4 + 4;
/// Commands that read or write without the initiator's data, such as VERIFY, work in pieces of this size.
pub const PIECE_SIZE: u32 = 256 << 10;
