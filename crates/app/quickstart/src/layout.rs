//! The directory of a quickstart cluster.
//!
//! ```text
//! DIR/quickstart.json   name and ports; written when the cluster is complete, and anew from the servers if it is lost
//! DIR/etc/              what is /etc/cairn on a real node: bs.list, key, host_id (CAIRN_CONFIG_DIR)
//! DIR/etc/api-token     an admin token of the REST API
//! DIR/etc/s3            the address and keys of the S3 gateway
//! DIR/mds1..3  DIR/cs1..4   repositories
//! DIR/mnt  DIR/nbd.sock     mount point and socket
//! DIR/log/              output of the daemons
//! DIR/env               read by a shell to use the cluster
//! ```

use anyhow::{Context as _, Result, bail};
use cairn_command::chunk_server::{self, CsOptions, Place};
use cairn_command::context::Context;
use cairn_command::metadata_server;
use cairn_command::quote;
use cairn_cs::MakeCs;
use cairn_types::{ClusterId, HostId};
use cairn_wire::auth::ClusterKey;
use serde::{Deserialize, Serialize};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{CS_COUNT, CS_COUNT_MAX, MDS_COUNT};

/// Space of a chunk server unless given, if a sixteenth of the free space is not less.
const CS_SIZE_DEFAULT: u64 = 3 << 30;
/// Least space a chunk server is made with.
const CS_SIZE_MIN: u64 = 512 << 20;
/// What a metadata server takes at first, and a little for it to grow.
const MDS_SIZE: u64 = 208 << 20;

/// There while the first start is under way.
const INCOMPLETE: &str = ".quickstart-incomplete";

/// The contents of `quickstart.json`.
#[derive(Clone, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// Name of the cluster.
    pub cluster: String,
    /// Ports of the metadata servers.
    pub mds_ports: Vec<u16>,
    /// Ports of the chunk servers.
    pub cs_ports: Vec<u16>,
    /// Port of the NBD server.
    pub nbd_port: u16,
    /// Space of each chunk server.
    pub cs_size: u64,
    /// Port of the management service. Release 0.1.0 had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_port: Option<u16>,
    /// Port of the iSCSI target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub iscsi_port: Option<u16>,
    /// Port of the NVMe/TCP target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nvme_port: Option<u16>,
    /// Port of the S3 gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3_port: Option<u16>,
    /// Port of the NFS server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs_port: Option<u16>,
}

/// Where the services listen.
#[derive(Clone, Copy)]
pub struct ServicePorts {
    pub api: u16,
    pub iscsi: u16,
    pub nvme: u16,
    pub s3: u16,
    pub nfs: u16,
}

impl State {
    pub fn ports(&self) -> impl Iterator<Item = u16> {
        let services =
            [Some(self.nbd_port), self.api_port, self.iscsi_port, self.nvme_port, self.s3_port, self.nfs_port];
        self.mds_ports.iter().chain(&self.cs_ports).copied().chain(services.into_iter().flatten())
    }

    fn from_text(text: &[u8]) -> Result<Self> {
        let state: Self = serde_json::from_str(&cairn_types::text::decode(text)?)?;
        let mds = state.mds_ports.len();
        let cs = state.cs_ports.len();
        if ![1, MDS_COUNT].contains(&mds) || !(CS_COUNT..=CS_COUNT_MAX).contains(&cs) {
            bail!("it names {mds} + {cs} servers, not 1 or {MDS_COUNT} + {CS_COUNT} to {CS_COUNT_MAX}");
        }
        Ok(state)
    }

