//! The libvirt definition of a domain, and what it becomes in another cluster.

use super::xml::{self, Element};
use cairn_macros::boxed;
use cairn_service::{Error, Record, Store};
use quick_xml::escape::escape;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub(super) const PREFIX: &str = "ha/domain/";
const XML_SIZE_MAX: usize = 128 << 10;
/// The devices that a test keeps, besides disks, screens and terminals. None of them leads out of the guest.
const TEST_DEVICES: [&str; 8] = ["emulator", "controller", "video", "memballoon", "watchdog", "panic", "iommu", "hub"];

/// Where a stored definition comes from.
#[derive(Clone, Copy, Debug)]
pub enum Origin {
    /// From libvirt on the node that last ran the domain.
    Own,
    /// From a peer, or from a recovery test.
    Copied,
}

impl Origin {
    pub(crate) fn key(self, domain: &str) -> String {
        format!("{PREFIX}{domain}/{}", if matches!(self, Self::Own) { "own" } else { "copied" })
    }
}

/// A domain as libvirt describes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Definition {
    /// The output of `virsh dumpxml`.
    pub xml: String,
    /// Of a copy: by the target of each disk, such as `vda`, the id of its volume in this cluster.
    pub volumes: BTreeMap<String, u64>,
    /// The copy gets no network, and an identity of its own.
    pub is_test: bool,
    /// The domain of a copy was edited in this cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_edited: bool,
}

impl Record for Definition {}

/// A disk of a domain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Its name in the domain.
    pub target: String,
    /// The name or id of the volume that it seems to be.
    pub volume: Option<String>,
    /// The Unix socket of its NBD server.
    pub socket: Option<String>,
    /// Other domains write to it too.
    pub is_shareable: bool,
}

impl Disk {
    fn of(disk: &Element) -> Option<Self> {
        let target = disk.child("target")?.attribute("dev")?.to_owned();
        let source = disk.child("source")?;
        let nbd = Some(source).filter(|it| it.attribute("protocol") == Some("nbd"));
        let device =
            || ["/dev/cairn/by-id/", "/dev/cairn/"].iter().find_map(|dir| source.attribute("dev")?.strip_prefix(dir));
        let serial = || disk.child("serial")?.text.strip_prefix("cairn-");
        let volume = nbd.and_then(|it| it.attribute("name")).or_else(device).or_else(serial).map(str::to_owned);
        Some(Self {
            target,
            volume,
            socket: nbd.and_then(|it| it.child("host")?.attribute("socket")).map(str::to_owned),
            is_shareable: disk.child("shareable").is_some(),
        })
    }
}

/// Why the copied definition of a domain cannot be used in this cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LocalizeError {
    #[error("the definition of the domain {domain} is malformed or too long")]
    Malformed { domain: String },
    #[error("the disk {target} of the domain {domain} is not among its protected volumes")]
    UnprotectedDisk { domain: String, target: String },
}

impl Definition {
    /// The stored definition of a domain.
    #[boxed]
    pub async fn read(store: &Store, origin: Origin, domain: &str) -> Result<Option<Self>, Error> {
        Ok(store.get(&origin.key(domain)).await?.map(|it| it.value))
    }

    fn root(&self) -> Option<Element> {
        let root = (self.xml.len() <= XML_SIZE_MAX).then(|| Element::parse(&self.xml))?;
        root.filter(|it| it.name == "domain" && it.child("name").is_some())
    }

    pub(crate) fn uuid(&self) -> Option<String> {
        Some(self.root()?.child("uuid")?.text.clone())
    }

    /// Its disks that have a source.
    pub fn disks(&self) -> Vec<Disk> {
        self.root()
            .iter()
            .flat_map(|it| it.below("devices"))
            .filter(|it| it.name == "disk")
            .filter_map(Disk::of)
            .collect()
    }

