//! Which methods are on: `discovery.conf` in the configuration directory, and `CAIRN_DISCOVERY`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

const FILE: &str = "discovery.conf";
const VARIABLE: &str = "CAIRN_DISCOVERY";
/// Only this configuration directory uses DNS by default. Any other one belongs to a quickstart or a test.
const SYSTEM_DIR: &str = "/etc/cairn";
const DNS_PORT: u16 = 53;

/// A way to find clusters, in the order in which they are tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// SRV records for addresses, and TXT records for names.
    Dns,
    /// Names from the SRV records of a zone transfer.
    ZoneTransfer,
    /// Multicast DNS on the local network.
    Zeroconf,
}

impl Method {
    /// Its name in the settings.
    pub fn name(self) -> &'static str {
        match self {
            Self::Dns => "dns",
            Self::ZoneTransfer => "zone-transfer",
            Self::Zeroconf => "zeroconf",
        }
    }
}

/// The settings of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The methods that are on.
    pub methods: BTreeSet<Method>,
    /// Name servers to use instead of those in `/etc/resolv.conf`.
    pub nameservers: Vec<SocketAddr>,
    /// Domains to search instead of those in `/etc/resolv.conf`.
    pub domains: Vec<String>,
}

/// Why the settings cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The file cannot be read.
    #[error("read {}", .0.display())]
    Read(PathBuf, #[source] std::io::Error),
    /// A line of the file, or the variable, is malformed.
    #[error("{place}: {reason}")]
    Invalid {
        /// The file and line, or the variable.
        place: String,
        reason: String,
    },
}

impl Settings {
    /// The settings for a configuration directory.
    ///
    /// # Errors
    /// [`SettingsError`].
    pub fn load(dir: &Path) -> Result<Self, SettingsError> {
        Self::load_with(dir, std::env::var(VARIABLE).ok().as_deref())
    }

    fn load_with(dir: &Path, variable: Option<&str>) -> Result<Self, SettingsError> {
        let path = dir.join(FILE);
        let mut settings = Self::default();
        let text = match cairn_types::text::read_file(&path) {
            Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => None,
            read => Some(read.map_err(|error| SettingsError::Read(path.clone(), error))?),
        };
        if text.is_some() || dir == Path::new(SYSTEM_DIR) {
            settings.methods = [Method::Dns, Method::ZoneTransfer].into();
        }
        for (number, line) in (1..).zip(text.unwrap_or_default().lines()) {
            let place = format!("{} line {number}", path.display());
            settings.apply(line).map_err(|reason| SettingsError::Invalid { place, reason })?;
        }
        if let Some(list) = variable.filter(|list| !list.is_empty()) {
            let place = VARIABLE.to_owned();
            settings.methods = methods(list).map_err(|reason| SettingsError::Invalid { place, reason })?;
        }
        Ok(settings)
    }

    fn apply(&mut self, line: &str) -> Result<(), String> {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            return Ok(());
        }
        let (key, value) = line.split_once('=').ok_or("not a `key = value` line")?;
        match key.trim() {
            "methods" => self.methods = methods(value)?,
            "nameservers" => self.nameservers = words(value).map(nameserver).collect::<Result<_, _>>()?,
            "domains" => self.domains = words(value).map(str::to_owned).collect(),
            other => return Err(format!("unknown key `{other}`; use methods, nameservers or domains")),
        }
        Ok(())
    }
}

fn words(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty())
}

fn methods(list: &str) -> Result<BTreeSet<Method>, String> {
    let method = |word: &str| {
        let found = [Method::Dns, Method::ZoneTransfer, Method::Zeroconf].into_iter().find(|it| it.name() == word);
        found.ok_or_else(|| format!("`{word}` is not a method; use dns, zone-transfer and zeroconf, or off"))
    };
    if list.trim() == "off" { Ok(BTreeSet::new()) } else { words(list).map(method).collect() }
}

fn nameserver(word: &str) -> Result<SocketAddr, String> {
    let parsed = word.parse().or_else(|_| word.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DNS_PORT)));
    parsed.map_err(|_| format!("`{word}` is not an IP address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_configuration_directory_discovers_nothing_until_it_has_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let methods = |variable| Vec::from_iter(Settings::load_with(dir.path(), variable).unwrap().methods);
        assert_eq!(methods(None), []);
        std::fs::write(dir.path().join(FILE), "# empty\n").unwrap();
        assert_eq!(methods(None), [Method::Dns, Method::ZoneTransfer], "zeroconf is off by default");
        assert_eq!(methods(Some("off")), []);
        assert_eq!(methods(Some("zeroconf,dns")), [Method::Dns, Method::Zeroconf]);
    }

    #[test]
    fn the_file_is_read_and_a_mistake_names_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let load = |text: &str| {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            Settings::load_with(dir.path(), None).map_err(|error| error.to_string())
        };
        let read =
            load("\u{feff}methods = dns\r\nnameservers = 192.0.2.1, [::1]:54 # two\ndomains = a.test b.test").unwrap();
        assert_eq!(read.nameservers, ["192.0.2.1:53", "[::1]:54"].map(|addr| addr.parse().unwrap()));
        assert_eq!((read.methods.len(), read.domains.len()), (1, 2));
        for (text, cause) in
            [("methods = mdns", "not a method"), ("nameservers = ns", "not an IP"), ("a = 1", "key `a`")]
        {
            let error = load(&format!("\n{text}")).unwrap_err();
            assert!(error.contains("line 2: ") && error.contains(cause), "{error}");
        }
    }
}
