//! Reads what a client sends: header values, and bodies in their encodings.

pub(crate) mod body;
pub mod chunks;
pub(crate) mod document;
pub mod form;
pub(crate) mod form_policy;
pub(crate) mod safeguards;
pub(crate) mod shares;
pub(crate) mod subresources;
pub mod syntax;
