//! Routes for iSCSI targets.

use crate::prelude::*;

/// What these routes keep in memory.
pub struct State;

impl State {
    pub fn new(_: &Core) -> Self {
        Self
    }
}

/// The background task.
pub async fn run(_: App) {}

/// The routes below `/api/v1`.
pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
}
