//! Brings an export back after the loss of its lease.

use crate::{ExportOptions, Exports, Gate};
use cairn_access::{Attachment, Obstacle};
use cairn_env::block::BlockDevice;
use cairn_env_real::log::write_line;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

/// The changes that [`keep`] makes to the [`Exports`], which may be on another thread.
pub trait ExportTable: Clone + 'static {
    /// As [`Exports::insert`]. It logs a failure.
    fn offer(&self, name: &str, device: Rc<dyn BlockDevice>, options: ExportOptions);

    /// Has the effect of [`Exports::replace`].
    fn swap(&self, name: &str, device: Rc<dyn BlockDevice>);

    /// Has the effect of [`Exports::remove`].
    fn withdraw(&self, name: &str);
}

impl ExportTable for Exports {
    fn offer(&self, name: &str, device: Rc<dyn BlockDevice>, options: ExportOptions) {
        if let Err(error) = self.insert(name, device, options) {
            write_line(&format!("export {name}: {error}"));
        }
    }

    fn swap(&self, name: &str, device: Rc<dyn BlockDevice>) {
        self.replace(name, device);
    }

    fn withdraw(&self, name: &str) {
        self.remove(name);
    }
}

/// The attachment behind an export, which [`keep`] replaces after each loss. Clones share it.
#[derive(Clone)]
pub struct CurrentVolume(Rc<RefCell<Attachment>>);

impl CurrentVolume {
    pub fn get(&self) -> Attachment {
        self.0.borrow().clone()
    }
}

impl From<Attachment> for CurrentVolume {
    fn from(volume: Attachment) -> Self {
        Self(Rc::new(RefCell::new(volume)))
    }
}

/// Whenever the lease is lost, all clients of the export `name` are disconnected, because their unflushed writes may be
/// lost with it. Clients that connect then wait for the volume. Once another client is seen to have that, the export is
/// withdrawn until it is free.
///
/// It ends when an operator has revoked the session, and returns that error.
pub async fn keep(
    exports: impl ExportTable,
    name: String,
    options: ExportOptions,
    volume: impl Into<CurrentVolume>,
) -> cairn_service::operation::Error {
    let current: CurrentVolume = volume.into();
    loop {
        let volume = current.get();
        let (sender, placed) = tokio::sync::oneshot::channel();
        let lost = volume.clone();
        let theirs = exports.clone();
        let export = name.clone();
        let what = if volume.is_snapshot() { "its snapshot was deleted" } else { "the lease of its volume is lost" };
        // The gate is in place before the first operation fails, so nothing that a client had under way gets past it.
        volume.on_lost(move || {
            write_line(&format!(
                "export {export}: {what}; requests under way fail with EIO, and clients are disconnected"
            ));
            let gate = Rc::new(Gate::new(lost.size(), lost.read_only()));
            theirs.swap(&export, Rc::clone(&gate) as _);
            let _ = sender.send(gate);
        });
        let Ok(gate) = placed.await else { return std::future::pending().await };
        let is_offered = Cell::new(true);
        let withdraw = || {
            if is_offered.replace(false) {
                gate.fail();
                exports.withdraw(&name);
            }
        };
        let waiting = |obstacle: &Obstacle| match obstacle {
            Obstacle::Passing(why) => {
                write_line(&format!("export {name}: {why}; waiting until it can be opened again"))
            }
            Obstacle::Lasting(why) => {
                withdraw();
                write_line(&format!(
                    "export {name}: {why}, so it is not exported here; waiting until it can be opened again"
                ));
            }
        };
        let (next, is_continuous) = match volume.successor(&waiting).await {
            Ok(opened) => opened,
            Err(revoked) => {
                withdraw();
                write_line(&format!("export {name}: it is withdrawn: {revoked}"));
                return revoked;
            }
        };
        let between =
            if is_continuous { ", and no other client had it" } else { ": another client may have written to it" };
        write_line(&format!("export {name}: the volume is open again{between} in between"));
        if is_offered.get() {
            gate.open(Rc::new(next.clone()));
        } else {
            exports.offer(&name, Rc::new(next.clone()), options.clone());
        }
        current.0.replace(next);
    }
}