    /// The XML of a copy with this name, whose disks are exports of the NBD server at `socket`.
    ///
    /// # Errors
    /// When the XML is malformed, or a disk has no volume here.
    pub fn localized(&self, name: &str, socket: &str) -> Result<String, LocalizeError> {
        let root = self.root().ok_or_else(|| LocalizeError::Malformed { domain: name.to_owned() })?;
        let mut edits = Vec::new();
        for element in root.children.iter().chain(root.below("os")) {
            let is_identity = matches!(&element.name[..], "uuid" | "genid" | "sysinfo" | "smbios" | "nvram");
            if element.name == "name" {
                edits.push((element, format!("<name>{}</name>", escape(name))));
            } else if self.is_test && (is_identity || element.name.contains(':')) {
                edits.push((element, String::new()));
            }
        }
        for device in root.below("devices") {
            let new = match (&device.name[..], device.attribute("type")) {
                ("disk", _) => self.local_disk(device, name, socket)?,
                // The definition lacks the password of the screen, so only libvirt may reach that.
                ("graphics", Some(kind @ ("vnc" | "spice"))) => {
                    format!("<graphics type='{kind}'><listen type='none'/></graphics>")
                }
                ("serial" | "console", Some("pty")) | ("input", Some("tablet" | "mouse" | "keyboard")) => continue,
                (kind, _) if self.is_test && !TEST_DEVICES.contains(&kind) => String::new(),
                _ => continue,
            };
            edits.push((device, new));
        }
        Ok(xml::replace(&self.xml, edits))
    }

    fn local_disk(&self, disk: &Element, domain: &str, socket: &str) -> Result<String, LocalizeError> {
        let target = disk.child("target").and_then(|it| it.attribute("dev")).unwrap_or_default();
        let kept = disk.children.iter().filter(|it| !matches!(&it.name[..], "source" | "auth" | "backingStore"));
        let kept: String = kept.map(|it| &self.xml[it.span.clone()]).collect();
        let removable = disk.attribute("device").filter(|it| matches!(*it, "cdrom" | "floppy"));
        match (self.volumes.get(target), removable) {
            (Some(volume), _) => Ok(format!(
                "<disk type='network' device='{}'><source protocol='nbd' name='{volume}'>\
                 <host transport='unix' socket='{}'/></source>{kept}</disk>",
                removable.unwrap_or("disk"),
                escape(socket)
            )),
            (None, Some(device)) => Ok(format!("<disk type='file' device='{device}'>{kept}</disk>")),
            (None, None) => {
                Err(LocalizeError::UnprotectedDisk { domain: domain.to_owned(), target: target.to_owned() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = "<domain type='kvm'>\n <name>web</name> <uuid>1</uuid><os><nvram>/vars</nvram></os><devices>
        <disk type='block'><source dev='/dev/cairn/a&amp;b'/><target dev='vda'/></disk>
        <disk><source protocol='iscsi' name='iqn/1'/><target dev='vdb'/><serial>cairn-7</serial></disk>
        <disk device='cdrom'><source file='/install.iso'/><target dev='sda'/></disk>
        <interface type='bridge'><source bridge='br0'/></interface><hostdev/><serial type='tcp'/>
        <graphics type='vnc' listen='0.0.0.0'/></devices><qemu:commandline/></domain>";

    fn copy(xml: &str, is_test: bool) -> Definition {
        let volumes = [("vda".into(), 3), ("vdb".into(), 4)].into();
        Definition { xml: xml.to_owned(), volumes, is_test, is_edited: false }
    }

    #[test]
    fn a_copy_gets_local_disks_and_a_test_also_loses_every_way_out() {
        let volumes = |xml: &str| Vec::from_iter(copy(xml, false).disks().into_iter().filter_map(|it| it.volume));
        assert_eq!(volumes(XML), ["a&b", "7"]);
        for is_test in [false, true] {
            let xml = copy(XML, is_test).localized("other", "/run/s").unwrap();
            assert_eq!(volumes(&xml), ["3", "4"]);
            assert!(xml.contains("<name>other</name>") && !xml.contains("0.0.0.0") && !xml.contains(".iso"), "{xml}");
            for part in ["<uuid", "<nvram", "<interface", "<hostdev", "'tcp'", "<qemu:"] {
                assert_eq!(xml.contains(part), !is_test, "{part} in {xml}");
            }
        }
    }

    #[test]
    fn an_unprotected_disk_and_malformed_text_are_refused() {
        assert!(
            copy(&XML.replace("vdb", "vdc"), false).localized("a", "s").unwrap_err().to_string().contains("disk vdc")
        );
        let odd = ["<a>".repeat(9999), format!("<!DOCTYPE a>{XML}"), format!("\u{feff}{XML}")];
        for text in (0..XML.len()).map(|end| &XML[..end]).chain(odd.iter().map(String::as_str)) {
            assert!(copy(text, true).localized("a", "s").is_err(), "{text}");
        }
    }
}