    /// What the directories of the servers tell; only the port of the NBD server is a new one.
    fn of_servers(dir: &Path) -> Result<Self> {
        let mut clusters = Vec::new();
        let mut mds_ports = Vec::new();
        let mut cs_ports = Vec::new();
        let mut cs_size = 0;
        for n in 1..=MDS_COUNT {
            let identity = cairn_mds::repository::Repository::open(&dir.join(format!("mds{n}")))?.identity;
            clusters.push((identity.cluster_id().unwrap_or_default(), identity.cluster_name));
            mds_ports.push(identity.addr.port());
            if n == 1 && identity.servers.len() == 1 && !dir.join("mds2").exists() {
                break;
            }
        }
        let count = (CS_COUNT..=CS_COUNT_MAX).rfind(|n| dir.join(format!("cs{n}")).is_dir()).unwrap_or(CS_COUNT);
        for n in 1..=count {
            let server = dir.join(format!("cs{n}"));
            let identity = cairn_cs::read_identity(&server)?;
            clusters.push((identity.cluster, identity.cluster_name));
            cs_ports.push(CsOptions::read(&server)?.listen.port());
            let store = server.join("store");
            let found = std::fs::metadata(&store).with_context(|| format!("look at {}", store.display()))?;
            cs_size = found.len().max(cs_size);
        }
        clusters.dedup();
        let [(_, cluster)] = &clusters[..] else {
            bail!("the servers in {} belong to different clusters", dir.display())
        };
        let is_taken = |port: &u16| mds_ports.contains(port) || cs_ports.contains(port);
        let mut free = free_ports(None, count)?.into_iter();
        let nbd_port = free.find(|port| !is_taken(port)).context("one port is left")?;
        Ok(Self {
            cluster: cluster.clone(),
            mds_ports,
            cs_ports,
            nbd_port,
            cs_size,
            api_port: None,
            iscsi_port: None,
            nvme_port: None,
            s3_port: None,
            nfs_port: None,
        })
    }
}

pub struct Layout {
    /// This path is absolute.
    pub dir: PathBuf,
    pub state: State,
    service_ports: std::cell::OnceCell<ServicePorts>,
}

/// Holds a directory, made if it is not there, until the answer is dropped: two first starts at once would clear away
/// each other's servers. The directory itself is locked, so that one of something else gets no file of ours.
pub fn keep_others_out(dir: &Path) -> Result<File> {
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    let held = File::open(dir).with_context(|| format!("open {}", dir.display()))?;
    match held.try_lock() {
        Ok(()) => Ok(held),
        Err(TryLockError::WouldBlock) => {
            bail!("another quickstart runs on {}; stop that one first, or choose another --dir", dir.display())
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("lock {}", dir.display())),
    }
}

impl Layout {
    fn new(dir: PathBuf, state: State) -> Self {
        Self { dir, state, service_ports: Default::default() }
    }

    /// True when a complete cluster is there, or what is left of one.
    pub fn exists(dir: &Path) -> bool {
        let has_servers = || dir.join("etc").is_dir() && part_names().any(|name| dir.join(name).is_dir());
        dir.join("quickstart.json").exists() || (!dir.join(INCOMPLETE).exists() && has_servers())
    }

    /// Begins a new cluster in an empty directory, held by the caller. What an interrupted first start left behind is
    /// replaced.
    pub fn create(
        dir: &Path,
        mds_count: usize,
        cs_count: usize,
        cs_size: Option<u64>,
        first_port: Option<u16>,
    ) -> Result<Self> {
        let dir = std::fs::canonicalize(dir)?;
        let marker = dir.join(INCOMPLETE);
        let occupied = std::fs::read_dir(&dir)?.next().is_some();
        if occupied && !marker.exists() {
            bail!("{} is not empty and holds no quickstart cluster; choose another --dir", dir.display());
        }
        for name in ["etc", "log"].map(str::to_owned).into_iter().chain(part_names()) {
            if dir.join(&name).exists() {
                std::fs::remove_dir_all(dir.join(&name)).context("remove what an interrupted start left")?;
            }
        }
        std::fs::write(&marker, "").with_context(|| format!("write to {}", dir.display()))?;
        for name in ["etc", "log", "mnt", "bin"] {
            std::fs::create_dir_all(dir.join(name))?;
        }
        let free = chunk_server::free_space(&dir).unwrap_or(u64::MAX);
        let cs_size = cs_size.unwrap_or(CS_SIZE_DEFAULT.min(free / (4 * cs_count as u64))) & !((1 << 20) - 1);
        if cs_size < CS_SIZE_MIN {
            let free = cairn_types::format_size(free);
            bail!(
                "{} has {free} free, and a chunk server would get {}; it needs at least {} (--cs-size), and four \
                 times that must be free",
                dir.display(),
                cairn_types::format_size(cs_size),
                cairn_types::format_size(CS_SIZE_MIN)
            );
        }
        let metadata_size = mds_count as u64 * MDS_SIZE;
        let needed = (cs_count as u64).saturating_mul(cs_size).saturating_add(metadata_size);
        if needed > free {
            let needed = cairn_types::format_size(needed);
            let free = cairn_types::format_size(free);
            bail!("quickstart needs {needed}, but {} has {free} free; choose a smaller --cs-size", dir.display());
        }
        let mut ports = free_ports(first_port, cs_count)?.into_iter();
        let state = State {
            cluster: "quickstart".to_owned(),
            mds_ports: ports.by_ref().take(mds_count).collect(),
            cs_ports: ports.by_ref().take(cs_count).collect(),
            nbd_port: ports.next().context("one port is left")?,
            cs_size,
            api_port: ports.next(),
            iscsi_port: ports.next(),
            nvme_port: ports.next(),
            s3_port: ports.next(),
            nfs_port: ports.next(),
        };
        let layout = Self::new(dir, state);
        layout.link_executable()?;
        Ok(layout)
    }

