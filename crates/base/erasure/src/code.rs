//! The generator matrix of a code, and the linear maps that encode and decode with it.

use crate::field;
use crate::kernel::{Factor, Kernel};

/// Most shards in a stripe.
pub const SHARDS_MAX: usize = 32;
/// Up to this many parity shards, rows of powers give a code in which any M shards suffice. With four they do not.
const POWER_ROWS_MAX: usize = 3;

/// Why a code or a decoder cannot be built.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodeError {
    /// No data shard, or too many shards.
    #[error("a stripe has at least one data shard and at most {SHARDS_MAX} shards")]
    Shape,
    /// The sources are not M different positions of the stripe, or a wanted position is outside it.
    #[error("decoding needs {0} different shards of the stripe")]
    Positions(usize),
}

/// A code with M data shards at the positions `0..M`, followed by N parity shards.
///
/// Up to three parity shards, row `r` has the coefficient `2^(r * i)` for data shard `i`: the first is XOR, and the
/// first two are P and Q of RAID 6 (Anvin, "The mathematics of RAID-6", 2004). With more, it has `1 / ((M + r) ^ i)`, a
/// Cauchy matrix (Bloemer et al., "An XOR-Based Erasure-Resilient Coding Scheme", ICSI TR-95-048, 1995).
#[derive(Clone, Debug)]
pub struct Code {
    data: usize,
    parity: usize,
    kernel: Kernel,
}

impl Code {
    /// A code that uses the fastest kernel.
    ///
    /// # Errors
    /// [`CodeError::Shape`].
    pub fn new(data: usize, parity: usize) -> Result<Self, CodeError> {
        Self::with_kernel(data, parity, Kernel::fastest())
    }

    /// A code that uses `kernel`. All kernels give the same bytes.
    ///
    /// # Errors
    /// [`CodeError::Shape`].
    pub fn with_kernel(data: usize, parity: usize, kernel: Kernel) -> Result<Self, CodeError> {
        if data == 0 || data.saturating_add(parity) > SHARDS_MAX {
            return Err(CodeError::Shape);
        }
        Ok(Self { data, parity, kernel })
    }

    /// The coefficients that give the shard at `position` from the data shards.
    fn row(&self, position: usize) -> Vec<u8> {
        let coefficient = |column: usize| match position.checked_sub(self.data) {
            None => u8::from(column == position),
            Some(row) if self.parity <= POWER_ROWS_MAX => field::power_of_two(row * column),
            Some(_) => field::inverse((position ^ column) as u8),
        };
        (0..self.data).map(coefficient).collect()
    }

    fn transform(&self, rows: impl Iterator<Item = Vec<u8>>) -> Transform {
        Transform { inputs: self.data, factors: rows.flatten().map(Factor::new).collect(), kernel: self.kernel }
    }

    /// The map from the data shards to the parity shards.
    pub fn encoder(&self) -> Transform {
        self.transform((self.data..self.data + self.parity).map(|position| self.row(position)))
    }

    /// The map from the shards at the positions `sources` to those at `wanted`, each in the order given.
    ///
    /// # Errors
    /// [`CodeError::Positions`].
    pub fn decoder(&self, sources: &[usize], wanted: &[usize]) -> Result<Transform, CodeError> {
        let is_outside = |position: &usize| *position >= self.data + self.parity;
        if sources.len() != self.data || sources.iter().chain(wanted).any(is_outside) {
            return Err(CodeError::Positions(self.data));
        }
        let matrix = sources.iter().map(|position| self.row(*position)).collect();
        let inverse = field::invert(matrix).ok_or(CodeError::Positions(self.data))?;
        Ok(self.transform(wanted.iter().map(|position| {
            let mut sum = vec![0; self.data];
            let terms = self.row(*position).into_iter().zip(&inverse).filter(|(factor, _)| *factor != 0);
            terms.for_each(|(factor, row)| field::add_scaled(&mut sum, factor, row));
            sum
        })))
    }
}

/// A linear map from M shards to some others, ready to be applied to any number of stripes.
#[derive(Clone, Debug)]
pub struct Transform {
    inputs: usize,
    /// The matrix, in row-major order.
    factors: Vec<Factor>,
    kernel: Kernel,
}

impl Transform {
    /// Overwrites `outputs`. It costs one byte product for each input byte and output, and allocates nothing.
    ///
    /// # Panics
    /// If the numbers of shards are not those of the map, or if two shards differ in length.
    pub fn apply(&self, inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        assert_eq!(inputs.len(), self.inputs, "the number of input shards");
        self.kernel.apply(&self.factors, inputs, outputs);
    }
}
