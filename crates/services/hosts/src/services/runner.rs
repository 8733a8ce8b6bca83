//! Makes the services of this host what the cluster wishes, with the packaged units and their settings files.
//!
//! A file that begins with [`MARK`] is the agent's. A unit with another file, or that was enabled without one, belongs
//! to the administrator and is never touched.

use super::certificate::CertificateFiles;
use super::{Kind, Options, Report, State, Wish};
use crate::network;
use crate::units::{Unit, Units};
use crate::{Result, failed, write_file};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

const MARK: &str = "# Written by the Cairn agent. Change it with `cairn service add`.\n";
const NO_TLS: &str = " --insecure-no-tls";
const CONNECT_PATIENCE: Duration = Duration::from_secs(1);
const DEPARTURE_ROUNDS: u8 = 3;
/// The exit code of a process that an operator has revoked.
pub(crate) const REVOKED: i32 = 5;

/// What the agent remembers between two rounds.
#[derive(Clone, Default)]
pub(crate) struct Runner {
    /// For each service, the process that was seen last, and its report.
    seen: BTreeMap<Kind, (u32, Report)>,
    /// The services that have left an address, and for how many more rounds that is told: a session outlasts its
    /// process for a moment.
    departed: BTreeMap<Kind, u8>,
}

/// One service of this host.
struct Service<'a> {
    units: &'a Units,
    kind: Kind,
    /// The host's address in the cluster.
    address: Option<IpAddr>,
}

impl Runner {
    /// The services that were lately withdrawn, or have come up and so may have had another address.
    pub fn take_departed(&mut self) -> Vec<Kind> {
        let kinds = self.departed.keys().copied().collect();
        self.departed.values_mut().for_each(|rounds| *rounds -= 1);
        self.departed.retain(|_, rounds| *rounds > 0);
        kinds
    }

    /// One round. While `is_paused`, nothing is started.
    pub fn run(
        &mut self,
        units: &Units,
        wishes: &[Wish],
        address: Option<IpAddr>,
        is_paused: bool,
    ) -> BTreeMap<String, Report> {
        for kind in Kind::ALL {
            let service = Service { units, kind, address };
            let before = self.seen.remove(&kind);
            let wish = wishes.iter().find(|wish| wish.kind == kind);
            let outcome = match wish {
                Some(wish) => service.provide(wish, before.as_ref(), is_paused).map(Some),
                None => service.withdraw().map(|was_there| {
                    // An agent that has just started has not seen the service that it withdraws.
                    self.departed.extend(was_there.then_some((kind, DEPARTURE_ROUNDS)));
                    None
                }),
            };
            let now = outcome.unwrap_or_else(|error| {
                let revision = wish.map_or(0, |wish| wish.revision);
                let detail = Some(error.to_string());
                Some((0, Report { revision, state: State::Failed, endpoint: None, detail }))
            });
            let state = |seen: &Option<(u32, Report)>| seen.as_ref().map(|(_, report)| report.state);
            let has_changed = state(&before) != state(&now);
            if has_changed && matches!(state(&now), None | Some(State::Running)) {
                self.departed.insert(kind, DEPARTURE_ROUNDS);
            }
            if let Some((_, report)) = now.as_ref().filter(|_| has_changed) {
                let detail = report.detail.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
                tracing::info!("the service {kind} has the state {}{detail}", report.state.word());
            }
            self.seen.extend(now.map(|now| (kind, now)));
        }
        self.seen.iter().map(|(kind, (_, report))| (kind.to_string(), report.clone())).collect()
    }
}

