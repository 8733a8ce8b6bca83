//! The two ends of the hand-over of a mount.

use anyhow::{Context as _, Result};
use cairn_fuse::backend::Runner;
use cairn_fuse::mount::hand_over::{FORMAT, Inherited, Pauser};
use cairn_fuse::{MountOptions, Mounted};
use cairn_handover::{Predecessor, Requests};
use std::sync::Arc;
use tokio::runtime::Builder;

/// Hands the mount over when that is requested, which ends this process.
pub(super) fn offer(pauser: Pauser, mut requests: Requests) -> Result<()> {
    let runtime = Builder::new_current_thread().build()?;
    let serve = move || {
        loop {
            let successor = runtime.block_on(requests.next());
            match pauser.pause() {
                Ok(paused) => {
                    if runtime.block_on(successor.transfer(&paused.state, &paused.descriptors)).is_ok() {
                        paused.exit();
                    }
                }
                Err(error) => successor.refuse(&error),
            }
        }
    };
    std::thread::Builder::new().name("hand-over".to_owned()).spawn(serve).context("start a thread for upgrades")?;
    Ok(())
}

pub(super) fn take_over(predecessor: Predecessor, runner: Arc<dyn Runner>, options: &MountOptions) -> Result<Mounted> {
    let inherit = async {
        let (state, descriptors) = predecessor.receive(FORMAT).await?;
        let inherited = Inherited::new(Arc::clone(&runner), options, state, descriptors)?;
        predecessor.confirm().await?;
        anyhow::Ok(inherited)
    };
    let inherited = Builder::new_current_thread().build()?.block_on(inherit);
    // This process still has a session of its own, which would delay `upgrade --finalize` until it expired.
    let inherited = inherited.inspect_err(|_| drop(runner.shutdown())).context("take over")?;
    Ok(inherited.serve()?)
}
