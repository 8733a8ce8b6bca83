//! The units of one cluster on this host, under systemd or under the [`supervisor`].

use crate::{Result, failed, mounts, supervisor};
use cairn_client::cluster::{config_dir, known_clusters};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The configuration directory that the packaged units use.
const CONFIG_DIR: &str = "/etc/cairn";
const LINKS: &str = "/etc/systemd/system";
const PROPERTIES: &str = "--property=Id,LoadState,ActiveState,UnitFileState,MainPID,ExecMainStatus";

/// What a unit runs, in the order in which a host starts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    MetadataServer,
    ChunkServer,
    /// A gateway, bridge or management service. Its clients reconnect after a restart.
    Service,
    /// A mount, an NBD or vhost-user server, or the attach service. Its users lose their disks when it stops.
    Attachment,
    Timer,
    Agent,
}

/// A unit that systemd has loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// The full name of the unit, as systemd lists it.
    pub name: String,
    pub role: Role,
    /// The value of systemd's property `ActiveState`.
    pub state: String,
    /// It starts at boot.
    pub is_enabled: bool,
    /// Its main process, or zero.
    pub pid: u32,
    /// The exit code of its last process; zero while one runs.
    pub exit_code: i32,
}

impl Unit {
    /// True unless it is stopped for good.
    pub fn is_started(&self) -> bool {
        !matches!(self.state.as_str(), "inactive" | "failed")
    }

    /// True when its process has ended with an error.
    pub fn has_failed(&self) -> bool {
        self.pid == 0 && (self.state == "failed" || (self.state == "activating" && self.exit_code != 0))
    }

    /// True for a metadata server or a chunk server.
    pub fn is_server(&self) -> bool {
        self.role <= Role::ChunkServer
    }

    /// True when a restart fails no request. The attach service keeps its disks through one.
    pub(crate) fn is_restartable(&self) -> bool {
        self.role != Role::Attachment || parts(&self.name).is_some_and(|(template, _)| template == "attach")
    }

    /// True when its process runs another executable than the installed one.
    pub fn is_outdated(&self, installed: &Path) -> bool {
        let file = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
        file(format!("/proc/{}/exe", self.pid).as_ref()).is_some_and(|running| Some(running) != file(installed))
    }

    /// The directory of a server.
    pub fn directory(&self) -> PathBuf {
        unescape(parts(&self.name).map_or("", |(_, instance)| instance))
    }

    /// The place of a mount in `/etc/fstab`.
    pub fn mount_point(&self) -> Option<PathBuf> {
        self.name.strip_suffix(".mount").map(unescape)
    }

    /// The file with its arguments, if it has one.
    pub fn settings_file(&self) -> Option<PathBuf> {
        let (template, instance) = parts(&self.name)?;
        Some(settings_dir().join(format!("{template}-{instance}.conf"))).filter(|path| path.exists())
    }

    /// The name of a server, and the address on which it is set to listen.
    pub fn server(&self) -> Option<(String, SocketAddr)> {
        let dir = self.directory();
        if self.role == Role::MetadataServer {
            return mds_identity(&dir).map(|it| (format!("MDS#{}", it.id), it.addr));
        }
        let name = cairn_cs::read_identity(&dir).ok()?.cs.map_or(dir.display().to_string(), |cs| cs.to_string());
        Some((name, listen_address(&dir)?))
    }
}

/// The address on which the chunk server in a directory is set to listen.
pub(crate) fn listen_address(dir: &Path) -> Option<SocketAddr> {
    let options = cairn_types::text::read_file(&dir.join(cairn_cs::repository::OPTIONS_FILE)).ok()?;
    serde_json::from_str::<serde_json::Value>(&options).ok()?["listen"].as_str()?.parse().ok()
}

/// The identity in the directory of a metadata server, which may be running.
pub fn mds_identity(dir: &Path) -> Option<cairn_mds::repository::Identity> {
    serde_json::from_str(&cairn_types::text::read_file(&dir.join("mds.json")).ok()?).ok()
}

/// The units of one cluster on this host. All methods block.
#[derive(Clone, Debug)]
pub struct Units {
    cluster: String,
}

impl Units {
    /// Fails unless systemd runs and has Cairn's units.
    pub fn required(cluster: &str) -> Result<Self> {
        let advice = "Cairn's systemd units are not available; install the package, or give --no-units";
        systemctl(&["cat", "cairn-csd@check.service"]).map_err(|error| failed(format!("{advice}: {error}")))?;
        Ok(Self { cluster: cluster.to_owned() })
    }

    /// `None` without systemd or the package, and for a cluster whose files are not where the units look.
    pub fn find(cluster: &str) -> Option<Self> {
        let has_units = (config_dir() == Path::new(CONFIG_DIR) && has_systemd()) || supervisor::is_running();
        has_units.then(|| Self::required(cluster).ok())?
    }

    /// The name of the cluster.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The directory of the cluster's files.
    pub fn cluster_dir(&self) -> PathBuf {
        settings_dir().join("clusters").join(&self.cluster)
    }

