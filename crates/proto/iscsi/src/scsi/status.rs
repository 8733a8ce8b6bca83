//! Status codes, sense data and unit attentions (SAM-5; SPC-4, section 4.5).

use cairn_env::Buf;
use cairn_env::block::BlockError;

// Response codes and flags of sense data. The field pointer sets SKSV and C/D.
const CURRENT_FIXED_FORMAT: u8 = 0x70;
const CURRENT_DESCRIPTOR_FORMAT: u8 = 0x72;
const VALID: u8 = 0x80;
const FIELD_POINTER_IN_CDB: u8 = 0xc0;

const MISCOMPARE_DURING_VERIFY_OPERATION: u16 = 0x1d00;

// Sense keys.
const NO_SENSE: u8 = 0x0;
const NOT_READY: u8 = 0x2;
const MEDIUM_ERROR: u8 = 0x3;
const ILLEGAL_REQUEST: u8 = 0x5;
const UNIT_ATTENTION: u8 = 0x6;
const DATA_PROTECT: u8 = 0x7;
const ABORTED_COMMAND: u8 = 0xb;
const MISCOMPARE: u8 = 0xe;

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Good,
    CheckCondition(Sense),
    ReservationConflict,
    TaskSetFull,
    TaskAborted,
}

impl Status {
    pub fn code(self) -> u8 {
        match self {
            Self::Good => 0x00,
            Self::CheckCondition(_) => 0x02,
            Self::ReservationConflict => 0x18,
            Self::TaskSetFull => 0x28,
            Self::TaskAborted => 0x40,
        }
    }
}

impl From<Sense> for Status {
    fn from(sense: Sense) -> Self {
        Self::CheckCondition(sense)
    }
}

/// The answer to a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub status: Status,
    /// Data for the initiator.
    pub data: Vec<Buf>,
    /// Bytes that the CDB transfers in either direction. The residual is its difference from the expected length.
    pub size: u32,
}

impl Outcome {
    /// Success without data for the initiator.
    pub fn good(size: u32) -> Self {
        Self { status: Status::Good, data: Vec::new(), size }
    }

    /// Parameter data, truncated to the allocation length.
    pub(crate) fn parameters(bytes: &[u8], allocation: u32) -> Self {
        let size = bytes.len().min(allocation as usize);
        Self { status: Status::Good, data: vec![Buf::copy_from(&bytes[..size])], size: size as u32 }
    }
}

impl From<Status> for Outcome {
    fn from(status: Status) -> Self {
        Self { status, data: Vec::new(), size: 0 }
    }
}

impl From<Sense> for Outcome {
    fn from(sense: Sense) -> Self {
        Status::from(sense).into()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Detail {
    None,
    /// The offset of an invalid byte of the CDB.
    Field(u8),
    Information(u32),
}

/// Why a command ended with CHECK CONDITION.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sense {
    key: u8,
    /// The additional sense code and its qualifier.
    code: u16,
    detail: Detail,
}

impl Sense {
    pub const NONE: Self = Self::new(NO_SENSE, 0x0000);
    pub const BECOMING_READY: Self = Self::new(NOT_READY, 0x0401);
    pub const WRITE_ERROR: Self = Self::new(MEDIUM_ERROR, 0x0c00);
    pub const UNRECOVERED_READ_ERROR: Self = Self::new(MEDIUM_ERROR, 0x1100);
    pub const INVALID_FIELD_IN_INFORMATION_UNIT: Self = Self::new(ILLEGAL_REQUEST, 0x0e03);
    pub const PARAMETER_LIST_LENGTH_ERROR: Self = Self::new(ILLEGAL_REQUEST, 0x1a00);
    pub const INVALID_OPERATION_CODE: Self = Self::new(ILLEGAL_REQUEST, 0x2000);
    pub const LBA_OUT_OF_RANGE: Self = Self::new(ILLEGAL_REQUEST, 0x2100);
    pub const INVALID_FIELD_IN_CDB: Self = Self::new(ILLEGAL_REQUEST, 0x2400);
    pub const LOGICAL_UNIT_NOT_SUPPORTED: Self = Self::new(ILLEGAL_REQUEST, 0x2500);
    pub const INVALID_FIELD_IN_PARAMETER_LIST: Self = Self::new(ILLEGAL_REQUEST, 0x2600);
    pub const INVALID_RELEASE: Self = Self::new(ILLEGAL_REQUEST, 0x2604);
    pub const SAVING_NOT_SUPPORTED: Self = Self::new(ILLEGAL_REQUEST, 0x3900);
    pub const INSUFFICIENT_REGISTRATION_RESOURCES: Self = Self::new(ILLEGAL_REQUEST, 0x5504);
    pub const WRITE_PROTECTED: Self = Self::new(DATA_PROTECT, 0x2700);
    pub const SPACE_ALLOCATION_FAILED: Self = Self::new(DATA_PROTECT, 0x2707);
    /// With the key ABORTED COMMAND, which initiators retry, if need be on another path.
    pub const COMMUNICATION_FAILURE: Self = Self::new(ABORTED_COMMAND, 0x0800);
    pub const INTERNAL_TARGET_FAILURE: Self = Self::new(ABORTED_COMMAND, 0x4400);
    pub const PROTOCOL_CRC_ERROR: Self = Self::new(ABORTED_COMMAND, 0x4705);
}

impl Sense {
    const fn new(key: u8, code: u16) -> Self {
        Self { key, code, detail: Detail::None }
    }

