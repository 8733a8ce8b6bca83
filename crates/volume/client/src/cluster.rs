//! Cluster files on a host: who the cluster is, how to reach it, who this host is. Every daemon and the command line
//! use them.
//!
//! ```text
//! /etc/cairn/clusters/NAME/bs.list           one ADDRESS:PORT of a metadata server a line; # begins a comment
//! /etc/cairn/clusters/NAME/mds.list          the same, as the cluster told it last; written by clients
//! /etc/cairn/clusters/NAME/auth_digest.key   the cluster key, 64 hexadecimal digits, readable by its owner only
//! /etc/cairn/clusters/NAME/node.key          the private key of this host; see `cairn_env_real::trust`
//! /etc/cairn/clusters/NAME/nodes.json        the keys of all hosts, as the cluster told them last
//! /etc/cairn/clusters/NAME/bs.list.before-recovery   both lists from before the metadata were recovered
//! /etc/cairn/host_id                         identity of this host, 32 hexadecimal digits
//! ```
//!
//! The environment variable `CAIRN_CONFIG_DIR` replaces `/etc/cairn`.

use cairn_types::HostId;
use cairn_types::text;
use cairn_wire::auth::{ClusterKey, is_cluster_name};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Port of a metadata server unless given (R0049).
pub const MDS_PORT_DEFAULT: u16 = 2510;
/// Most lines of `bs.list` that are read; a cluster has at most seven metadata servers.
pub const BS_LIST_MAX: usize = 64;

/// Why the cluster files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ClusterFileError {
    /// Not a cluster name.
    #[error("`{0}` is not a cluster name: use letters, digits, `-` and `_`")]
    Name(String),
    /// Nothing known of this cluster on this host.
    #[error("cluster {name} is not known on this host: {path} does not exist; run `cairn -c {name} node auth`")]
    Unknown {
        /// The cluster name that was looked up.
        name: String,
        /// The file looked for.
        path: PathBuf,
    },
    /// A line that cannot be read.
    #[error("{path} line {line}: {reason}")]
    Line {
        /// The list of servers that holds the line.
        path: PathBuf,
        /// Number of the line, from 1.
        line: usize,
        /// Why the line is not a valid address.
        reason: String,
    },
    /// No server in the list.
    #[error("{path} lists no metadata server")]
    Empty {
        /// The list of servers that was read.
        path: PathBuf,
    },
    /// A file holds a malformed key or id.
    #[error("{path} does not hold {what}")]
    Content {
        /// The file with the malformed content.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
    },
    /// The file system refused.
    #[error("{action} {path}")]
    Io {
        /// The operation that failed, as a verb for the message.
        action: &'static str,
        /// The file or directory that it failed on.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ClusterFileError {
    move |source| ClusterFileError::Io { action, path: path.to_owned(), source }
}

/// The directory of all cluster files.
pub fn config_dir() -> PathBuf {
    std::env::var_os("CAIRN_CONFIG_DIR")
        .filter(|dir| !dir.is_empty())
        .map_or_else(|| "/etc/cairn".into(), PathBuf::from)
}

/// The names of the clusters for which `root` holds a key or a list of metadata servers, sorted.
pub fn known_clusters(root: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(root.join("clusters")).into_iter().flatten().flatten();
    let clusters = entries.filter_map(|entry| ClusterFiles::under(root, entry.file_name().to_str()?).ok());
    // A directory that this user may not read still counts: otherwise another cluster would look like the only one.
    let has = |path: PathBuf| path.try_exists().unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied);
    let known = clusters.filter(|files| has(files.key_path()) || has(files.bs_list_path()));
    let mut names: Vec<String> = known.map(|files| files.name).collect();
    names.sort();
    names
}

/// The files of one cluster.
#[derive(Clone, Debug)]
pub struct ClusterFiles {
    name: String,
    dir: PathBuf,
}

impl ClusterFiles {
    /// The files of cluster `name` under [`config_dir`]; nothing is read yet.
    ///
    /// # Errors
    /// [`ClusterFileError::Name`].
    pub fn new(name: &str) -> Result<Self, ClusterFileError> {
        Self::under(&config_dir(), name)
    }

    /// As [`ClusterFiles::new`], under another root.
    ///
    /// # Errors
    /// [`ClusterFileError::Name`].
    pub fn under(root: &Path, name: &str) -> Result<Self, ClusterFileError> {
        if !is_cluster_name(name) {
            return Err(ClusterFileError::Name(name.to_owned()));
        }
        Ok(Self { name: name.to_owned(), dir: root.join("clusters").join(name) })
    }

