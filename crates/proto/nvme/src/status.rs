//! Status codes of completions: NVMe, section 4.6.1, and Fabrics, section 2.2.1.

use cairn_env::block::BlockError;

/// The status field of a completion, without the phase tag: code in bits 0 to 7, type in 8 to 10, Do Not Retry in 14.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

const DO_NOT_RETRY: u16 = 1 << 14;

impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = Self(DO_NOT_RETRY | 0x01);
    pub const INVALID_FIELD: Self = Self(DO_NOT_RETRY | 0x02);
    pub const INTERNAL_ERROR: Self = Self(0x06);
    pub const ABORTED_QUEUE_DELETED: Self = Self(0x08);
    pub const ABORTED_FAILED_FUSED: Self = Self(DO_NOT_RETRY | 0x09);
    pub const ABORTED_MISSING_FUSED: Self = Self(DO_NOT_RETRY | 0x0a);
    pub const INVALID_NAMESPACE: Self = Self(DO_NOT_RETRY | 0x0b);
    pub const COMMAND_SEQUENCE_ERROR: Self = Self(DO_NOT_RETRY | 0x0c);
    pub const SGL_LENGTH_INVALID: Self = Self(DO_NOT_RETRY | 0x0f);
    pub const SGL_TYPE_INVALID: Self = Self(DO_NOT_RETRY | 0x11);
    pub const SGL_OFFSET_INVALID: Self = Self(DO_NOT_RETRY | 0x16);
    pub const HOST_ID_INCONSISTENT_FORMAT: Self = Self(DO_NOT_RETRY | 0x18);
    pub const KEEP_ALIVE_INVALID: Self = Self(DO_NOT_RETRY | 0x1a);
    pub const WRITE_PROTECTED: Self = Self(DO_NOT_RETRY | 0x20);
    pub const TRANSIENT_TRANSPORT_ERROR: Self = Self(0x22);
    pub const LBA_OUT_OF_RANGE: Self = Self(DO_NOT_RETRY | 0x80);
    pub const CAPACITY_EXCEEDED: Self = Self(DO_NOT_RETRY | 0x81);
    pub const RESERVATION_CONFLICT: Self = Self(DO_NOT_RETRY | 0x83);
    pub const EVENT_LIMIT_EXCEEDED: Self = Self(DO_NOT_RETRY | 0x105);
    pub const INVALID_LOG_PAGE: Self = Self(DO_NOT_RETRY | 0x109);
    pub const FEATURE_NOT_SAVEABLE: Self = Self(DO_NOT_RETRY | 0x10d);
    pub const CONNECT_INCOMPATIBLE_FORMAT: Self = Self(DO_NOT_RETRY | 0x180);
    pub const CONNECT_CONTROLLER_BUSY: Self = Self(0x181);
    pub const CONNECT_INVALID_PARAMETERS: Self = Self(DO_NOT_RETRY | 0x182);
    pub const CONNECT_INVALID_HOST: Self = Self(DO_NOT_RETRY | 0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self(DO_NOT_RETRY | 0x191);
    pub const WRITE_FAULT: Self = Self(DO_NOT_RETRY | 0x280);
    pub const UNRECOVERED_READ_ERROR: Self = Self(DO_NOT_RETRY | 0x281);
    pub const COMPARE_FAILURE: Self = Self(DO_NOT_RETRY | 0x285);
    /// A host retries the command, on another path if it has one.
    pub const INTERNAL_PATH_ERROR: Self = Self(0x300);
}

impl Status {
    /// The same status without Do Not Retry.
    #[must_use]
    pub fn retryable(self) -> Self {
        Self(self.0 & !DO_NOT_RETRY)
    }
}

impl std::fmt::Debug for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let retry = if self.0 & DO_NOT_RETRY == 0 { "" } else { " (do not retry)" };
        write!(f, "status {:#05x}{retry}", self.0 & 0x7ff)
    }
}

impl From<&BlockError> for Status {
    fn from(error: &BlockError) -> Self {
        match error {
            BlockError::OutOfRange { .. } => Self::LBA_OUT_OF_RANGE,
            BlockError::ReadOnly => Self::WRITE_PROTECTED,
            BlockError::NoSpace => Self::CAPACITY_EXCEEDED,
            BlockError::Fenced | BlockError::Closed => Self::INTERNAL_PATH_ERROR,
            // This is reported once, so a retry would succeed and hide the loss.
            BlockError::LostWrites => Self::WRITE_FAULT,
            BlockError::Miscompare { .. } => Self::COMPARE_FAILURE,
            BlockError::Damaged { .. } => Self::UNRECOVERED_READ_ERROR,
            BlockError::Other(_) => Self::INTERNAL_ERROR,
        }
    }
}
