//! Asynchronous events and the logs that describe them: NVMe, sections 5.2 and 5.14.

use crate::command::put;
use crate::logs::page;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

// Bits of the Asynchronous Event Configuration feature.
const NAMESPACE_ATTRIBUTE_NOTICES: u32 = 1 << 8;
const ANA_CHANGE_NOTICES: u32 = 1 << 11;
const DISCOVERY_LOG_CHANGE_NOTICES: u32 = 1 << 31;

// Events as a completion reports them: the information in byte 1, and the type in byte 0.
const NAMESPACE_ATTRIBUTE_CHANGED: u32 = 0x0002;
const ANA_CHANGE: u32 = 0x0302;
const DISCOVERY_LOG_PAGE_CHANGE: u32 = 0xf002;
const RESERVATION_LOG_PAGE_AVAILABLE: u32 = 0x0006;

/// Reservation notifications kept for a host that does not read them.
const NOTIFICATIONS_MAX: usize = 64;

/// What happened to a host's registration or reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationEvent {
    RegistrationPreempted = 1,
    ReservationReleased = 2,
    ReservationPreempted = 3,
}

/// A change that a controller reports to its host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// This namespace was added, removed or resized.
    NamespaceChanged(u32),
    /// The ANA state of a namespace changed.
    PathsChanged,
    /// The discovery log changed.
    DiscoveryChanged,
    /// Another host's command affected this one, on this namespace.
    Reservation(u32, ReservationEvent),
}

/// The events of one controller. Each kind is known by its log page.
#[derive(Default)]
pub(crate) struct Events {
    /// The Asynchronous Event Configuration feature.
    pub enabled: u32,
    /// The Reservation Notification Mask feature, by namespace.
    pub reservation_masks: BTreeMap<u32, u32>,
    pub ana_changes: u64,
    pending: BTreeSet<u8>,
    /// Reported, and not again until the host has read the log page.
    masked: BTreeSet<u8>,
    changed_namespaces: BTreeSet<u32>,
    notifications: VecDeque<(u64, u32, ReservationEvent)>,
    notification_count: u64,
}

impl Events {
    pub fn add(&mut self, event: Event) {
        let log = match event {
            Event::NamespaceChanged(id) => {
                self.changed_namespaces.insert(id);
                self.ana_changes += 1;
                page::CHANGED_NAMESPACES
            }
            Event::PathsChanged => {
                self.ana_changes += 1;
                page::ANA
            }
            Event::DiscoveryChanged => page::DISCOVERY,
            Event::Reservation(id, kind) => {
                if self.reservation_masks.get(&id).is_some_and(|mask| mask >> kind as u32 & 1 != 0) {
                    return;
                }
                // A gap in the count tells the host that notifications were lost.
                self.notification_count += 1;
                if self.notifications.len() == NOTIFICATIONS_MAX {
                    self.notifications.pop_back();
                }
                self.notifications.push_back((self.notification_count, id, kind));
                page::RESERVATION
            }
        };
        self.pending.insert(log);
    }

    /// The result of the next Asynchronous Event Request to complete. An event waits until the host enables its kind,
    /// so that none is lost while a host sets its controller up.
    pub fn take(&mut self) -> Option<u32> {
        let describe = |log: u8| match log {
            page::CHANGED_NAMESPACES => {
                (self.enabled & NAMESPACE_ATTRIBUTE_NOTICES != 0).then_some(NAMESPACE_ATTRIBUTE_CHANGED)
            }
            page::ANA => (self.enabled & ANA_CHANGE_NOTICES != 0).then_some(ANA_CHANGE),
            page::DISCOVERY => (self.enabled & DISCOVERY_LOG_CHANGE_NOTICES != 0).then_some(DISCOVERY_LOG_PAGE_CHANGE),
            _ => Some(RESERVATION_LOG_PAGE_AVAILABLE),
        };
        let (log, kind): (u8, u32) =
            self.pending.difference(&self.masked).find_map(|log| Some((*log, describe(*log)?)))?;
        self.pending.remove(&log);
        self.masked.insert(log);
        Some(u32::from(log) << 16 | kind)
    }

    pub fn unmask(&mut self, log: u8) {
        self.masked.remove(&log);
    }

    pub fn take_changed_namespaces(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.changed_namespaces).into_iter().flat_map(u32::to_le_bytes).collect()
    }

    pub fn take_notification(&mut self) -> Vec<u8> {
        let mut log = vec![0; 64];
        if let Some((count, namespace, kind)) = self.notifications.pop_front() {
            put(&mut log, 0, &count.to_le_bytes());
            log[8] = kind as u8;
            log[9] = self.notifications.len() as u8;
            put(&mut log, 12, &namespace.to_le_bytes());
        }
        log
    }
}
