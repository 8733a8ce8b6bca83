//! The node of a storage pod: its markers, its disks, and the commands that change it.

use super::bootstrap::{Note, Secret, Stage, World};
use super::objects::Objects;
use super::{Settings, disks, text};
use crate::disks::Disk;
use crate::procedures::site::STATE_DIR;
use crate::procedures::{self, HostContext};
use crate::{supervisor, units};
use anyhow::{Context as _, Result, bail, ensure};
use cairn_admin::outbound::kubernetes::secret_field;
use cairn_client::cluster::{config_dir, known_clusters};
use cairn_supervisor::{Lifetime, error_in};
use cairn_types::{Duration, Instant};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::ClusterStat;
use serde_json::Value;
use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A directory in memory that lasts as long as the pod.
pub const POD_DIR: &str = "/run/cairn-pod";
/// Kubernetes keeps an event for an hour.
const WARNING_PERIOD: Duration = Duration::from_secs(1800);
const WARNINGS_MAX: usize = 256;

/// A file on the node whose presence says that a step was begun or done.
pub struct Marker(pub PathBuf);

impl Marker {
    pub fn is_set(&self) -> bool {
        self.0.exists()
    }

    pub fn write(&self, text: &str) -> Result<()> {
        let dir = self.0.parent().expect("a marker is in a directory");
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        Ok(crate::write_file(&self.0, text, 0o600)?)
    }

    pub fn set(&self, is_set: bool) -> Result<()> {
        if is_set {
            return self.write("");
        }
        match std::fs::remove_file(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.with_context(|| format!("delete {}", self.0.display())),
        }
    }
}

/// The addresses of the metadata servers, as the Secret has them.
pub fn servers_of(stat: &ClusterStat) -> String {
    stat.mds.iter().map(|mds| mds.addr.to_string()).collect::<Vec<_>>().join(",")
}

pub struct StorageHost {
    pub context: Box<dyn HostContext>,
    pub objects: Objects,
    pub cluster_dir: PathBuf,
    pub state_dir: PathBuf,
    /// The note that the pod is known to have.
    note: Cell<Option<Note>>,
    /// The recent warnings, each with the time from which it may be repeated.
    warnings: RefCell<Vec<(String, Instant)>>,
}

impl StorageHost {
    pub fn new(context: Box<dyn HostContext>) -> Result<Self> {
        Ok(Self {
            objects: Objects::new()?,
            cluster_dir: context.files()?.dir().to_owned(),
            state_dir: Path::new(STATE_DIR).join(context.name()?),
            context,
            note: Cell::default(),
            warnings: RefCell::default(),
        })
    }

    pub fn settings(&self) -> &Settings {
        &self.objects.settings
    }

    fn place(&self) -> Result<String> {
        Ok(format!("{} in {}", self.context.name()?, self.settings().text("stateDir")))
    }

    pub fn marker(&self, name: &str) -> Marker {
        Marker(self.cluster_dir.join("kubernetes").join(name))
    }

    /// Reports a failure in the log and as an event, unless it was reported lately. Returns true for a success.
    pub fn report(&self, reason: &str, outcome: Result<()>) -> bool {
        let Err(error) = outcome else { return true };
        let message = self.context.in_words(&error);
        let now = cairn_env_real::clock::monotonic();
        // A count that changes makes no new warning.
        let is_count = |word: &&str| word.parse::<u64>().is_ok();
        let key: String = message.split(' ').filter(|word| !is_count(word)).collect();
        let mut warnings = self.warnings.borrow_mut();
        warnings.retain(|(_, until)| *until > now);
        if warnings.iter().all(|(other, _)| *other != key) {
            tracing::warn!("{message}");
            if warnings.len() < WARNINGS_MAX {
                match self.objects.warn(reason, &message) {
                    Ok(()) => warnings.push((key, now + WARNING_PERIOD)),
                    Err(error) => tracing::warn!("could not create an event: {error:#}"),
                }
            }
        }
        false
    }