    /// Name of the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The directory that holds this cluster's files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Path of the list of metadata servers.
    pub fn bs_list_path(&self) -> PathBuf {
        self.dir.join("bs.list")
    }

    /// Path of the key.
    pub fn key_path(&self) -> PathBuf {
        self.dir.join("auth_digest.key")
    }

    fn read(&self, path: &Path) -> Result<String, ClusterFileError> {
        text::read_file(path).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => ClusterFileError::Unknown { name: self.name.clone(), path: path.to_owned() },
            _ => io_error("read", path)(source),
        })
    }

    /// The metadata servers of `bs.list`, in order.
    ///
    /// # Errors
    /// [`ClusterFileError`], naming the line.
    pub fn servers(&self) -> Result<Vec<SocketAddr>, ClusterFileError> {
        let path = self.bs_list_path();
        parse_servers(&path, &self.read(&path)?)
    }

    /// The servers of `bs.list`, followed by the others that the cluster last reported. Host names that no longer
    /// resolve are skipped.
    ///
    /// # Errors
    /// [`ClusterFileError`], of `bs.list`; for a name that is not known only when there is no other server.
    pub fn all_servers(&self) -> Result<Vec<SocketAddr>, ClusterFileError> {
        let path = self.bs_list_path();
        let text = self.read(&path)?;
        let mut known = |host: &str, port: u16| io::Result::Ok(look_up(host, port).unwrap_or_default());
        let mut servers = match parse_servers_with(&path, &text, &mut known) {
            Err(ClusterFileError::Empty { .. }) => Vec::new(),
            listed => listed?,
        };
        let more: Vec<SocketAddr> = self.kept_servers().into_iter().filter(|addr| !servers.contains(addr)).collect();
        servers.extend(more);
        // With no server at all, the strict parser explains what is wrong with the list.
        if servers.is_empty() { parse_servers(&path, &text) } else { Ok(servers) }
    }

    /// Appends the servers that `bs.list` does not name yet. Existing lines are preserved.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn add_servers(&self, servers: &[SocketAddr]) -> Result<(), ClusterFileError> {
        let path = self.bs_list_path();
        let mut text = match self.read(&path) {
            Err(ClusterFileError::Unknown { .. }) => String::new(),
            read => read?,
        };
        let mut known = servers_named(&text);
        let before = known.len();
        for addr in servers {
            if !known.contains(addr) {
                let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
                text.push_str(&format!("{end}{addr}\n"));
                known.push(*addr);
            }
        }
        if known.len() == before {
            return Ok(());
        }
        write_atomically(&path, text.as_bytes(), 0o644)
    }

    fn kept_path(&self) -> PathBuf {
        self.dir.join("mds.list")
    }

    /// The addresses that [`ClusterFiles::keep_servers`] saved; empty if the file is missing or damaged.
    fn kept_servers(&self) -> Vec<SocketAddr> {
        let text = text::read_file(&self.kept_path()).unwrap_or_default();
        text.lines().filter_map(|line| line.trim().parse().ok()).take(BS_LIST_MAX).collect()
    }

    /// Saves the addresses of all metadata servers as the cluster reported them, if they have changed.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn keep_servers(&self, servers: &[SocketAddr]) -> Result<(), ClusterFileError> {
        if servers == self.kept_servers() {
            return Ok(());
        }
        let lines: String = servers.iter().map(|addr| format!("{addr}\n")).collect();
        write_atomically(&self.kept_path(), lines.as_bytes(), 0o644)
    }

    fn before_recovery_path(&self) -> PathBuf {
        self.dir.join("bs.list.before-recovery")
    }

    /// Adds both lists of servers to a backup file, before a recovery of the metadata replaces them.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn keep_lists_of_before(&self) -> Result<(), ClusterFileError> {
        let path = self.before_recovery_path();
        let mut lines: Vec<String> = Vec::new();
        for list in [&path, &self.bs_list_path(), &self.kept_path()] {
            let text = match self.read(list) {
                Err(ClusterFileError::Unknown { .. }) => String::new(),
                read => read?,
            };
            for line in text.lines().filter(|line| !line.is_empty()) {
                if !lines.iter().any(|known| known == line) {
                    lines.push(line.to_owned());
                }
            }
        }
        if lines.is_empty() {
            return Ok(());
        }
        write_atomically(&path, format!("{}\n", lines.join("\n")).as_bytes(), 0o644)
    }

    /// The metadata servers that [`ClusterFiles::keep_lists_of_before`] saved. Entries that do not resolve are skipped.
    pub fn servers_of_before(&self) -> Vec<SocketAddr> {
        servers_named(&text::read_file(&self.before_recovery_path()).unwrap_or_default())
    }

    /// Deletes the saved addresses, after the cluster was recreated elsewhere.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn forget_kept_servers(&self) -> Result<(), ClusterFileError> {
        let path = self.kept_path();
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("remove", &path)(error)),
            _ => Ok(()),
        }
    }

    /// The cluster key.
    ///
    /// # Errors
    /// [`ClusterFileError`].
    pub fn key(&self) -> Result<ClusterKey, ClusterFileError> {
        let path = self.key_path();
        let text = self.read(&path)?;
        ClusterKey::from_hex(&text)
            .map(|key| key.found_in(&self.dir))
            .ok_or(ClusterFileError::Content { path, what: "a cluster key (64 hexadecimal digits)" })
    }

    /// Writes `bs.list`, atomically.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn write_servers(&self, servers: &[SocketAddr]) -> Result<(), ClusterFileError> {
        let lines: String = servers.iter().map(|addr| format!("{addr}\n")).collect();
        write_atomically(&self.bs_list_path(), lines.as_bytes(), 0o644)
    }

    /// Writes the key, atomically, readable by its owner only.
    ///
    /// # Errors
    /// [`ClusterFileError::Io`].
    pub fn write_key(&self, key: &ClusterKey) -> Result<(), ClusterFileError> {
        write_atomically(&self.key_path(), format!("{}\n", key.to_hex()).as_bytes(), 0o600)
    }
}

