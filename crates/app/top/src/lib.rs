//! The live terminal screen of Cairn, and the figures that it shares with `cairn stat`.
//!
//! [`run`] fetches a [`Status`] each second and draws it. [`tables`] and [`summary`] turn a status into text.

mod app;
pub mod drives;
pub mod format;
pub mod ha;
mod screen;
mod status;
pub mod summary;
pub mod tables;
#[cfg(test)]
mod tests;

pub use app::run;
pub use status::Status;