    /// Opens the cluster of an earlier start.
    pub fn open(dir: &Path) -> Result<Self> {
        let dir = std::fs::canonicalize(dir)?;
        let path = dir.join("quickstart.json");
        let found = match std::fs::read(&path) {
            Ok(text) => State::from_text(&text).map_err(|error| format!("is damaged ({error})")),
            Err(error) if error.kind() == ErrorKind::NotFound => Err("is missing".to_owned()),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let layout = match found {
            Ok(state) => Self::new(dir, state),
            Err(wrong) => Self::restore(dir, &format!("{} {wrong}", path.display()))?,
        };
        // Left by a first start that a power cut ended late; without the state it would have all be made anew.
        let _ = std::fs::remove_file(layout.dir.join(INCOMPLETE));
        layout.link_executable()?;
        Ok(layout)
    }

    fn link_executable(&self) -> Result<()> {
        let link = self.dir.join("bin/cairn");
        if let Err(error) = std::fs::remove_file(&link)
            && error.kind() != ErrorKind::NotFound
        {
            bail!("replace {}: {error}; run quickstart as the owner of that directory", link.display());
        }
        let executable = std::env::current_exe()?;
        std::os::unix::fs::symlink(executable, &link).with_context(|| format!("create {}", link.display()))
    }

    /// The data do not depend on the file with the state, and all that it says can be found out.
    fn restore(dir: PathBuf, wrong: &str) -> Result<Self> {
        let state = State::of_servers(&dir).with_context(|| {
            format!(
                "{wrong}, and cannot be recreated from the server directories. They are unchanged, and their data is \
                 not lost: each intact server can be run by hand (`. {}`, then `cairn mds run -r DIR` and `cairn cs \
                 run -r DIR`). Fix this first",
                quote::shell(dir.join("env"))
            )
        })?;
        let layout = Self::new(dir, state);
        layout.seal()?;
        eprintln!("{wrong}; it was recreated from the server directories");
        Ok(layout)
    }

    /// The cluster is complete: the next start finds it.
    pub fn seal(&self) -> Result<()> {
        self.write_state(&self.state)
    }

    /// The ports of the services. Where the state names none, free ones are chosen and kept.
    pub fn service_ports(&self) -> Result<ServicePorts> {
        if let Some(ports) = self.service_ports.get() {
            return Ok(*ports);
        }
        let mut state = self.state.clone();
        let wanted =
            [&mut state.api_port, &mut state.iscsi_port, &mut state.nvme_port, &mut state.s3_port, &mut state.nfs_port];
        let mut ports = [0; 5];
        let mut free = Vec::new();
        if wanted.iter().any(|port| port.is_none()) {
            free = free_ports(None, self.cs_count())?;
            free.retain(|port| self.state.ports().all(|ours| ours != *port));
        }
        for (port, kept) in ports.iter_mut().zip(wanted) {
            *port = *kept.insert(kept.or_else(|| free.pop()).context("too few ports are free")?);
        }
        if state.ports().count() != self.state.ports().count() {
            self.write_state(&state)?;
        }
        let [api, iscsi, nvme, s3, nfs] = ports;
        Ok(*self.service_ports.get_or_init(|| ServicePorts { api, iscsi, nvme, s3, nfs }))
    }

    /// The file with the token of the API.
    pub fn token_file(&self) -> PathBuf {
        self.config_dir().join("api-token")
    }

    fn write_state(&self, state: &State) -> Result<()> {
        let text = serde_json::to_string_pretty(state)? + "\n";
        cairn_env_real::replace_file(&self.dir.join("quickstart.json"), text.as_bytes(), 0o644)?;
        let _ = std::fs::remove_file(self.dir.join(INCOMPLETE));
        Ok(())
    }

    /// Refuses to start while something else listens on one of the ports, apart from the `unused` ones.
    pub fn check_ports(&self, unused: &[u16]) -> Result<()> {
        for port in self.state.ports().filter(|port| !unused.contains(port)) {
            let addr = SocketAddr::from(([127, 0, 0, 1], port));
            if let Err(error) = TcpListener::bind(addr) {
                bail!(
                    "port {port} is in use: {error}; the cluster in {} keeps its ports, so stop what listens there, \
                     which may be one of its own processes",
                    self.dir.display()
                );
            }
        }
        Ok(())
    }

    /// The directory that takes the place of /etc/cairn.
    pub fn config_dir(&self) -> PathBuf {
        self.dir.join("etc")
    }

    /// Repository of metadata server `n`, from 1.
    pub fn mds_dir(&self, n: usize) -> PathBuf {
        self.dir.join(format!("mds{n}"))
    }

    /// Repository of chunk server `n`, from 1.
    pub fn cs_dir(&self, n: usize) -> PathBuf {
        self.dir.join(format!("cs{n}"))
    }

    pub fn mount_dir(&self) -> PathBuf {
        self.dir.join("mnt")
    }

    /// Socket of the NBD server.
    pub fn nbd_socket(&self) -> PathBuf {
        self.dir.join("nbd.sock")
    }

    /// Output of a daemon.
    pub fn log_file(&self, label: &str) -> PathBuf {
        self.dir.join("log").join(format!("{label}.log"))
    }

    /// Draws a password and derives the cluster key from it. The password is kept beside the key, for `node auth`
    /// elsewhere.
    pub fn new_key(&self) -> Result<ClusterKey> {
        let random: [u8; 16] = cairn_env_real::random_bytes();
        let password = HostId(random).to_string();
        let path = self.config_dir().join("password");
        write_private(&path, &password)?;
        Ok(ClusterKey::derive(&self.state.cluster, &password)?)
    }

    /// Address of metadata server `n`, from 1.
    pub fn mds_addr(&self, n: usize) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.state.mds_ports[n - 1]))
    }

    /// Address of chunk server `n`, from 1.
    pub fn cs_addr(&self, n: usize) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.state.cs_ports[n - 1]))
    }

    /// What a shell reads (`. DIR/env`) to use this cluster.
    pub fn environment_file(&self) -> PathBuf {
        self.dir.join("env")
    }

    pub fn write_environment(
        &self,
        nbd_uri: &str,
        mounted: bool,
        api_url: Option<&str>,
        targets: &[(&str, String)],
    ) -> Result<()> {
        let path = self.environment_file();
        let quoted = |text: &Path| format!("'{}'", text.display().to_string().replace('\'', r"'\''"));
        let mut text = format!(
            "# To use this cluster in a shell: . {path}\nexport CAIRN_CLUSTER={name} CAIRN_CONFIG_DIR={etc}\n\
             export CAIRN_QUICKSTART_DIR={dir} CAIRN_NBD='{nbd_uri}'\n\
             case \":$PATH:\" in *:{bin}:*) ;; *) export PATH={bin}:\"$PATH\" ;; esac\n",
            path = quote::shell(&path),
            name = self.state.cluster,
            etc = quoted(&self.config_dir()),
            dir = quoted(&self.dir),
            bin = quoted(&self.dir.join("bin")),
        );
        if mounted {
            text.push_str(&format!("export CAIRN_MOUNT={}\n", quoted(&self.mount_dir())));
        }
        for (name, value) in targets {
            text.push_str(&format!("export {name}={}\n", quote::shell(value)));
        }
        if let Some(file) = super::msm::token_file(self) {
            text.push_str(&format!("export CAIRN_MSM_TOKEN=\"$(cat {})\"\n", quoted(&file)));
        }
        if let Some(url) = api_url {
            // Everybody may read this file, so the token stays in its own.
            text.push_str(&format!(
                "export CAIRN_API='{url}' CAIRN_API_TOKEN=\"$(cat {})\"\n",
                quoted(&self.token_file())
            ));
        }
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    /// How many metadata servers it has.
    pub fn mds_count(&self) -> usize {
        self.state.mds_ports.len()
    }

    /// Makes the first metadata server.
    pub fn make_first_mds(&self, context: &Context, key: &ClusterKey) -> Result<()> {
        cairn_mds::repository::prepare(&self.mds_dir(1))?;
        let addrs: Vec<SocketAddr> = (1..=self.mds_count()).map(|n| self.mds_addr(n)).collect();
        metadata_server::make_first(context, key, addrs[0], &self.mds_dir(1))?;
        context.add_to_bs_list(&addrs)
    }

    /// Identity of the cluster, from the first metadata server.
    pub fn cluster_id(&self) -> Result<ClusterId> {
        let text = std::fs::read_to_string(self.mds_dir(1).join("mds.json"))?;
        let identity: cairn_mds::repository::Identity = serde_json::from_str(&text)?;
        identity.cluster_id().context("the first metadata server names its cluster")
    }

    /// The number of its chunk servers.
    pub fn cs_count(&self) -> usize {
        self.state.cs_ports.len()
    }

    /// Makes chunk server `n` as if it stood on a host of its own.
    pub fn make_cs(&self, n: usize, cluster: ClusterId) -> Result<()> {
        let make = MakeCs {
            replaces: None,
            dir: self.cs_dir(n),
            cluster,
            cluster_name: self.state.cluster.clone(),
            host: HostId(cairn_env_real::random_bytes()),
            host_is_given: true,
            tier: 0,
            size: Some(self.state.cs_size),
            device: None,
            force: false,
            fill: false,
            options: String::new(),
        };
        let listen = self.cs_addr(n);
        chunk_server::make_with_options(&make, &CsOptions { listen, durable_always: false, place: Place::default() })
    }

    /// What a program needs to use this cluster.
    pub fn environment(&self, command: &mut Command) -> Result<()> {
        let mut path = vec![self.dir.join("bin")];
        path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
        command
            .env("CAIRN_CLUSTER", &self.state.cluster)
            .env("CAIRN_CONFIG_DIR", self.config_dir())
            .env("CAIRN_QUICKSTART_DIR", &self.dir)
            .env("PATH", std::env::join_paths(path).context("the path of --dir must not contain a colon")?);
        Ok(())
    }
}