    /// The unit of a template, such as `agent`, whose instance is the cluster.
    pub fn named(&self, template: &str) -> String {
        format!("cairn-{template}@{}.service", self.cluster)
    }

    /// The unit of the server in a directory. `template` is `mdsd` or `csd`.
    pub fn of_directory(template: &str, dir: &Path) -> String {
        format!("cairn-{template}@{}.service", escape(dir))
    }

    /// The units that are started or enabled, in starting order, with the mounts in `/etc/fstab`.
    pub fn list(&self) -> Result<Vec<Unit>> {
        let mounts = mounts::of_cluster(&self.cluster).into_iter().map(|place| format!("{}.mount", escape(&place)));
        let patterns: Vec<String> = mounts.chain(["cairn-*".to_owned()]).collect();
        let mut units = parse(&run(&["show", "--all", PROPERTIES], &patterns)?);
        let is_only = known_clusters(&settings_dir()) == [self.cluster.clone()];
        units.retain(|unit| (unit.is_enabled || unit.state != "inactive") && self.owns(unit).unwrap_or(is_only));
        units.sort_by(|a, b| (a.role, &a.name).cmp(&(b.role, &b.name)));
        Ok(units)
    }

    /// `None` when the unit does not say which cluster it is of.
    fn owns(&self, unit: &Unit) -> Option<bool> {
        let Some((template, instance)) = parts(&unit.name) else { return Some(true) };
        match template {
            "mdsd" => mds_identity(&unit.directory()).map(|it| it.cluster_name == self.cluster),
            "csd" => cairn_cs::read_identity(&unit.directory()).ok().map(|it| it.cluster_name == self.cluster),
            "s3" | "iscsi" | "nbd" | "vhost" | "mount" => {
                named_cluster(&std::fs::read_to_string(unit.settings_file()?).ok()?).map(|name| name == self.cluster)
            }
            _ => Some(instance == self.cluster),
        }
    }

    /// One unit, whatever its state.
    pub fn get(&self, name: &str) -> Result<Option<Unit>> {
        Ok(parse(&run(&["show", PROPERTIES], &[name])?).pop())
    }

    /// Enables and starts units.
    pub fn enable(&self, names: &[impl AsRef<str>]) -> Result<()> {
        run(&["enable", "--now"], names)?;
        sync_links();
        Ok(())
    }

    /// Enables a unit and queues its start, which for a gateway lasts until it serves.
    pub(crate) fn enable_without_waiting(&self, name: &str) -> Result<()> {
        run(&["enable", "--now", "--no-block"], &[name])?;
        sync_links();
        Ok(())
    }

    /// Stops and disables units, and forgets that they have failed.
    pub fn disable(&self, names: &[impl AsRef<str>]) -> Result<()> {
        run(&["disable", "--now"], names)?;
        sync_links();
        // It refuses a unit that is no longer loaded.
        let _ = run(&["reset-failed"], names);
        Ok(())
    }

    /// Runs `systemctl` with these words on units, such as `start` or `restart`. Without units it does nothing.
    pub fn run(&self, words: &[&str], names: &[impl AsRef<str>]) -> Result<()> {
        run(words, names).map(drop)
    }

    /// Why a unit has failed, in the words of its process if the journal has them.
    pub fn failure(&self, name: &str) -> String {
        if supervisor::is_running() {
            let said = supervisor::control(&["last-error", name]).ok().filter(|said| !said.is_empty());
            return said.unwrap_or_else(|| "see the log of `cairn node run`".to_owned());
        }
        let mut journalctl = Command::new("journalctl");
        let log = journalctl.args(["--lines=20", "--output=cat", "--unit", name]).stdin(Stdio::null()).output();
        let log = log.map(|it| String::from_utf8_lossy(&it.stdout).into_owned()).unwrap_or_default();
        let said = log.lines().rev().find_map(cairn_supervisor::error_in);
        said.map_or_else(|| format!("see `journalctl -u '{name}'`"), |line| line.chars().take(500).collect())
    }
}

pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

/// The configuration directory of the units' processes.
pub(crate) fn settings_dir() -> PathBuf {
    if supervisor::is_running() { config_dir() } else { CONFIG_DIR.into() }
}

/// The names of units.
pub fn names<'a>(units: impl IntoIterator<Item = &'a Unit>) -> Vec<String> {
    units.into_iter().map(|unit| unit.name.clone()).collect()
}

/// The main process of any unit, also of one that is not Cairn's.
pub(crate) fn main_pid(name: &str) -> Result<Option<u32>> {
    if !has_systemd() {
        return Ok(None);
    }
    Ok(run(&["show", "--value", "--property=MainPID", "--"], &[name])?.trim().parse().ok())
}

fn run(words: &[&str], names: &[impl AsRef<str>]) -> Result<String> {
    if names.is_empty() {
        return Ok(String::new());
    }
    systemctl(&words.iter().copied().chain(names.iter().map(AsRef::as_ref)).collect::<Vec<_>>())
}