    /// Runs `cairn` with the fixed words of `verb`, and more arguments.
    pub fn run(&self, verb: &str, arguments: &[String]) -> Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.env("CAIRN_CLUSTER", self.context.name()?).args(verb.split(' ')).args(arguments).stdin(Stdio::null());
        Lifetime::KilledWithThread.apply(&mut command);
        tracing::info!("running cairn {verb} {}", arguments.join(" "));
        let output = command.output().with_context(|| format!("run `cairn {verb}`"))?;
        let log = String::from_utf8_lossy(&output.stderr);
        log.lines().for_each(self.context.say());
        if !output.status.success() {
            let status = output.status.to_string();
            bail!("cairn {verb}: {}", log.lines().rev().find_map(error_in).unwrap_or(&status));
        }
        Ok(())
    }

    fn run_with_password(&self, verb: &str, mut arguments: Vec<String>, password: &str) -> Result<()> {
        let file = Marker(Path::new(POD_DIR).join("password"));
        file.write(password)?;
        arguments.push(format!("--password-file={}", file.0.display()));
        self.run(verb, &arguments).and(file.set(false))
    }

    /// The options that `node init` and `node join` share.
    pub fn node_options(&self) -> Vec<String> {
        let mut options = vec![format!("-a={}", self.settings().ip)];
        if self.settings().is_on("littleSpace") {
            options.push("--little-space".to_owned());
        }
        options
    }

    /// The directories of the enabled chunk servers.
    pub fn chunk_servers(&self) -> Result<Vec<PathBuf>> {
        let names = supervisor::enabled_units(&self.context.files()?)?;
        let servers = names.iter().filter_map(|name| units::parts(name)).filter(|(template, _)| *template == "csd");
        Ok(servers.map(|(_, instance)| units::unescape(instance)).collect())
    }

    pub fn report_disk(&self, disk: &Path, outcome: Result<()>) -> bool {
        self.report("DiskSkipped", outcome.with_context(|| format!("{} is skipped", disk.display())))
    }

    /// The disks that are listed for this node. Those that cannot be read are reported.
    pub fn listed_disks(&self, node: &Value) -> Result<Vec<Disk>> {
        let known = self.chunk_servers()?;
        let mut found = Vec::<Disk>::new();
        for entry in disks::entries(self.settings(), node) {
            let mut paths = Vec::new();
            self.report_disk(entry.as_ref(), disks::expand(entry).map(|expanded| paths = expanded));
            for path in &paths {
                if found.iter().all(|disk| disk.path != *path) {
                    let examined = Disk::examine(path, &self.state_dir, &known).map(|disk| found.push(disk));
                    self.report_disk(path, examined.map_err(Into::into));
                }
            }
        }
        Ok(found)
    }
}

impl World for StorageHost {
    fn node(&self) -> &str {
        &self.settings().node
    }

    fn stage(&self) -> Result<Stage> {
        let founding = self.marker("founding");
        if founding.is_set() {
            return Ok(Stage::Founding(std::fs::read_to_string(&founding.0).context("read the first password")?));
        }
        if self.marker("member").is_set() {
            return Ok(Stage::Member);
        }
        // Under any name: `cluster.name` may have been changed.
        let has_files = !known_clusters(&config_dir()).is_empty() || self.state_dir.exists();
        let has_store =
            self.listed_disks(&self.objects.own_node()?)?.iter().any(|disk| disks::cluster_of(disk).is_some());
        Ok(if has_files || has_store { Stage::Used } else { Stage::Empty })
    }

    fn set_stage(&self, stage: &Stage) -> Result<()> {
        if let Stage::Founding(password) = stage {
            return self.marker("founding").write(password);
        }
        self.marker("member").set(*stage == Stage::Member)?;
        self.marker("founding").set(false)
    }

    fn set_note(&self, note: Note) -> Result<()> {
        // A call that fails may have had its effect.
        if self.note.take() != Some(note) {
            self.objects.set_note(note)?;
        }
        self.note.set(Some(note));
        Ok(())
    }