fn part_names() -> impl Iterator<Item = String> {
    (1..=MDS_COUNT).map(|n| format!("mds{n}")).chain((1..=CS_COUNT_MAX).map(|n| format!("cs{n}")))
}

/// A port for each server and each front end, on which nobody listens: the next ones from `first` on, or from anywhere.
///
/// They lie below the range from which systems take ports of outgoing connections (from 32768 on): one of those could
/// be taken by a connection, even of this cluster, before its server listens or while it is down.
pub fn free_ports(first: Option<u16>, cs_count: usize) -> Result<Vec<u16>> {
    const USUAL: std::ops::Range<u16> = 15_000..32_000;
    let count = MDS_COUNT + cs_count + 6;
    let anywhere = USUAL.start + u16::from_le_bytes(cairn_env_real::random_bytes()) % USUAL.len() as u16;
    let candidates: Vec<u16> = match first {
        Some(first) => (first..=u16::MAX).collect(),
        None => (anywhere..USUAL.end).chain(USUAL.start..anywhere).collect(),
    };
    let bound = candidates.into_iter().filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok());
    let held: Vec<TcpListener> = bound.take(count).collect();
    if held.len() < count {
        bail!("there are not {count} free ports from {} on; choose another --first-port", first.unwrap_or(USUAL.start));
    }
    held.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}