fn systemctl(words: &[&str]) -> Result<String> {
    if supervisor::is_running() {
        return supervisor::control(words);
    }
    let output = Command::new("systemctl").args(words).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(format!("run systemctl: {error}")))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).lines().collect::<Vec<_>>().join(" ");
        return Err(failed(format!("systemctl {}: {said}", words.join(" "))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// systemd does not flush its links, and a power cut must not undo what a command has reported.
fn sync_links() {
    for name in ["", "multi-user.target.wants", "cairn-mdsd.target.wants", "cairn-csd.target.wants"] {
        let _ = std::fs::File::open(Path::new(LINKS).join(name)).and_then(|dir| dir.sync_all());
    }
}

/// The template without `cairn-`, and the instance.
pub(crate) fn parts(name: &str) -> Option<(&str, &str)> {
    name.strip_prefix("cairn-")?.rsplit_once('.')?.0.split_once('@')
}

pub(crate) fn role(name: &str) -> Option<Role> {
    Some(match parts(name).map(|(template, _)| template) {
        _ if name.ends_with(".mount") => Role::Attachment,
        Some(_) if name.ends_with(".timer") => Role::Timer,
        Some("mdsd") => Role::MetadataServer,
        Some("csd") => Role::ChunkServer,
        Some("mgmt" | "s3" | "iscsi" | "nvme" | "nfs" | "bridge") => Role::Service,
        Some("nbd" | "vhost" | "mount" | "attach") => Role::Attachment,
        Some("agent" | "ha-agent") => Role::Agent,
        _ => return None,
    })
}

/// Reads the output of `systemctl show`.
pub(crate) fn parse(text: &str) -> Vec<Unit> {
    let unit = |block: &str| {
        let value = |key: &str| block.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let name = value("Id").filter(|_| value("LoadState") != Some("not-found"))?;
        Some(Unit {
            name: name.to_owned(),
            role: role(name)?,
            state: value("ActiveState")?.to_owned(),
            is_enabled: value("UnitFileState") == Some("enabled"),
            pid: value("MainPID").and_then(|it| it.parse().ok()).unwrap_or(0),
            exit_code: value("ExecMainStatus").and_then(|it| it.parse().ok()).unwrap_or(0),
        })
    };
    text.split("\n\n").filter_map(unit).collect()
}

/// The cluster that the settings of a unit name.
fn named_cluster(settings: &str) -> Option<&str> {
    let lines = settings.lines().filter(|line| !line.trim_start().starts_with('#'));
    let words: Vec<&str> =
        lines.flat_map(|line| line.split([' ', '=', '"', '\''])).filter(|it| !it.is_empty()).collect();
    let after = |key: &str| words.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
    after("-c").or(after("--cluster")).or(after("CAIRN_CLUSTER"))
}

/// A path without `.`, `..` or doubled slashes as `systemd-escape --path` prints it.
pub fn escape(path: &Path) -> String {
    let bytes = path.as_os_str().as_bytes();
    let escape = |(position, byte): (usize, &u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if position > 0 => ".".to_owned(),
        b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b':' | b'_' => char::from(*byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    bytes.strip_prefix(b"/").unwrap_or(bytes).iter().enumerate().map(escape).collect()
}

pub(crate) fn unescape(instance: &str) -> PathBuf {
    let text = instance.replace('-', "/");
    let mut pieces = text.split("\\x");
    let mut bytes = format!("/{}", pieces.next().unwrap_or_default()).into_bytes();
    for (digits, rest) in pieces.filter_map(|piece| piece.split_at_checked(2)) {
        bytes.extend(u8::from_str_radix(digits, 16).into_iter().chain(rest.bytes()));
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_escaped_as_systemd_does_it() {
        let path = Path::new("/.srv/disk-1/a b.ü");
        let escaped = r"\x2esrv-disk\x2d1-a\x20b.\xc3\xbc";
        assert_eq!((escape(path).as_str(), unescape(escaped).as_path()), (escaped, path));
    }

    #[test]
    fn the_output_of_systemctl_is_read() {
        let text = "MainPID=0\nExecMainStatus=1\nId=cairn-csd@srv-a\\x2db-cs.service\nLoadState=loaded\n\
                    ActiveState=activating\nUnitFileState=enabled\n\nId=cairn-csd.target\nActiveState=active\n\n\
                    Id=cairn-s3@x.service\nLoadState=not-found\nActiveState=inactive\n\n\
                    Id=mnt-c.mount\nLoadState=loaded\nActiveState=active\nUnitFileState=generated\n";
        let [server, mount] = &parse(text)[..] else { panic!("{:?}", parse(text)) };
        assert!(server.has_failed() && server.is_started() && server.is_enabled && !mount.has_failed());
        assert_eq!((server.directory(), mount.role), ("/srv/a-b/cs".into(), Role::Attachment));
    }

    #[test]
    fn the_cluster_of_a_settings_file_is_found() {
        assert_eq!(named_cluster("# -c old\nCAIRN_CLUSTER=\"a\"\nARGUMENTS=--listen b"), Some("a"));
        assert_eq!(named_cluster("CAIRN_CLUSTER=a\nARGUMENTS=--cluster=b"), Some("b"));
        assert_eq!(named_cluster("ARGUMENTS=vm1"), None);
    }
}