/// All addresses in a list. Entries that do not resolve are skipped.
fn servers_named(text: &str) -> Vec<SocketAddr> {
    text.lines().flat_map(entries).filter_map(|entry| addresses(entry, MDS_PORT_DEFAULT).ok()).flatten().collect()
}

/// The entries of one line of a list, separated by commas. Joined files may have a byte order mark on any line.
fn entries(line: &str) -> impl Iterator<Item = &str> {
    let listed = line.trim_start_matches('\u{feff}').split('#').next().unwrap_or_default();
    listed.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

/// Parses the content of a `bs.list`. A host name stands for all its addresses; a missing port is [`MDS_PORT_DEFAULT`].
///
/// # Errors
/// [`ClusterFileError::Line`] or [`ClusterFileError::Empty`].
pub fn parse_servers(path: &Path, text: &str) -> Result<Vec<SocketAddr>, ClusterFileError> {
    parse_servers_with(path, text, &mut look_up)
}

fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok((host, port).to_socket_addrs()?.collect())
}

/// The addresses of `HOST[:PORT]`: all of a host name. Without a port it is `port`.
///
/// # Errors
/// What is wrong with it, for people.
pub fn addresses(text: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    addresses_with(text, port, &mut look_up)
}

fn addresses_with(text: &str, port: u16, resolve: &mut Resolve<'_>) -> Result<Vec<SocketAddr>, String> {
    let text = text.trim();
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok(vec![addr]);
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') => {
            (host, port.parse().map_err(|_| format!("`{port}` is not a port number"))?)
        }
        _ => (text.trim_matches(['[', ']']), port),
    };
    if text.parse::<u16>().is_ok() {
        return Err(format!("`{text}` is only a port; write HOST:PORT, as in 127.0.0.1:{text}"));
    }
    // The resolver follows inet_aton(3), which reads `10.1.2` as 10.1.0.2 and `010.0.0.1` as 8.0.0.1.
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit()) || is_hexadecimal(part);
    if !host.is_empty() && host.split('.').all(is_number) && host.parse::<Ipv4Addr>().is_err() {
        return Err(format!("`{host}` is not an IPv4 address; write four numbers from 0 to 255 without leading zeros"));
    }
    resolve(host, port).map_err(|error| format!("`{text}` is neither an address nor a known host name: {error}"))
}

fn is_hexadecimal(text: &str) -> bool {
    text.strip_prefix("0x").is_some_and(|digits| u32::from_str_radix(digits, 16).is_ok())
}

/// Finds the addresses of a host.
pub type Resolve<'a> = dyn FnMut(&str, u16) -> io::Result<Vec<SocketAddr>> + 'a;