/// Writes a line to a file that only its owner may read.
pub fn write_private(path: &Path, text: &str) -> Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    writeln!(file, "{text}")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout_in(dir: &Path) -> Layout {
        let mds_ports = vec![1, 2, 3];
        let cs_ports = vec![4, 5, 6, 7];
        let state = State {
            cluster: "quickstart".into(),
            mds_ports,
            cs_ports,
            nbd_port: 8,
            cs_size: 32 << 20,
            api_port: None,
            iscsi_port: None,
            nvme_port: None,
            s3_port: None,
            nfs_port: None,
        };
        Layout::new(std::fs::canonicalize(dir).unwrap(), state)
    }

    #[test]
    fn a_lost_or_damaged_state_is_made_anew_from_the_servers() {
        let scratch = tempfile::tempdir().unwrap();
        let layout = layout_in(scratch.path());
        let dir = &layout.dir;
        let cluster = ClusterId([7; 16]);
        for name in ["etc", "bin"] {
            std::fs::create_dir(dir.join(name)).unwrap();
        }
        for n in 1..=MDS_COUNT {
            let identity = cairn_mds::repository::Identity {
                version: 1,
                cluster: cluster.to_string(),
                cluster_name: "quickstart".into(),
                id: n as u64,
                instance: 1,
                bootstrap: n == 1,
                addr: layout.mds_addr(n),
                servers: Vec::new(),
                moved: Vec::new(),
            };
            std::fs::create_dir(layout.mds_dir(n)).unwrap();
            std::fs::write(layout.mds_dir(n).join("mds.json"), serde_json::to_vec(&identity).unwrap()).unwrap();
        }
        (1..=CS_COUNT).for_each(|n| layout.make_cs(n, cluster).unwrap());
        for damage in [None, Some("{\"cluster\": \"quick")] {
            let path = dir.join("quickstart.json");
            match damage {
                Some(text) => std::fs::write(&path, text).unwrap(),
                None => assert!(!path.exists()),
            }
            assert!(Layout::exists(dir));
            let State { cluster, mds_ports, cs_ports, cs_size, .. } = Layout::open(dir).unwrap().state;
            assert_eq!((cluster.as_str(), cs_size), ("quickstart", 32 << 20));
            assert_eq!((mds_ports, cs_ports), (vec![1, 2, 3], vec![4, 5, 6, 7]));
            State::from_text(&std::fs::read(&path).unwrap()).unwrap();
        }
        std::fs::remove_file(dir.join("quickstart.json")).unwrap();
        std::fs::remove_file(layout.mds_dir(2).join("mds.json")).unwrap();
        let refused = Layout::open(dir).err().unwrap().to_string();
        assert!(refused.contains("quickstart.json is missing") && refused.contains("data is not lost"), "{refused}");
    }

    #[test]
    fn the_environment_is_whole_in_a_directory_with_a_line_break() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("two\nlines");
        std::fs::create_dir(&dir).unwrap();
        let layout = layout_in(&dir);
        layout.write_environment("nbd://127.0.0.1:8/demo", false, None, &[]).unwrap();
        let text = std::fs::read_to_string(layout.environment_file()).unwrap();
        let second = text.lines().nth(1).unwrap();
        assert!(second.starts_with("export CAIRN_CLUSTER=quickstart"), "{text}");
    }

    #[test]
    fn a_taken_port_stops_the_start_only_if_its_service_runs() {
        let scratch = tempfile::tempdir().unwrap();
        let stranger = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = stranger.local_addr().unwrap().port();
        let mut layout = layout_in(scratch.path());
        let mut unused: Vec<u16> = layout.state.ports().collect();
        layout.state.s3_port = Some(port);
        let refused = layout.check_ports(&unused).unwrap_err().to_string();
        assert!(refused.starts_with(&format!("port {port} is in use")), "{refused}");
        unused.push(port);
        layout.check_ports(&unused).unwrap();
    }

    #[test]
    fn a_link_that_cannot_be_replaced_is_named() {
        let scratch = tempfile::tempdir().unwrap();
        let layout = layout_in(scratch.path());
        std::fs::create_dir_all(layout.dir.join("bin/cairn")).unwrap();
        let refused = layout.link_executable().unwrap_err().to_string();
        assert!(refused.starts_with("replace ") && refused.contains("bin/cairn"), "{refused}");
    }

    #[test]
    fn a_directory_belongs_to_one_quickstart_at_a_time() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("new");
        let first = keep_others_out(&dir).unwrap();
        let refused = keep_others_out(&dir).unwrap_err().to_string();
        assert!(refused.starts_with("another quickstart runs on"), "{refused}");
        drop(first);
        keep_others_out(&dir).unwrap();
        assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 0, "it leaves nothing behind");
    }
}