impl Service<'_> {
    fn unit(&self) -> String {
        self.kind.unit(self.units.cluster())
    }

    fn settings_file(&self) -> PathBuf {
        crate::units::settings_dir().join(format!("{}-{}.conf", self.kind.template(), self.units.cluster()))
    }

    fn settings(&self) -> Option<String> {
        std::fs::read(self.settings_file()).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    fn withdraw(&self) -> Result<bool> {
        let is_placed = self.settings().is_some_and(|text| text.starts_with(MARK));
        if is_placed {
            self.units.disable(&[self.unit()])?;
            std::fs::remove_file(self.settings_file()).map_err(failed)?;
            tracing::info!("the service {} was stopped and disabled", self.kind);
        }
        Ok(is_placed)
    }

    fn provide(&self, wish: &Wish, before: Option<&(u32, Report)>, is_paused: bool) -> Result<(u32, Report)> {
        let name = self.unit();
        let present = self.settings();
        let unit = self.units.get(&name)?.ok_or_else(|| failed(format!("{name} is not installed")))?;
        let report = |state, endpoint, detail| (unit.pid, Report { revision: wish.revision, state, endpoint, detail });
        if is_paused && !unit.is_started() {
            return Ok(report(State::Stopped, None, Some("the cluster is stopped".to_owned())));
        }
        if present.as_ref().map_or(unit.is_enabled || unit.is_started(), |text| !text.starts_with(MARK)) {
            let state = if unit.pid == 0 { State::Failed } else { State::Manual };
            let file = self.settings_file();
            let detail = format!(
                "{name} was set up by hand and is left as it is; to hand it over, disable it and delete {}",
                file.display()
            );
            return Ok(report(state, None, Some(detail)));
        }
        wish.options.check(self.kind)?;
        let addr = self.listen_address(&wish.options)?;
        let shown =
            SocketAddr::new(self.address.filter(|_| addr.ip().is_unspecified()).unwrap_or(addr.ip()), addr.port());
        let (wanted, endpoint) = self.configure(&wish.options, addr, shown)?;
        let endpoint = Some(endpoint);
        let is_same_wish = before.is_none_or(|(_, report)| report.revision == wish.revision);
        if present.as_ref() != Some(&wanted)
            || !unit.is_enabled
            || !unit.is_started()
            || (!is_same_wish && unit.pid == 0)
        {
            if unit.exit_code == REVOKED && unit.pid == 0 && is_same_wish {
                return Err(failed(format!("it was revoked; `systemctl start {name}` starts it again")));
            }
            self.start(&unit, &wanted, addr)?;
            return Ok((0, report(State::Starting, endpoint, None).1));
        }
        let lasting = before.filter(|(pid, _)| *pid == unit.pid && unit.pid != 0).map(|(_, report)| report.state);
        let accepts = || TcpStream::connect_timeout(&shown, CONNECT_PATIENCE).is_ok();
        Ok(match (lasting, before) {
            _ if unit.has_failed() => report(State::Failed, endpoint, Some(self.units.failure(&name))),
            (Some(state), _) if state == State::Running || accepts() => report(State::Running, endpoint, None),
            // A process that keeps failing is up for a moment each time.
            (_, Some((_, old))) if old.state == State::Failed && is_same_wish => (unit.pid, old.clone()),
            _ => report(State::Starting, endpoint, None),
        })
    }

    fn start(&self, unit: &Unit, settings: &str, addr: SocketAddr) -> Result<()> {
        // Stopped first: if the agent ends here, its next round finds either an old file or a stopped unit.
        if unit.is_started() {
            self.units.run(&["stop"], &[&unit.name])?;
        }
        if TcpListener::bind(addr).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Err(failed(format!("another process listens on {addr}; stop it, or choose another --port")));
        }
        write_file(&self.settings_file(), settings, 0o644)?;
        self.units.enable_without_waiting(&unit.name)
    }

    fn listen_address(&self, options: &Options) -> Result<SocketAddr> {
        let ip = match &options.listen {
            None => self.address.ok_or_else(|| failed("this host has no route to the metadata servers"))?,
            Some(text) => {
                let network = network::parse(text)?;
                let within = || network::own_addresses().into_iter().find(|ip| network.contains(*ip));
                let found = network.single().filter(|ip| network::is_own(*ip)).or_else(within);
                found.ok_or_else(|| failed(network::lacking(text)))?
            }
        };
        Ok(SocketAddr::new(ip, options.port.unwrap_or(self.kind.facts().2)))
    }

    /// The text of the settings file, and the endpoint. It generates the certificate that the text names.
    fn configure(&self, options: &Options, addr: SocketAddr, shown: SocketAddr) -> Result<(String, String)> {
        let tls = match options.tls_cert.clone().zip(options.tls_key.clone()) {
            None if options.tls || self.kind == Kind::Console => Some(self.certificate(options, shown.ip())?),
            given => given.map(|(cert, key)| (cert, key, String::new())),
        };
        let mut arguments = format!("--listen {addr}");
        arguments.extend(options.domains.iter().map(|domain| format!(" --domain={domain}")));
        arguments.extend(tls.iter().map(|(cert, key, _)| format!(" --tls-cert {cert} --tls-key {key}")));
        if options.exposes_http(self.kind) {
            arguments.push_str(NO_TLS);
        }
        arguments.extend(options.allow_group.iter().map(|group| format!(" --allow-group={group}")));
        let endpoint = match (self.kind, &tls) {
            (_, Some(_)) => format!("https://{shown}"),
            (Kind::S3, None) => format!("http://{shown}"),
            _ => shown.to_string(),
        };
        let names = tls.map(|(.., names)| names).unwrap_or_default();
        Ok((format!("{MARK}{names}CAIRN_CLUSTER={}\nARGUMENTS={arguments}\n", self.units.cluster()), endpoint))
    }

    /// The paths of a self-signed certificate and its key, and a comment with its names. It lasts while they do.
    fn certificate(&self, options: &Options, ip: IpAddr) -> Result<(String, String, String)> {
        let mut names = vec![cairn_client::cluster::host_name(), ip.to_string()];
        names.extend(options.domains.iter().flat_map(|domain| [domain.clone(), format!("*.{domain}")]));
        names.retain(|name| name.chars().all(|c| c.is_ascii_graphic()));
        let files = CertificateFiles::new(&self.units.cluster_dir(), &self.kind.to_string());
        // Until `node address` has moved the servers, a new address may be an accident.
        let comment = files.provide(names, &|| Ok(crate::agent::lost_address(self.units)?.is_none()))?;
        Ok((files.certificate.display().to_string(), files.key.display().to_string(), comment))
    }
}