/// As [`parse_servers`], with another way to look names up.
///
/// # Errors
/// As [`parse_servers`].
pub fn parse_servers_with(
    path: &Path,
    text: &str,
    resolve: &mut Resolve<'_>,
) -> Result<Vec<SocketAddr>, ClusterFileError> {
    let mut servers = Vec::new();
    let numbered = text.lines().enumerate().flat_map(|(number, line)| entries(line).map(move |entry| (number, entry)));
    for (number, entry) in numbered {
        let line_error = |reason: String| ClusterFileError::Line { path: path.to_owned(), line: number + 1, reason };
        if servers.len() >= BS_LIST_MAX {
            return Err(line_error(format!("more than {BS_LIST_MAX} metadata servers")));
        }
        servers.extend(addresses_with(entry, MDS_PORT_DEFAULT, resolve).map_err(line_error)?);
    }
    if servers.is_empty() {
        return Err(ClusterFileError::Empty { path: path.to_owned() });
    }
    Ok(servers)
}

fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> Result<(), ClusterFileError> {
    let dir = path.parent().expect("the path has a directory");
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(dir).map_err(io_error("create directory", dir))?;
    cairn_env_real::replace_file(path, bytes, mode).map_err(io_error("write", path))
}

/// The identity of this host. The first call generates and stores it.
///
/// # Errors
/// [`ClusterFileError`].
pub fn host_id() -> Result<HostId, ClusterFileError> {
    host_id_under(&config_dir())
}

