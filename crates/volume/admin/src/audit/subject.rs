//! The name behind the id that an audited request gives. After a deletion nothing else tells what the id meant.

use crate::access::tokens;
use crate::{Local, Result, trash};
use cairn_macros::boxed;
use cairn_service::Handle;
use cairn_types::VolumeId;

/// The field that adds the name to the recorded body of a request.
pub const NAME_FIELD: &str = "(name)";
/// The word after which the names follow in a recorded command. A shell takes them for a comment.
pub const COMMENT: &str = "#";

/// The name of the volume or the token with this id. `route` is that of the operation, such as `/tokens/{id}`. A
/// failure is left for the request itself to report.
#[boxed]
pub async fn name(handle: &Handle, route: &str, id: &str) -> Option<String> {
    read_name(handle, route, id).await.ok()?
}

async fn read_name(handle: &Handle, route: &str, id: &str) -> Result<Option<String>> {
    if route.starts_with("/tokens/") {
        return tokens::name_of(&handle.store(), id).await;
    }
    let volume = id.split('@').next().and_then(|volume| volume.parse().ok());
    let Some(volume) = volume.filter(|_| route.contains("{volume}")).map(VolumeId) else { return Ok(None) };
    if let Some(name) = trash::former_name(&handle.store(), volume).await? {
        return Ok(Some(name));
    }
    handle.run(async move |local: Local| Ok(Some(local.cluster.volume(&volume.0.to_string()).await?.name))).await
}
