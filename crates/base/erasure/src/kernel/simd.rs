//! The vector kernels. They share one loop and differ in how a vector is multiplied by a constant: by two table
//! lookups (Plank et al., "Screaming Fast Galois Field Arithmetic Using Intel SIMD Instructions", FAST 2013), or by one
//! affine transformation.

#![expect(unsafe_code, reason = "vector loads and stores, and instructions that are detected at run time")]

use super::{Factor, Instructions, Kernel};
#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::*;
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::*;

/// Vectors of each shard in one step. They share the loads of the factors.
const UNROLL: usize = 2;

/// Computes up to four outputs as far as whole steps reach, and returns that length.
pub(super) fn apply(kernel: Kernel, factors: &[Factor], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) -> usize {
    match outputs.len() {
        1 => dispatch::<1>(kernel, factors, inputs, outputs),
        2 => dispatch::<2>(kernel, factors, inputs, outputs),
        3 => dispatch::<3>(kernel, factors, inputs, outputs),
        _ => dispatch::<4>(kernel, factors, inputs, outputs),
    }
}

fn dispatch<const ROWS: usize>(
    kernel: Kernel,
    factors: &[Factor],
    inputs: &[&[u8]],
    outputs: &mut [&mut [u8]],
) -> usize {
    // SAFETY: a `Kernel` exists only for instructions that the processor was found to have.
    unsafe {
        match kernel.0 {
            Instructions::Scalar => 0,
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => avx2::<ROWS>(factors, inputs, outputs),
            #[cfg(target_arch = "x86_64")]
            Instructions::Gfni256 => gfni256::<ROWS>(factors, inputs, outputs),
            #[cfg(target_arch = "x86_64")]
            Instructions::Gfni512 => gfni512::<ROWS>(factors, inputs, outputs),
            #[cfg(target_arch = "aarch64")]
            Instructions::Neon => neon::<ROWS>(factors, inputs, outputs),
        }
    }
}

macro_rules! kernel {
    ($name:ident, $features:literal, $vector:ty, $zero:expr, $xor:ident, $multiply:ident) => {
        #[target_feature(enable = $features)]
        fn $name<const ROWS: usize>(factors: &[Factor], inputs: &[&[u8]], outputs: &mut [&mut [u8]]) -> usize {
            const STEP: usize = UNROLL * size_of::<$vector>();
            let end = inputs[0].len() / STEP * STEP;
            let rows: [&[Factor]; ROWS] = std::array::from_fn(|row| &factors[row * inputs.len()..][..inputs.len()]);
            for at in (0..end).step_by(STEP) {
                let mut sums = [[$zero; UNROLL]; ROWS];
                for (column, input) in inputs.iter().enumerate() {
                    // SAFETY: the slice has the size of the vectors, for which any bytes are valid.
                    let values = unsafe { input[at..at + STEP].as_ptr().cast::<[$vector; UNROLL]>().read_unaligned() };
                    for (sums, row) in sums.iter_mut().zip(&rows) {
                        for (sum, value) in sums.iter_mut().zip(&values) {
                            *sum = $xor(*sum, $multiply(&row[column], *value));
                        }
                    }
                }
                for (sums, output) in sums.iter().zip(&mut outputs[..ROWS]) {
                    // SAFETY: the slice has the size of the vectors.
                    unsafe { output[at..at + STEP].as_mut_ptr().cast::<[$vector; UNROLL]>().write_unaligned(*sums) };
                }
            }
            end
        }
    };
}

#[cfg(target_arch = "x86_64")]
kernel!(avx2, "avx2", __m256i, _mm256_setzero_si256(), _mm256_xor_si256, multiply_avx2);
#[cfg(target_arch = "x86_64")]
kernel!(gfni256, "gfni,avx2", __m256i, _mm256_setzero_si256(), _mm256_xor_si256, multiply_gfni256);
#[cfg(target_arch = "x86_64")]
kernel!(gfni512, "gfni,avx512bw", __m512i, _mm512_setzero_si512(), _mm512_xor_si512, multiply_gfni512);
#[cfg(target_arch = "aarch64")]
kernel!(neon, "neon", uint8x16_t, vdupq_n_u8(0), veorq_u8, multiply_neon);

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
#[inline]
fn multiply_avx2(factor: &Factor, value: __m256i) -> __m256i {
    // SAFETY: each table has the size of a vector, for which any bytes are valid.
    let [low, high] = unsafe { std::mem::transmute::<[[u8; 16]; 2], [__m128i; 2]>(factor.nibbles) };
    let low = _mm256_broadcastsi128_si256(low);
    let high = _mm256_broadcastsi128_si256(high);
    let mask = _mm256_set1_epi8(15);
    _mm256_xor_si256(
        _mm256_shuffle_epi8(low, _mm256_and_si256(value, mask)),
        _mm256_shuffle_epi8(high, _mm256_and_si256(_mm256_srli_epi16::<4>(value), mask)),
    )
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "gfni,avx2")]
#[inline]
fn multiply_gfni256(factor: &Factor, value: __m256i) -> __m256i {
    _mm256_gf2p8affine_epi64_epi8::<0>(value, _mm256_set1_epi64x(factor.affine.cast_signed()))
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "gfni,avx512bw")]
#[inline]
fn multiply_gfni512(factor: &Factor, value: __m512i) -> __m512i {
    _mm512_gf2p8affine_epi64_epi8::<0>(value, _mm512_set1_epi64(factor.affine.cast_signed()))
}

#[cfg(target_arch = "aarch64")]
#[target_feature(enable = "neon")]
#[inline]
fn multiply_neon(factor: &Factor, value: uint8x16_t) -> uint8x16_t {
    // SAFETY: each table has the size of a vector, for which any bytes are valid.
    let [low, high] = unsafe { std::mem::transmute::<[[u8; 16]; 2], [uint8x16_t; 2]>(factor.nibbles) };
    veorq_u8(vqtbl1q_u8(low, vandq_u8(value, vdupq_n_u8(15))), vqtbl1q_u8(high, vshrq_n_u8::<4>(value)))
}