/// As [`host_id`], under another root.
///
/// # Errors
/// [`ClusterFileError`].
pub fn host_id_under(root: &Path) -> Result<HostId, ClusterFileError> {
    let path = root.join("host_id");
    match text::read_file(&path) {
        Ok(text) => {
            text.parse().map_err(|_| ClusterFileError::Content { path, what: "a host id (32 hexadecimal digits)" })
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mut id = [0u8; 16];
            let random = Path::new("/dev/urandom");
            std::fs::File::open(random).and_then(|mut f| f.read_exact(&mut id)).map_err(io_error("read", random))?;
            let drawn = HostId(id);
            std::fs::create_dir_all(root).map_err(io_error("create directory", root))?;
            // Two daemons may start at once. The first hard link wins, and both then read that file.
            let temporary = root.join(format!("host_id.new.{}", std::process::id()));
            // Sync before linking: an empty file after a power cut would stop every command and server on this host.
            let written = std::fs::File::create(&temporary).and_then(|mut file| {
                file.write_all(format!("{drawn}\n").as_bytes())?;
                file.sync_all()
            });
            written.map_err(io_error("write", &temporary))?;
            let linked = std::fs::hard_link(&temporary, &path);
            let _ = std::fs::remove_file(&temporary);
            match linked {
                Ok(()) => cairn_env_real::sync_parent(&path).map(|()| drawn).map_err(io_error("sync", &path)),
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => host_id_under(root),
                Err(error) => Err(io_error("create", &path)(error)),
            }
        }
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// The name of this host, for display.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    if name.trim().is_empty() { "localhost".to_owned() } else { name.trim().to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_parse_and_errors_name_the_line() {
        let path = Path::new("bs.list");
        let parse = |text: &str| parse_servers(path, text);
        let good = parse("# comment\n127.0.0.1:2510\n\n[::1]:7 # second\n127.0.0.3\n").unwrap();
        assert_eq!(
            good.iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["127.0.0.1:2510", "[::1]:7", "127.0.0.3:2510"]
        );
        assert!(matches!(parse("\n#\n"), Err(ClusterFileError::Empty { .. })));
        let error = parse("127.0.0.1:1\n127.0.0.1:port\n").unwrap_err().to_string();
        assert_eq!(error, "bs.list line 2: `port` is not a port number");
    }

    #[test]
    fn numbers_that_are_no_address_never_reach_the_resolver() {
        for text in ["10900", "70000", "10.1.2", "10.1.2:7", "010.0.0.1", "0x7f.1", "256.0.0.1"] {
            let refused = addresses_with(text, 1, &mut |host, _| panic!("{host} was looked up")).unwrap_err();
            assert!(refused.contains("only a port") || refused.contains("not an IPv4 address"), "{refused}");
        }
    }

    #[test]
    fn files_saved_on_windows_are_read() {
        let root = tempfile::tempdir().unwrap();
        let files = ClusterFiles::under(root.path(), "stor1").unwrap();
        assert!(known_clusters(root.path()).is_empty());
        files.write_servers(&[]).unwrap();
        std::fs::create_dir(root.path().join("clusters/empty")).unwrap();
        assert_eq!(known_clusters(root.path()), ["stor1"]);
        let utf8: fn(&str) -> Vec<u8> = |text| format!("\u{feff}{text}\r\n").into_bytes();
        let utf16 = |text: &str| format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [utf8, utf16] {
            std::fs::write(files.bs_list_path(), saved("127.0.0.1:9, 127.0.0.1:10")).unwrap();
            assert_eq!(files.all_servers().unwrap(), [9, 10].map(|port| SocketAddr::from(([127, 0, 0, 1], port))));
            std::fs::write(files.key_path(), saved(&"ab".repeat(32))).unwrap();
            assert_eq!(files.key().unwrap().to_hex(), "ab".repeat(32));
            std::fs::write(root.path().join("host_id"), saved(&"07".repeat(16))).unwrap();
            assert_eq!(host_id_under(root.path()).unwrap(), HostId([7; 16]));
        }
    }

    #[test]
    fn servers_of_before_a_recovery_are_known_however_often_it_is_repeated() {
        let root = tempfile::tempdir().unwrap();
        let files = ClusterFiles::under(root.path(), "stor1").unwrap();
        files.keep_lists_of_before().unwrap();
        assert!(files.servers_of_before().is_empty());
        let [listed, told, new] = [9, 10, 11].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        files.keep_servers(&[told]).unwrap();
        std::fs::write(files.bs_list_path(), "# mine\n127.0.0.1:9 # the first\n\n").unwrap();
        for known in [vec![listed, told], vec![listed, told, new]] {
            files.keep_lists_of_before().unwrap();
            assert_eq!(files.servers_of_before(), known);
            files.forget_kept_servers().unwrap();
            files.write_servers(&[new]).unwrap();
        }
    }

    #[test]
    fn a_name_that_nobody_knows_keeps_no_one_from_the_other_servers() {
        let root = tempfile::tempdir().unwrap();
        let files = ClusterFiles::under(root.path(), "stor1").unwrap();
        let [listed, added] = [9, 10].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        files.add_servers(&[]).unwrap();
        assert!(!files.bs_list_path().exists());
        files.add_servers(&[listed]).unwrap();
        // No resolver takes a name with an empty label.
        std::fs::write(files.bs_list_path(), "gone..invalid # the first\n127.0.0.1:9").unwrap();
        assert_eq!(files.all_servers().unwrap(), [listed]);
        files.add_servers(&[added, listed, added]).unwrap();
        assert_eq!(files.all_servers().unwrap(), [listed, added]);
        let text = std::fs::read_to_string(files.bs_list_path()).unwrap();
        assert_eq!(text, "gone..invalid # the first\n127.0.0.1:9\n127.0.0.1:10\n");
        std::fs::write(files.bs_list_path(), "gone..invalid\n").unwrap();
        assert!(matches!(files.all_servers(), Err(ClusterFileError::Line { line: 1, .. })));
        files.keep_servers(&[added]).unwrap();
        assert_eq!(files.all_servers().unwrap(), [added]);
        std::fs::write(files.bs_list_path(), "127.0.0.1:port\n").unwrap();
        assert!(matches!(files.all_servers(), Err(ClusterFileError::Line { line: 1, .. })), "a slip is told");
    }

    #[test]
    fn files_round_trip_and_the_host_id_is_drawn_once() {
        let root = tempfile::tempdir().unwrap();
        let files = ClusterFiles::under(root.path(), "stor1").unwrap();
        assert!(matches!(files.servers(), Err(ClusterFileError::Unknown { .. })));
        files.write_servers(&["127.0.0.1:9".parse().unwrap()]).unwrap();
        assert_eq!(files.servers().unwrap().len(), 1);
        let told: Vec<SocketAddr> = vec!["127.0.0.1:9".parse().unwrap(), "127.0.0.1:10".parse().unwrap()];
        files.keep_servers(&told).unwrap();
        assert_eq!(files.all_servers().unwrap(), told);
        assert_eq!(files.servers().unwrap().len(), 1, "the list of people stays as it is");
        files.keep_servers(&told[1..]).unwrap();
        assert_eq!(files.all_servers().unwrap(), told);
        files.forget_kept_servers().unwrap();
        files.forget_kept_servers().unwrap();
        assert_eq!(files.all_servers().unwrap(), told[..1]);
        let key = ClusterKey::from_hex(&"ab".repeat(32)).unwrap();
        files.write_key(&key).unwrap();
        assert_eq!(files.key().unwrap(), key);
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(std::fs::metadata(files.key_path()).unwrap().permissions().mode() & 0o777, 0o600);
        let id = host_id_under(root.path()).unwrap();
        assert_eq!(host_id_under(root.path()).unwrap(), id);
        assert!(ClusterFiles::under(root.path(), "../x").is_err());
    }
}
