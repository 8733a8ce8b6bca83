//! What all routes have in common: connections, authentication, auditing, errors and paging.

pub(crate) mod audit;
pub mod auth;
pub(crate) mod checked;
pub(crate) mod consent;
pub mod cookie;
pub(crate) mod document;
pub(crate) mod endpoint;
pub mod extract;
pub(crate) mod guard;
pub(crate) mod idempotency;
pub mod known;
pub(crate) mod members;
pub mod page;
pub(crate) mod precondition;
pub mod problem;
pub mod proxy;
pub(crate) mod rules;
pub mod server;
pub(crate) mod streams;
pub(crate) mod throttle;
pub(crate) mod upload;