    pub(crate) fn invalid_field(byte: u8) -> Self {
        Self { detail: Detail::Field(byte), ..Self::INVALID_FIELD_IN_CDB }
    }

    /// The data differs at this offset of the command's data.
    pub fn miscompare(offset: u32) -> Self {
        Self { detail: Detail::Information(offset), ..Self::new(MISCOMPARE, MISCOMPARE_DURING_VERIFY_OPERATION) }
    }

    /// True for the sense key MISCOMPARE.
    pub fn is_miscompare(self) -> bool {
        self.key == MISCOMPARE
    }

    /// Sense data in the fixed format.
    pub fn encode(self) -> [u8; 18] {
        let mut bytes = [0; 18];
        bytes[0] = CURRENT_FIXED_FORMAT;
        bytes[2] = self.key;
        bytes[7] = 10;
        bytes[12..14].copy_from_slice(&self.code.to_be_bytes());
        match self.detail {
            Detail::None => {}
            Detail::Field(byte) => {
                bytes[15] = FIELD_POINTER_IN_CDB;
                bytes[17] = byte;
            }
            Detail::Information(value) => {
                bytes[0] |= VALID;
                bytes[3..7].copy_from_slice(&value.to_be_bytes());
            }
        }
        bytes
    }

    pub(crate) fn encode_as_descriptor(self) -> [u8; 8] {
        let [code, qualifier] = self.code.to_be_bytes();
        [CURRENT_DESCRIPTOR_FORMAT, self.key, code, qualifier, 0, 0, 0, 0]
    }
}

impl From<&BlockError> for Sense {
    fn from(error: &BlockError) -> Self {
        match error {
            BlockError::OutOfRange { .. } => Self::LBA_OUT_OF_RANGE,
            BlockError::ReadOnly => Self::WRITE_PROTECTED,
            BlockError::NoSpace => Self::SPACE_ALLOCATION_FAILED,
            BlockError::Fenced | BlockError::Closed => Self::COMMUNICATION_FAILURE,
            BlockError::LostWrites => Self::WRITE_ERROR,
            BlockError::Miscompare { offset } => Self::miscompare(*offset as u32),
            BlockError::Damaged { .. } => Self::UNRECOVERED_READ_ERROR,
            BlockError::Other(_) => Self::INTERNAL_TARGET_FAILURE,
        }
    }
}

/// A unit attention condition. They are reported in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attention {
    PowerOnOrReset,
    ReservationsPreempted,
    ReservationsReleased,
    RegistrationsPreempted,
    AccessStateChanged,
    CapacityChanged,
    ReportedLunsChanged,
}

/// The additional sense code of each [`Attention`].
const ATTENTION_CODES: [u16; 7] = [0x2900, 0x2a03, 0x2a04, 0x2a05, 0x2a06, 0x2a09, 0x3f0e];

/// The unit attentions that one initiator has yet to see on one logical unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attentions(u8);

impl Attentions {
    /// Adds one, unless it is pending already.
    pub fn raise(&mut self, attention: Attention) {
        self.0 |= 1 << attention as u8;
    }

    pub fn clear(&mut self, attention: Attention) {
        self.0 &= !(1 << attention as u8);
    }

    /// Removes the attention that is reported next, and returns its sense data.
    pub fn take(&mut self) -> Option<Sense> {
        let code = *ATTENTION_CODES.get(self.0.trailing_zeros() as usize)?;
        self.0 &= self.0 - 1;
        Some(Sense::new(UNIT_ATTENTION, code))
    }
}
