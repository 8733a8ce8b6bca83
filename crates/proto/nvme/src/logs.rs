//! The Get Log Page command: NVMe, section 5.14, and Fabrics, section 5.3.

use crate::command::{put, put_text};
use crate::events::Events;
use crate::identify::put_firmware_revision;
use crate::limits::{NAMESPACE_ID_MAX, QUEUE_DEPTH_MAX};
use crate::{Command, Connect, Inventory, Reply, Status};
use std::net::SocketAddr;

// The RGO and RAE bits in dword 10 of Get Log Page.
const RETURN_GROUPS_ONLY: u32 = 1 << 8;
const RETAIN_ASYNCHRONOUS_EVENT: u32 = 1 << 15;

pub(crate) mod page {
    pub const ERRORS: u8 = 0x01;
    pub const HEALTH: u8 = 0x02;
    pub const FIRMWARE: u8 = 0x03;
    pub const CHANGED_NAMESPACES: u8 = 0x04;
    pub const ANA: u8 = 0x0c;
    pub const DISCOVERY: u8 = 0x70;
    pub const RESERVATION: u8 = 0x80;
}

/// Hosts read the ANA log at its largest possible size.
const ANA_LOG_SIZE: usize = 16 + 36 * NAMESPACE_ID_MAX as usize;

/// A way to reach a subsystem.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryEntry {
    pub nqn: String,
    /// The port id of the gateway.
    pub port: u16,
    /// Where the gateway listens.
    pub address: SocketAddr,
}

pub(crate) fn get(
    command: &Command,
    is_discovery: bool,
    events: &mut Events,
    inventory: &dyn Inventory,
) -> Result<Reply, Status> {
    let options = command.dword(10);
    let offset = command.qword(12);
    let dwords = u64::from(command.dword(11) << 16 | options >> 16) + 1;
    command.expect_data_size(dwords * 4)?;
    if !offset.is_multiple_of(4) {
        return Err(Status::INVALID_FIELD);
    }
    let id = options as u8;
    let log = match id {
        _ if is_discovery != (id == page::DISCOVERY) => return Err(Status::INVALID_LOG_PAGE),
        page::DISCOVERY => discovery(inventory),
        page::ERRORS => vec![0; 64],
        page::HEALTH => {
            // Volumes have no media of their own to wear out: all spare capacity is available.
            let mut log = vec![0; 512];
            log[3] = 100;
            log
        }
        page::FIRMWARE => {
            let mut log = vec![0; 512];
            log[0] = 1;
            put_firmware_revision(&mut log[8..16]);
            log
        }
        page::CHANGED_NAMESPACES | page::RESERVATION if offset != 0 => return Err(Status::INVALID_FIELD),
        page::CHANGED_NAMESPACES => events.take_changed_namespaces(),
        page::RESERVATION => events.take_notification(),
        page::ANA => ana(inventory, events.ana_changes, options & RETURN_GROUPS_ONLY != 0),
        _ => return Err(Status::INVALID_LOG_PAGE),
    };
    let part = usize::try_from(offset).ok().and_then(|offset| log.get(offset..)).ok_or(Status::INVALID_FIELD)?;
    let retains_event = options & RETAIN_ASYNCHRONOUS_EVENT != 0;
    if !retains_event {
        events.unmask(id);
    }
    Ok(Reply::padded(part, command.data_size()))
}

fn ana(inventory: &dyn Inventory, changes: u64, groups_only: bool) -> Vec<u8> {
    let mut log = vec![0; 16];
    let namespaces = inventory.namespaces();
    put(&mut log, 0, &changes.to_le_bytes());
    put(&mut log, 8, &(namespaces.len() as u16).to_le_bytes());
    for namespace in namespaces {
        let mut group = [0; 36];
        put(&mut group, 0, &namespace.id.to_le_bytes());
        group[4] = (!groups_only).into();
        put(&mut group, 8, &(changes + 1).to_le_bytes());
        group[16] = match () {
            () if !inventory.is_accessible(namespace.id) => 3,
            () if namespace.is_optimized => 1,
            () => 2,
        };
        put(&mut group, 32, &namespace.id.to_le_bytes());
        log.extend_from_slice(&group[..if groups_only { 32 } else { 36 }]);
    }
    log.resize(ANA_LOG_SIZE, 0);
    log
}

fn discovery(inventory: &dyn Inventory) -> Vec<u8> {
    let (generation, entries) = inventory.discovery();
    let mut log = vec![0; 1024 * (1 + entries.len())];
    put(&mut log, 0, &generation.to_le_bytes());
    put(&mut log, 8, &(entries.len() as u64).to_le_bytes());
    for (entry, bytes) in entries.iter().zip(log[1024..].chunks_mut(1024)) {
        let family = if entry.address.is_ipv4() { 1 } else { 2 };
        // TCP, the address family, an NVM subsystem, no secure channel required.
        put(bytes, 0, &[3, family, 2, 2]);
        put(bytes, 4, &entry.port.to_le_bytes());
        put(bytes, 6, &Connect::ANY_CONTROLLER.to_le_bytes());
        put(bytes, 8, &QUEUE_DEPTH_MAX.to_le_bytes());
        put_text(&mut bytes[32..64], &entry.address.port().to_string(), b' ');
        put_text(&mut bytes[256..512], &entry.nqn, 0);
        put_text(&mut bytes[512..768], &entry.address.ip().to_string(), b' ');
    }
    log
}
