//! The agreed time of the cluster, for the threads that date objects and enforce their locks.
//!
//! Like the host's clock it belongs to the process, which serves one cluster.

use cairn_service::clock::ExpiryHold;
use cairn_service::{AgreedClock, Handle};
use cairn_types::Timestamp;
use std::sync::{PoisonError, RwLock};
use std::time::Duration;

/// A reading shows a later step of this host's clock by itself, so it need not be fresh.
const PERIOD: Duration = Duration::from_secs(20);
/// The period while expiry is held.
const PERIOD_HELD: Duration = Duration::from_secs(1);

/// None until the process has joined a store.
static READING: RwLock<Option<AgreedClock>> = RwLock::new(None);

fn with_reading<T>(read: impl FnOnce(&AgreedClock) -> T) -> Option<T> {
    READING.read().unwrap_or_else(PoisonError::into_inner).as_ref().map(read)
}

/// Asks the metadata leader.
///
/// # Errors
/// When the metadata servers do not answer.
pub async fn refresh(handle: &Handle) -> Result<(), cairn_service::Error> {
    let reading = handle.clock().await?;
    *READING.write().unwrap_or_else(PoisonError::into_inner) = Some(reading);
    Ok(())
}

/// Keeps the reading current until the client stops. During an outage the last one stays in use.
pub(crate) async fn follow(handle: Handle) {
    loop {
        tokio::time::sleep(if expiry_ms().is_ok() { PERIOD } else { PERIOD_HELD }).await;
        if matches!(refresh(&handle).await, Err(cairn_service::Error::Stopped)) {
            return;
        }
    }
}

/// See [`AgreedClock::expiry_time`].
///
/// # Errors
/// Why nothing may expire now.
pub fn expiry_ms() -> Result<u64, ExpiryHold> {
    let now = with_reading(AgreedClock::expiry_time).unwrap_or(Err(ExpiryHold::NoMajority))?;
    Ok(now.as_millis())
}

/// The time against which a retention is checked. While expiry is held, none has ended.
pub fn lock_ms() -> u64 {
    expiry_ms().unwrap_or(0)
}

/// Returns [`AgreedClock::creation_time`] in milliseconds, or this host's time before the first reading.
pub fn creation_ms() -> u64 {
    with_reading(AgreedClock::creation_time).map_or_else(crate::now_ms, Timestamp::as_millis)
}

/// Returns [`AgreedClock::present_time`] in milliseconds, or this host's time before the first reading.
pub fn present_ms() -> u64 {
    with_reading(AgreedClock::present_time).map_or_else(crate::now_ms, Timestamp::as_millis)
}
