//! Gives Cairn and the baselines the same CPU idle states.
//!
//! Cairn keeps idle cores out of deep sleep while it serves requests. That setting applies to the whole host, so the
//! benchmark holds it from the first measurement to its end, and the baselines gain as much from it as Cairn does.

use std::fs::File;
use std::sync::LazyLock;

static HELD: LazyLock<Option<File>> = LazyLock::new(|| {
    let held = cairn_env_real::keep_cores_awake();
    match &held {
        Ok(_) => eprintln!("keep cores awake: on, for Cairn and for the baselines"),
        Err(why) => {
            eprintln!("keep cores awake: off ({why})");
            if why.kind() != std::io::ErrorKind::Unsupported {
                eprintln!(
                    "note: servers on this host that run as root with the default setting still keep cores awake"
                );
            }
        }
    }
    held.ok()
});

/// Keeps the cores awake until the process ends, where that is possible. The first call prints the setting.
pub fn hold() -> bool {
    HELD.is_some()
}
