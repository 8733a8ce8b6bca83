//! Choosing a size within a capacity range.

use crate::proto::CapacityRange;
use crate::{Error, Result};
use cairn_types::BLOCK_SIZE_U64;
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use tonic::Code;

/// The size of a volume for which none is required.
const SIZE_DEFAULT: u64 = 1 << 30;

/// The sizes that a request accepts, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Range {
    pub(super) required: u64,
    limit: u64,
}

impl Range {
    pub(super) fn new(range: Option<&CapacityRange>) -> Result<Self> {
        let (required, limit) = range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
        match (u64::try_from(required), u64::try_from(limit)) {
            (Ok(required), Ok(0)) => Ok(Self { required, limit: LAYERED_SIZE_MAX }),
            (Ok(required), Ok(limit)) => Ok(Self { required, limit: limit.min(LAYERED_SIZE_MAX) }),
            _ => Err(Error::invalid("a capacity cannot be negative")),
        }
    }

    pub(super) fn contains(self, size: u64) -> bool {
        (self.required..=self.limit).contains(&size)
    }

    /// The size of an empty volume that needs at least `size_min` bytes.
    pub(super) fn for_empty(self, size_min: u64) -> Result<u64> {
        let default = SIZE_DEFAULT.min(self.limit - self.limit % BLOCK_SIZE_U64);
        self.at_least(if self.required == 0 { default.max(size_min) } else { size_min })
    }

    /// The smallest size for a volume that has `content` bytes.
    pub(super) fn at_least(self, content: u64) -> Result<u64> {
        let size = self.required.max(content).next_multiple_of(BLOCK_SIZE_U64);
        if size > self.limit {
            let text = format!("the volume needs {size} bytes, but the limit is {}", self.limit);
            return Err(Error::new(Code::OutOfRange, text));
        }
        Ok(size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_whole_blocks_within_the_range() {
        for (required_bytes, limit_bytes, expected) in [
            (0, 0, Ok(SIZE_DEFAULT)),
            (1, 0, Ok(4096)),
            (0, 10_000, Ok(8192)),
            (8192, 8192, Ok(8192)),
            (0, 100, Err(Code::OutOfRange)),
            (5000, 5000, Err(Code::OutOfRange)),
            (i64::MAX, 0, Err(Code::OutOfRange)),
            (-1, 0, Err(Code::InvalidArgument)),
        ] {
            let size = Range::new(Some(&CapacityRange { required_bytes, limit_bytes })).and_then(|it| it.for_empty(1));
            assert_eq!(size.map_err(|error| error.code()), expected, "{required_bytes} to {limit_bytes}");
        }
    }
}
