//! Systematic Reed-Solomon codes over GF(2^8). Design: `docs/design/erasure-coding.md`.
//!
//! A stripe has M data shards and N parity shards of one length, and any M of them give all the others. The
//! coefficients are part of the stored format (`docs/formats/erasure-coding.md`) and must never change.
//!
//! Start at [`Code`]. [`Kernel`] is the inner loop, which is chosen for the processor at run time.

mod code;
mod field;
mod kernel;

pub use code::{Code, CodeError, SHARDS_MAX, Transform};
pub use kernel::Kernel;

#[cfg(test)]
mod tests;
