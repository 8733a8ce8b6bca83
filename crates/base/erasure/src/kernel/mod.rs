//! The inner loop: a matrix of constants times a column of shards.

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod simd;

use crate::field;
use std::sync::LazyLock;

/// Outputs that one pass over the inputs computes; their sums stay in registers.
const OUTPUTS_PER_PASS: usize = 4;

/// Multiplication by one constant, in the forms that the kernels need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Factor {
    /// The products with each value of the low and of the high four bits.
    nibbles: [[u8; 16]; 2],
    /// The operand of `GF2P8AFFINEQB`: byte `7 - i` selects the input bits whose parity is output bit `i`.
    #[cfg_attr(not(any(test, target_arch = "x86_64")), expect(dead_code, reason = "only GFNI uses it"))]
    pub affine: u64,
}

impl Factor {
    pub(crate) fn new(constant: u8) -> Self {
        let nibbles =
            [0, 4].map(|shift| std::array::from_fn(|value| field::multiply(constant, (value as u8) << shift)));
        let products: [u8; 8] = std::array::from_fn(|bit| field::multiply(constant, 1 << bit));
        let selector = |output: usize| (0..8).fold(0, |bits, input| bits | ((products[input] >> output & 1) << input));
        Self { nibbles, affine: u64::from_be_bytes(std::array::from_fn(selector)) }
    }

    fn times(&self, value: u8) -> u8 {
        self.nibbles[0][usize::from(value & 15)] ^ self.nibbles[1][usize::from(value >> 4)]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Instructions {
    Scalar,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Gfni256,
    #[cfg(target_arch = "x86_64")]
    Gfni512,
    #[cfg(target_arch = "aarch64")]
    Neon,
}

/// An implementation of the inner loop that this processor can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kernel(Instructions);

impl Kernel {
    /// Needs no SIMD instructions.
    pub const SCALAR: Self = Self(Instructions::Scalar);

    /// The kernels that this processor can run, slowest first.
    pub fn supported() -> Vec<Self> {
        let all = [
            (Instructions::Scalar, true),
            #[cfg(target_arch = "x86_64")]
            (Instructions::Avx2, is_x86_feature_detected!("avx2")),
            #[cfg(target_arch = "x86_64")]
            (Instructions::Gfni256, is_x86_feature_detected!("gfni") && is_x86_feature_detected!("avx2")),
            #[cfg(target_arch = "x86_64")]
            (Instructions::Gfni512, is_x86_feature_detected!("gfni") && is_x86_feature_detected!("avx512bw")),
            #[cfg(target_arch = "aarch64")]
            (Instructions::Neon, std::arch::is_aarch64_feature_detected!("neon")),
        ];
        all.into_iter().filter(|(_, is_supported)| *is_supported).map(|(instructions, _)| Self(instructions)).collect()
    }

    /// The fastest supported kernel that passes a self-test. Wrong parity would go unnoticed until a disk fails.
    pub fn fastest() -> Self {
        static FASTEST: LazyLock<Kernel> =
            LazyLock::new(|| Kernel::supported().into_iter().rfind(Kernel::agrees).unwrap_or(Kernel::SCALAR));
        *FASTEST
    }

    /// Compares this kernel with the scalar one on every byte value.
    fn agrees(&self) -> bool {
        let bytes: [u8; 257] = std::array::from_fn(|index| index as u8);
        let factors = [1, 2, 0x1d, 0x53, 0x8e, 0xff].map(Factor::new);
        let products = |kernel: Self| {
            let mut outputs = [[0; 256]; 3];
            let mut slices = outputs.each_mut().map(|output| &mut output[..]);
            kernel.apply(&factors, &[&bytes[..256], &bytes[1..]], &mut slices);
            outputs
        };
        products(*self) == products(Self::SCALAR)
    }

    /// The name shown to users.
    pub fn name(self) -> &'static str {
        match self.0 {
            Instructions::Scalar => "scalar",
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => "AVX2",
            #[cfg(target_arch = "x86_64")]
            Instructions::Gfni256 => "GFNI with AVX2",
            #[cfg(target_arch = "x86_64")]
            Instructions::Gfni512 => "GFNI with AVX-512",
            #[cfg(target_arch = "aarch64")]
            Instructions::Neon => "NEON",
        }
    }

    /// `factors` has a row for each output and a column for each input.
    pub(crate) fn apply(self, factors: &[Factor], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) {
        let len = inputs[0].len();
        assert_eq!(factors.len(), inputs.len() * outputs.len(), "the number of output shards");
        assert!(inputs.iter().all(|input| input.len() == len), "input shards differ in length");
        assert!(outputs.iter().all(|output| output.len() == len), "output shards differ in length");
        let passes = factors.chunks(OUTPUTS_PER_PASS * inputs.len()).zip(outputs.chunks_mut(OUTPUTS_PER_PASS));
        for (factors, outputs) in passes {
            let done = match self.0 {
                Instructions::Scalar => 0,
                #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
                _ => simd::apply(self, factors, inputs, outputs),
            };
            for (row, output) in factors.chunks(inputs.len()).zip(outputs) {
                output[done..].fill(0);
                for (factor, input) in row.iter().zip(inputs) {
                    output[done..].iter_mut().zip(&input[done..]).for_each(|(sum, value)| *sum ^= factor.times(*value));
                }
            }
        }
    }
}
