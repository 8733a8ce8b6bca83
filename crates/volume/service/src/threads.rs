//! The threads over which a gateway spreads its volumes. Each has a client, and so a session, of its own.

use crate::Handle;
use cairn_client::{ClientConfig, CloseError, ConnectError};
use cairn_types::VolumeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Without threads, the gateway's own thread serves the volumes. Clones share the threads.
#[derive(Clone, Default)]
pub struct VolumeThreads {
    handles: Arc<[Handle]>,
    assigned: Arc<Mutex<BTreeMap<VolumeId, usize>>>,
}

impl VolumeThreads {
    /// Starts `count` threads, and blocks until they are connected.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn spawn(config: &ClientConfig, count: usize) -> Result<Self, ConnectError> {
        let handles = (0..count).map(|_| Handle::spawn(config.clone())).collect::<Result<_, _>>()?;
        Ok(Self { handles, assigned: Arc::default() })
    }

    /// The threads, in the order of their indexes.
    pub fn handles(&self) -> &[Handle] {
        &self.handles
    }

    /// The index of a volume's thread; none without threads. New volumes take the threads in turn. A volume never
    /// moves, because two sessions of one process would compete for its lease.
    pub fn index_of(&self, volume: VolumeId) -> Option<usize> {
        let mut assigned = self.assigned.lock().unwrap_or_else(PoisonError::into_inner);
        let next = assigned.len().checked_rem(self.handles.len())?;
        Some(*assigned.entry(volume).or_insert(next))
    }

    /// Closes all clients at once, and blocks until their threads have ended.
    ///
    /// # Errors
    /// The first of [`Handle::shutdown`].
    pub fn shutdown(&self) -> Result<(), CloseError> {
        std::thread::scope(|scope| {
            let closing: Vec<_> = self.handles.iter().map(|handle| scope.spawn(|| handle.shutdown())).collect();
            closing.into_iter().try_for_each(|thread| thread.join().unwrap_or(Err(CloseError::BrokeOff)))
        })
    }
}
