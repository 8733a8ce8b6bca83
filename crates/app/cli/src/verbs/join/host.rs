//! Creates the servers of a host through `make-mds` and `make-cs`. A server that exists is kept.

use super::units;
use crate::address::advertised;
use crate::context::Context;
use crate::exit::usage;
use crate::{Cli, Verb, verbs};
use anyhow::{Context as _, Result, bail};
use cairn_client::cluster::MDS_PORT_DEFAULT;
use clap::{Args, Parser};
use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Options for the servers of a host.
#[derive(Args, Debug)]
pub struct HostArgs {
    /// A block device, whose content is lost, or the mount point of a disk. Each gets a chunk server. May be repeated.
    #[arg(long, value_name = "DEV|DIR")]
    disk: Vec<PathBuf>,
    /// Space to use on each disk. Default: as for `make-cs`.
    #[arg(long, value_parser = crate::size)]
    size: Option<u64>,
    /// Tier of the chunk servers, 0 to 3.
    #[arg(short = 't', default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=3))]
    tier: u8,
    /// Port of the first chunk server; the others follow it. Default: any free ports.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    first_port: Option<u16>,
    /// Directory for the metadata server, and for the files of chunk servers on block devices.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/cairn")]
    state_dir: PathBuf,
    /// Accepts less than 10 GB of free space for the metadata server, for tests and small clusters.
    #[arg(long)]
    little_space: bool,
    /// Does not enable or start systemd units.
    #[arg(long)]
    no_units: bool,
}

/// The directory of a chunk server, its device and its port.
struct Disk(PathBuf, Option<PathBuf>, u16);

/// A host whose options were checked.
pub(super) struct Host<'a> {
    context: &'a Context,
    args: &'a HostArgs,
    addr: Option<SocketAddr>,
    mds_dir: PathBuf,
    disks: Vec<Disk>,
}

/// A metadata server that runs only while chunk servers are created.
struct Temporary(Child);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn words(words: &[&dyn AsRef<std::ffi::OsStr>]) -> Vec<OsString> {
    words.iter().map(OsString::from).collect()
}

impl<'a> Host<'a> {
    /// Checks what can be checked before anything is changed.
    pub(super) fn check(context: &'a Context, args: &'a HostArgs, addr: Option<&String>) -> Result<Self> {
        let addr = addr.map(|text| advertised(text, MDS_PORT_DEFAULT)).transpose()?;
        let state = std::path::absolute(&args.state_dir).context("resolve --state-dir")?.join(context.name()?);
        let mut disks = Vec::new();
        for (index, given) in (0..).zip(&args.disk) {
            let path = given.canonicalize().with_context(|| format!("--disk {}", given.display()))?;
            let port = args.first_port.map_or(Some(0), |first| first.checked_add(index));
            let port = port.ok_or_else(|| usage("--first-port leaves no port for the last disk"))?;
            disks.push(match path.metadata()?.file_type() {
                kind if kind.is_dir() => Disk(path.join("cs"), None, port),
                kind if kind.is_block_device() => {
                    let name = path.display().to_string().replace('/', "-");
                    Disk(state.join(format!("cs{name}")), Some(path), port)
                }
                _ => {
                    return Err(usage(format!("--disk {} is neither a block device nor a directory", given.display())));
                }
            });
        }
        if !args.no_units {
            units::check()?;
        }
        Ok(Self { context, args, addr, mds_dir: state.join("mds"), disks })
    }

    pub(super) fn create_cluster(&self, password_file: Option<&Path>) -> Result<()> {
        let password = password_file.map_or(words(&[&"-p"]), |file| words(&[&"--password-file", &file]));
        self.add_mds([words(&[&"-I"]), password].concat())?;
        // `make-cs` asks the cluster.
        let _temporary = match self.args.no_units && !self.disks.is_empty() {
            true => {
                let mut command = Command::new(std::env::current_exe()?);
                command.args(["mds", "run", "-r"]).arg(&self.mds_dir).stdin(Stdio::null()).stderr(Stdio::null());
                Some(Temporary(command.spawn().context("start the metadata server")?))
            }
            false => None,
        };
        self.add_disks_and_agent()
    }

    pub(super) fn join(&self, with_mds: bool) -> Result<()> {
        if with_mds || self.has_mds() {
            self.add_mds(Vec::new())?;
        }
        self.add_disks_and_agent()
    }

    fn has_mds(&self) -> bool {
        self.mds_dir.join("mds.json").exists()
    }

    fn addr(&self) -> Result<SocketAddr> {
        self.addr.map_or_else(|| Ok(SocketAddr::new(self.context.own_ip()?, MDS_PORT_DEFAULT)), Ok)
    }

    fn add_mds(&self, mut options: Vec<OsString>) -> Result<()> {
        if !self.has_mds() {
            options.extend(self.args.little_space.then(|| "--little-space".into()));
            self.make([words(&[&"make-mds", &"-a", &self.addr()?.to_string(), &"-r", &self.mds_dir]), options])?;
        }
        self.enable("cairn-mdsd", &self.mds_dir)
    }

    fn add_disks_and_agent(&self) -> Result<()> {
        let name = self.context.name()?;
        for Disk(dir, device, port) in &self.disks {
            match cairn_cs::read_identity(dir) {
                Ok(found) if found.cluster_name == name => eprintln!("keeping the chunk server in {}", dir.display()),
                Ok(found) => bail!("{} is a chunk server of cluster {}", dir.display(), found.cluster_name),
                Err(_) => {
                    let (addr, tier) =
                        (SocketAddr::new(self.addr()?.ip(), *port).to_string(), self.args.tier.to_string());
                    let size = self.args.size.map_or(Vec::new(), |size| words(&[&"--size", &size.to_string()]));
                    let device = device.as_ref().map_or(Vec::new(), |device| words(&[&"--device", device]));
                    self.make([words(&[&"make-cs", &"-r", dir, &"-a", &addr, &"-t", &tier]), [size, device].concat()])?;
                }
            }
            self.enable("cairn-csd", dir)?;
        }
        if self.args.no_units {
            return Ok(());
        }
        units::enable(&[&format!("cairn-agent@{name}.service"), &format!("cairn-send-diskinfo@{name}.timer")])
    }

    /// Runs `make-mds` or `make-cs` in this process, with all its checks.
    fn make(&self, line: [Vec<OsString>; 2]) -> Result<()> {
        let context = &self.context.patient();
        match Cli::try_parse_from([words(&[&"cairn"]), line.concat()].concat())?.verb {
            Verb::MakeMds(args) if self.args.no_units => verbs::mds::make(context, &args),
            Verb::MakeCs(args) if self.args.no_units => verbs::cs::make(context, &args),
            Verb::MakeMds(args) => verbs::mds::create(context, &args).map(drop),
            Verb::MakeCs(args) => verbs::cs::create(context, &args),
            _ => unreachable!("only these two are called"),
        }
    }

    fn enable(&self, unit: &str, dir: &Path) -> Result<()> {
        if self.args.no_units {
            return Ok(());
        }
        let dir = dir.canonicalize().with_context(|| format!("resolve {}", dir.display()))?;
        units::enable(&[&format!("{unit}.target"), &format!("{unit}@{}.service", units::instance(&dir))])
    }
}
