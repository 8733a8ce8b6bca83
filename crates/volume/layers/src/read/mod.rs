//! Reading through a chain of layers.

mod cache;
mod frozen_layer;
mod frozen_stack;
mod missing;
mod plain_origin;
mod sealed;
mod shards;
mod view;
mod windows;

pub(crate) use cache::Cache;
pub(crate) use frozen_layer::{Cancel, FrozenLayer};
pub(crate) use frozen_stack::FrozenStack;
pub(crate) use shards::{ShardReader, Unreachable};
pub(crate) use view::View;
pub(crate) use windows::Windows;