    fn notes(&self) -> Result<Vec<(String, Option<Note>)>> {
        let nodes = self.objects.storage_nodes()?;
        let pods = self.objects.pods("storage")?;
        let mut notes: Vec<_> =
            pods.iter().map(|pod| (pod.node.clone(), pod.note.filter(|_| !pod.is_ending))).collect();
        notes.retain(|(node, _)| !node.is_empty());
        for node in nodes.iter().filter(|node| pods.iter().all(|pod| pod.node != **node)) {
            notes.push((node.clone(), None));
        }
        Ok(notes)
    }

    fn check_new_cluster(&self) -> Result<()> {
        let count = self.objects.storage_nodes()?.len() as u64;
        let needed = self.settings().chart["nodesMin"].as_u64().unwrap_or(1);
        let label = self.settings().key("storage");
        ensure!(count >= needed, "the storage class needs {needed} nodes, and {count} have the label {label}=true");
        if let Some(volume) = self.objects.any_volume()? {
            bail!("the PersistentVolume {volume} is of an earlier Cairn cluster, so no new one is created");
        }
        Ok(())
    }

    fn secret(&self) -> Result<Secret> {
        let secret = self.objects.secret(self.settings().text("secret"))?;
        Ok(Secret {
            version: text(&secret["metadata"]["resourceVersion"]).to_owned(),
            // The commands to which it is piped read it so.
            password: secret_field(&secret, "password").trim().to_owned(),
            owner: secret_field(&secret, "owner"),
            cluster: secret_field(&secret, "cluster"),
            servers: secret_field(&secret, "servers"),
        })
    }

    fn write_secret(&self, secret: &Secret) -> Result<Secret> {
        let Secret { version, password, owner, cluster, servers } = secret;
        let place = self.place()?;
        let fields = [
            ("place", place.as_str()),
            ("password", password),
            ("owner", owner),
            ("cluster", cluster),
            ("servers", servers),
        ];
        let version = self.objects.write_secret(self.settings().text("secret"), version, &fields)?;
        Ok(Secret { version, ..secret.clone() })
    }

    fn new_password(&self) -> String {
        cairn_types::hex::encode(&cairn_env_real::random_bytes::<16>())
    }

    fn create_cluster(&self, password: &str) -> Result<(String, String)> {
        // New nodes join with the password in the Secret.
        self.run_with_password("node init --no-console --accept-unsafe password", self.node_options(), password)?;
        let stat = procedures::inventory(&*self.context)?.stat;
        Ok((stat.cluster.to_string(), servers_of(&stat)))
    }

    fn authenticate(&self, secret: &Secret) -> Result<()> {
        // With other values every node would look wiped, and have its disks rebuilt.
        let place = secret_field(&self.objects.secret(self.settings().text("secret"))?, "place");
        ensure!(
            place.is_empty() || place == self.place()?,
            "the cluster is {place}; restore cluster.name and storage.stateDir"
        );
        let joined = self.run_with_password("node auth", vec![format!("-b={}", secret.servers)], &secret.password);
        joined.with_context(|| format!("join the cluster of the Secret {}", self.settings().text("secret")))
    }

    fn set_password(&self, password: &str) -> Result<()> {
        let advice = || format!("use the password of the Secret {}", self.settings().text("secret"));
        let key = ClusterKey::derive(self.context.name()?, password).with_context(advice)?;
        let current = self.context.with_local(async |local| {
            let roster = cairn_client::roster::read(&local.client).await?;
            Ok(roster.password_key(local.client.trust().cluster_key()))
        })?;
        if current == Some(key) {
            return Ok(());
        }
        self.run_with_password("node password", vec!["--admit-hosts".to_owned()], password).with_context(advice)
    }

    fn is_password_pending(&self) -> bool {
        self.marker("password-pending").is_set()
    }

    fn set_password_pending(&self, is_pending: bool) -> Result<()> {
        self.marker("password-pending").set(is_pending)
    }
}
