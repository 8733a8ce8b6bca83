//! Keys and fingerprints as hexadecimal text.

pub use cairn_types::hex::{decode, decode_array, encode};
