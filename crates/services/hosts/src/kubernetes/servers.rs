//! Gives a member its servers and services.

use super::bootstrap::{Note, World};
use super::host::{Marker, StorageHost};
use super::objects::Peer;
use super::{disks, rules, text};
use crate::disks::{Content, Disk, Use};
use crate::inventory::{Host, Inventory};
use crate::procedures::chunk_server::{CsOptions, free_space};
use crate::procedures::stores;
use crate::services::{self, Kind};
use crate::units::{Role, Units};
use anyhow::{Result, bail, ensure};
use cairn_mds::repository::FREE_ADVISED;
use serde_json::Value;
use std::path::PathBuf;

/// The port of the first chunk server of a node.
const FIRST_PORT: u16 = 2511;

/// A member at the start of a round.
pub struct Servers<'a> {
    pub host: &'a StorageHost,
    pub units: &'a Units,
    pub inventory: &'a Inventory,
    pub own: &'a Host,
    pub node: &'a Value,
    pub pods: &'a [Peer],
}

impl Servers<'_> {
    /// Starts the agent. A wiped node also takes the place of its earlier self.
    pub fn join(&self) -> Result<()> {
        let mut arguments = self.host.node_options();
        if let Some(old) = rules::predecessor(self.inventory, self.own, self.host.settings().ip, self.pods) {
            let is_down = self.inventory.is_down(old);
            ensure!(is_down, "waiting until the host {}, whose place this node takes, is down", old.name);
            arguments.push(format!("--replaces={}", old.id));
            // Only this command gives a blank disk the id of a lost one.
            arguments.extend(self.new_disks()?.iter().map(|disk| format!("--disk={}", disk.display())));
            arguments.extend(self.store_options()?);
        }
        self.host.run("node join --no-mds --yes", &arguments)
    }

    /// Returns true if it has created one.
    pub fn add_metadata_server(&self) -> Result<bool> {
        let has_unit = self.units.list()?.iter().any(|unit| unit.role == Role::MetadataServer);
        let was_begun = !has_unit && self.inventory.stat.mds.iter().any(|mds| mds.addr.ip() == self.host.settings().ip);
        if !was_begun && rules::next_metadata_host(self.host.node(), self.inventory, self.pods) != Some(&self.own.id) {
            return Ok(false);
        }
        let is_full = free_space(&self.host.state_dir).is_some_and(|free| free < FREE_ADVISED);
        if is_full && !self.host.settings().is_on("littleSpace") {
            self.host.set_note(Note::Full)?;
            bail!("a metadata server needs 10 GB of free space in storage.stateDir, or storage.littleSpace");
        }
        self.host.run("node join --mds", &self.host.node_options()).map(|()| true)
    }

    /// A disk that fails does not keep the others out.
    pub fn add_disks(&self) -> Result<()> {
        let old = self.host.chunk_servers()?;
        for disk in &self.new_disks()? {
            let mut arguments = self.store_options()?;
            arguments.push(format!("-a={}", self.host.settings().ip));
            arguments.push(disk.display().to_string());
            self.host.report_disk(disk, self.host.run("disk create --yes", &arguments));
        }
        let zone = text(&self.node["metadata"]["labels"]["topology.kubernetes.io/zone"]);
        for dir in self.host.chunk_servers()?.iter().filter(|_| !zone.is_empty()) {
            if CsOptions::read(dir).is_ok_and(|options| options.place.site.is_empty()) {
                self.host.run("cs set-location", &[format!("-r={}", dir.display()), format!("--site={zone}")])?;
                // Servers that have data must not restart on all nodes at once.
                if !old.contains(dir) {
                    self.units.run(&["restart"], &[Units::of_directory("csd", dir)])?;
                }
            }
        }
        Ok(())
    }

    fn store_options(&self) -> Result<Vec<String>> {
        let mut options = Vec::new();
        if self.host.chunk_servers()?.is_empty() {
            options.push(format!("--first-port={FIRST_PORT}"));
        }
        let size = self.host.settings().text("diskSize");
        if !size.is_empty() {
            options.push(format!("--size={size}"));
        }
        Ok(options)
    }

    /// The listed disks that have no enabled server, and may get one. The others are reported.
    fn new_disks(&self) -> Result<Vec<PathBuf>> {
        let enabled = self.host.chunk_servers()?;
        let mut paths = Vec::new();
        for disk in &self.host.listed_disks(self.node)? {
            // The directory of an enabled server may be empty because its disk is not mounted.
            if !enabled.contains(&disk.directory) && self.host.report_disk(&disk.path, self.check_disk(disk)) {
                paths.push(disk.path.clone());
            }
        }
        Ok(paths)
    }

    fn check_disk(&self, disk: &Disk) -> Result<()> {
        let stat = &self.inventory.stat;
        disks::check_content(disk, stat.cluster, !self.host.settings().text("diskSize").is_empty())?;
        if disk.is_raw && matches!(disk.content, Content::Empty) && !disk.is_half_made {
            self.check_blank_device(disk)?;
        }
        let usage = self.host.context.with_local(async |local| Ok(disk.judge(&local.client, stat, false).await?))?;
        if let Use::Orphan(server, store) = &usage {
            // Several nodes may see one disk.
            let is_ours = server.addr.ip() == self.host.settings().ip || server.location.host_name == self.own.name;
            ensure!(is_ours, "it holds the store of {} of the host {}", server.cs, server.location.host_name);
            let is_needed = !stores::examine(&*self.host.context, server.cs)?.lost.is_empty();
            self.rebuild_marker(store).set(!is_needed)?;
            ensure!(!is_needed, "it has data that is nowhere else in reach; see `cairn disk create --keep-data`");
        }
        let is_being_rebuilt =
            matches!(&disk.content, Content::Store(label) if self.rebuild_marker(&label.store).is_set());
        disks::check_use(disk, &usage, is_being_rebuilt)
    }

    /// A pattern takes a blank device only if that cannot be the new volume of another storage system.
    fn check_blank_device(&self, disk: &Disk) -> Result<()> {
        if disks::is_named(&disks::entries(self.host.settings(), self.node), &disk.path) {
            return Ok(());
        }
        let advice = "list it without `*` and `?` to use it";
        let is_local = disks::is_local_drive(&disk.path, &crate::drives::sys_dir(&disk.path)?);
        ensure!(is_local, "it is no local drive; {advice}");
        // The volumes of a cloud look like local drives.
        if let Some(driver) = self.host.objects.other_attacher()? {
            bail!("it may be a volume that {driver} has attached to this node; {advice}");
        }
        Ok(())
    }

    fn rebuild_marker(&self, store: &[u8]) -> Marker {
        self.host.marker(&format!("rebuild-{}", cairn_types::hex::encode(store)))
    }

    /// Acts only when the chart's value has changed, so that what an administrator has set stays.
    pub fn place_service(&self, kind: Kind) -> Result<()> {
        let marker = self.host.marker(&kind.to_string());
        let is_wanted = self.host.settings().wants(kind);
        if marker.is_set() == is_wanted {
            return Ok(());
        }
        let placed = self.host.context.with_local(async |local| Ok(services::list(local, self.inventory).await?))?;
        if placed.iter().any(|service| service.service == kind && service.host_id == self.own.id) != is_wanted {
            let verb = if is_wanted { "service create" } else { "service delete" };
            let mut arguments = vec![kind.to_string(), format!("--hosts={}", self.own.id)];
            arguments.extend((is_wanted && kind == Kind::S3).then(|| self.s3_option(&placed)));
            self.host.run(verb, &arguments)?;
        }
        marker.set(is_wanted)
    }

    /// One Service leads to all gateways. So they all have plain HTTP, or all have a certificate for its name.
    fn s3_option(&self, placed: &[services::Placed]) -> String {
        if placed.iter().any(|other| other.options.exposes_http(other.service)) {
            return "--tls=false".to_owned();
        }
        format!("--domain={}-s3.{}.svc", self.host.settings().text("release"), self.host.objects.namespace())
    }
}
