//! A project as a customer, across the services that hold its things. Design: `docs/design/projects.md`.

pub mod holdings;
pub mod purge;
pub mod restores;
pub mod usage;

use cairn_admin::Local;
use cairn_objects::catalog::Catalog;
use cairn_service::Handle;

fn handle(local: &Local) -> Handle {
    Handle::attach(&local.client, &local.cluster)
}

fn catalog(local: &Local) -> Catalog {
    Catalog::new(handle(local))
}
