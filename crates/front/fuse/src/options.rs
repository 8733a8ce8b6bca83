//! What may be said when mounting: `-o` lists, fstab lines, the arguments mount(8) gives its helpers.

use cairn_vfs::core::Settings;
use std::path::PathBuf;

/// Longest path of `subdir`, in bytes.
const SUBDIR_MAX: usize = 4095;
/// Longest source that shows that path, in bytes.
const SOURCE_MAX: usize = 1024;

/// How a file system is mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountOptions {
    /// Name of the cluster.
    pub cluster: String,
    pub mountpoint: PathBuf,
    /// The directory of the cluster that is the root of the mount: `/`, or such as `/a/b`. See [`Self::set_subdir`].
    pub subdir: String,
    pub read_only: bool,
    /// Writes fail with `ENOSPC` when the cluster is full instead of waiting.
    pub fail_on_no_space: bool,
    /// Where lines for the operator go; standard error when none.
    pub log_file: Option<PathBuf>,
    /// Users other than the one who mounts may look inside; permissions are checked by the kernel either way.
    pub allow_other: bool,
    /// Threads that read requests from the kernel.
    pub threads: usize,
    /// What `mount` and `df` show as the source: `cairn://NAME`.
    pub fsname: String,
    /// The kernel keeps written data and owns sizes and times until it writes back. Fast for small writes.
    pub writeback: bool,
    /// Creates, closes and unlinks return before they commit.
    pub async_metadata: bool,
    /// Files may be opened for writing while another mount has them open for writing.
    pub shared: bool,
    /// File locks apply only within this mount.
    pub local_locks: bool,
    /// Nothing can be changed any more once a file lock was lost.
    pub read_only_on_lost_lock: bool,
    /// How long an open waits for another client to give its lease back before it fails with `EBUSY`.
    pub lease_wait_seconds: u64,
    /// Device nodes on the mount can be opened.
    pub dev: bool,
    /// Set-user-id and set-group-id bits take effect.
    pub suid: bool,
    /// Programs on the mount can be executed.
    pub exec: bool,
    /// Every write is synchronous.
    pub sync: bool,
    /// How long to wait for the metadata servers before mounting; `u64::MAX` for no limit.
    pub connect_wait_seconds: Option<u64>,
    /// SELinux options, such as `context="..."`, as the kernel takes them.
    pub selinux: Vec<String>,
    /// Change the flags of an existing mount.
    pub remount: bool,
    /// Do not detach from the terminal.
    pub foreground: bool,
    /// The names of the options that were applied, in order.
    pub given: Vec<String>,
}

/// The arguments of a mount helper.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountArgs {
    /// Name of the cluster.
    pub cluster: String,
    /// How to mount it.
    pub options: MountOptions,
    /// Stay in the foreground (`-o foreground`).
    pub foreground: bool,
    /// `-f`: check the arguments, but do not mount.
    pub fake: bool,
    /// Unknown options that `-s` tolerated.
    pub unknown: Vec<String>,
}

/// Arguments that make no sense.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MountArgsError {
    #[error("nothing to mount: expected cairn://NAME DIRECTORY")]
    SourceMissing,
    #[error("no directory to mount {source_name} on")]
    DirectoryMissing {
        /// What was to be mounted.
        source_name: String,
    },
    /// A source of the wrong form.
    #[error("`{source_name}` is not cairn://NAME")]
    Source { source_name: String },
    /// A word too many.
    #[error("unexpected argument `{argument}`")]
    Argument { argument: String },
    /// A flag without its value.
    #[error("`{flag}` needs a value")]
    ValueMissing {
        /// The flag or option.
        flag: String,
    },
    /// A value of the wrong form.
    #[error("mount option `{option}`: `{value}` is not {expected}")]
    Value { option: String, value: String, expected: &'static str },
    /// An option nobody knows.
    #[error("unknown mount option `{option}`; see docs/guide/mount.md for the supported options")]
    Option { option: String },
    /// `-N`, which would otherwise mount in the wrong namespace.
    #[error("mounting in another namespace (-N) is not supported; run mount under `nsenter --mount` instead")]
    Namespace,
}

impl MountOptions {
    /// The defaults for cluster `cluster` on `mountpoint`. Others may look inside when root mounts.
    pub fn new(cluster: &str, mountpoint: impl Into<PathBuf>) -> Self {
        Self {
            cluster: cluster.to_owned(),
            mountpoint: mountpoint.into(),
            subdir: "/".to_owned(),
            read_only: false,
            fail_on_no_space: false,
            log_file: None,
            allow_other: crate::mount::is_root(),
            threads: std::thread::available_parallelism().map_or(1, |count| count.get()).min(4),
            fsname: format!("cairn://{cluster}"),
            writeback: false,
            async_metadata: false,
            shared: false,
            local_locks: false,
            read_only_on_lost_lock: false,
            lease_wait_seconds: 12,
            dev: false,
            suid: false,
            exec: true,
            sync: false,
            connect_wait_seconds: None,
            selinux: Vec::new(),
            remount: false,
            foreground: false,
            given: Vec::new(),
        }
    }

    /// Makes a directory the root of the mount. Its path starts at the root of the cluster, and is added to the source.
    ///
    /// # Errors
    /// [`MountArgsError`] for a path that is empty, too long, or contains `..`.
    pub fn set_subdir(&mut self, path: &str) -> Result<(), MountArgsError> {
        let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
        let subdir = format!("/{}", names.join("/"));
        if path.is_empty() || names.contains(&"..") || subdir.len() > SUBDIR_MAX {
            let expected = "a path from the root of the cluster, without `..` and of at most 4095 bytes";
            return Err(MountArgsError::Value { option: "subdir".to_owned(), value: path.to_owned(), expected });
        }
        if !self.given.iter().any(|name| name == "fsname") {
            // The source passes through an option list of fusermount3.
            let is_shown = subdir.len() <= SOURCE_MAX && !subdir.contains([',', '\\', '"', '\0']);
            let shown = if is_shown { subdir.trim_end_matches('/') } else { "" };
            self.fsname = format!("cairn://{}{shown}", self.cluster);
        }
        self.subdir = subdir;
        self.given.push("subdir".to_owned());
        Ok(())
    }

    /// The options that concern the file logic.
    pub(crate) fn settings(&self, writes_before_it_forgets: bool) -> Settings {
        let Self { writeback, fail_on_no_space, lease_wait_seconds, shared, .. } = *self;
        Settings {
            writeback,
            writes_before_it_forgets,
            fail_on_no_space,
            lease_wait_seconds,
            shared,
            read_only_on_lost_lock: self.read_only_on_lost_lock,
            ..Settings::default()
        }
    }

    /// Applies a comma-separated list as given to `-o`. Options that only concern fstab are accepted and ignored.
    ///
    /// # Errors
    /// [`MountArgsError`] names the first option that is unknown or malformed.
    pub fn apply(&mut self, list: &str) -> Result<(), MountArgsError> {
        split_options(list).into_iter().try_for_each(|option| self.apply_one(option))
    }

    fn apply_one(&mut self, option: &str) -> Result<(), MountArgsError> {
        let (name, value) = match option.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (option, None),
        };
        let needed = || match value {
            Some(value) if !value.is_empty() => Ok(value),
            _ => Err(MountArgsError::ValueMissing { flag: name.to_owned() }),
        };
        let invalid = |expected| MountArgsError::Value {
            option: name.to_owned(),
            value: value.unwrap_or_default().to_owned(),
            expected,
        };
        match name {
            "log" => self.log_file = Some(PathBuf::from(needed()?)),
            "fsname" => self.fsname = needed()?.to_owned(),
            "subdir" => {
                let path = needed()?;
                return self.set_subdir(path.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(path));
            }
            "threads" => {
                let count = needed()?.parse().ok().filter(|count| (1..=64).contains(count));
                self.threads = count.ok_or_else(|| invalid("a number from 1 to 64"))?;
            }
            "lease-wait" | "lease_wait" => {
                let seconds = needed()?.parse().ok().filter(|seconds| (1..=3600).contains(seconds));
                self.lease_wait_seconds = seconds.ok_or_else(|| invalid("a number of seconds from 1 to 3600"))?;
            }
            "connect-wait" | "connect_wait" => {
                let text = needed()?;
                let seconds = if text == "forever" { Some(u64::MAX) } else { text.parse().ok() };
                self.connect_wait_seconds = Some(seconds.ok_or_else(|| invalid("a number of seconds or `forever`"))?);
            }
            "context" | "fscontext" | "defcontext" | "rootcontext" => {
                let label = selinux_label(needed()?).ok_or_else(|| invalid("an SELinux context"))?;
                self.selinux.push(format!("{name}=\"{label}\""));
            }
            // For mount(8), systemd and libfuse, not for us.
            "subtype" | "comment" | "x" | "user" | "helper" | "uhelper" => {}
            // On a remount, mount(8) passes these on from the mount table.
            "user_id" | "group_id" | "blksize" | "seclabel" => {}
            _ if name.starts_with("x-") || name.starts_with("X-") => {}
            _ if value.is_some() => return Err(MountArgsError::Option { option: name.to_owned() }),
            "remount" => self.remount = true,
            "foreground" => self.foreground = true,
            "ro" => self.read_only = true,
            "rw" => self.read_only = false,
            "fail-on-nospace" | "fail_on_nospace" => self.fail_on_no_space = true,
            "wait-on-nospace" | "wait_on_nospace" => self.fail_on_no_space = false,
            "allow_other" => self.allow_other = true,
            "noallow_other" => self.allow_other = false,
            "writeback" => self.writeback = true,
            "nowriteback" => self.writeback = false,
            "async-metadata" | "async_metadata" => self.async_metadata = true,
            "shared" => self.shared = true,
            "local-locks" | "local_locks" => self.local_locks = true,
            "ro-on-lost-lock" | "ro_on_lost_lock" => self.read_only_on_lost_lock = true,
            "dev" => self.dev = true,
            // mount(8) takes `dev` and `suid` for its defaults, and `shared` for a propagation flag. It passes none of
            // them to a helper.
            "allow-dev" => return self.apply_one("dev"),
            "allow-shared" => return self.apply_one("shared"),
            "allow-suid" => return self.apply_one("suid"),
            "nodev" => self.dev = false,
            "suid" => self.suid = true,
            "nosuid" => self.suid = false,
            "exec" => self.exec = true,
            "noexec" => self.exec = false,
            "sync" => self.sync = true,
            "async" => self.sync = false,
            // Access times are never written, permissions are always checked by the kernel; directories are
            // synchronous.
            "atime"
            | "noatime"
            | "relatime"
            | "norelatime"
            | "strictatime"
            | "nostrictatime"
            | "lazytime"
            | "nolazytime"
            | "diratime"
            | "nodiratime"
            | "dirsync"
            | "default_permissions" => {}
            "defaults" | "auto" | "noauto" | "nouser" | "users" | "owner" | "group" | "_netdev" | "nofail" | "fail"
            | "silent" | "loud" => {}
            _ => return Err(MountArgsError::Option { option: name.to_owned() }),
        }
        self.given.push(name.to_owned());
        Ok(())
    }
}

/// Splits a list at its commas. A value in double quotes may contain commas, as SELinux contexts do.
fn split_options(list: &str) -> Vec<&str> {
    let mut options = Vec::new();
    let mut rest = list;
    while !rest.is_empty() {
        let first = rest.split(',').next().unwrap_or_default();
        let opening = first.find("=\"").map(|at| at + 2);
        let from = opening.and_then(|at| Some(at + rest[at..].find('"')?)).unwrap_or(0);
        let end = rest[from..].find(',').map_or(rest.len(), |at| from + at);
        options.push(&rest[..end]);
        rest = rest.get(end + 1..).unwrap_or_default();
    }
    options.retain(|option| !option.is_empty());
    options
}

/// A context without its enclosing quotes. None if it could not be quoted again.
fn selinux_label(value: &str) -> Option<&str> {
    let label = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value);
    (!label.is_empty() && !label.contains(['"', '\0'])).then_some(label)
}

/// Name of the cluster in `cairn://NAME`, `cairn#NAME` or the older `vstorage://NAME`.
fn cluster_name(source: &str) -> Result<&str, MountArgsError> {
    let name = source.strip_prefix("cairn#").or_else(|| source.strip_prefix("vstorage#")).unwrap_or(source);
    let name = name.strip_prefix("cairn://").or_else(|| name.strip_prefix("vstorage://")).unwrap_or(name);
    let name = name.trim_end_matches('/');
    if name.is_empty() || name.contains(['/', ':', '#']) {
        return Err(MountArgsError::Source { source_name: source.to_owned() });
    }
    Ok(name)
}

/// Reads what mount(8) gives a helper, after the program's own name: `cairn://NAME DIR [-sfnv] [-o list] [-t
/// type]`. It calls `/sbin/mount.fuse.cairn` so for an fstab line `cairn://NAME DIR fuse.cairn rw,nosuid,nodev 0 0`,
/// and `mount.fuse` calls `cairn` so for a source `cairn#NAME`.
///
/// # Errors
/// [`MountArgsError`] names what is missing, malformed or unknown.
pub fn parse_mount_args(arguments: &[String]) -> Result<MountArgs, MountArgsError> {
    let mut words = Vec::new();
    let mut lists = Vec::new();
    let mut fake = false;
    let mut sloppy = false;
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let mut value =
            |flag: &str| rest.next().cloned().ok_or_else(|| MountArgsError::ValueMissing { flag: flag.to_owned() });
        match argument.as_str() {
            "-o" => lists.push(value("-o")?),
            "-t" => drop(value("-t")?),
            "-N" => return Err(MountArgsError::Namespace),
            "--fail-on-nospace" => lists.push("fail-on-nospace".to_owned()),
            "--foreground" => lists.push("foreground".to_owned()),
            flags if flags.starts_with("-o") => lists.push(flags[2..].to_owned()),
            flags if flags.len() > 1 && flags.starts_with('-') && !flags.starts_with("--") => {
                for flag in flags[1..].chars() {
                    match flag {
                        // No mtab, verbose: neither changes anything here.
                        'n' | 'v' => {}
                        's' => sloppy = true,
                        'f' => fake = true,
                        'r' => lists.push("ro".to_owned()),
                        'w' => lists.push("rw".to_owned()),
                        _ => return Err(MountArgsError::Argument { argument: argument.clone() }),
                    }
                }
            }
            word if !word.starts_with('-') => words.push(word.to_owned()),
            _ => return Err(MountArgsError::Argument { argument: argument.clone() }),
        }
    }
    let mut words = words.into_iter();
    let source = words.next().ok_or(MountArgsError::SourceMissing)?;
    let cluster = cluster_name(&source)?.to_owned();
    let directory = words.next().ok_or(MountArgsError::DirectoryMissing { source_name: source })?;
    if let Some(argument) = words.next() {
        return Err(MountArgsError::Argument { argument });
    }
    let mut options = MountOptions::new(&cluster, directory);
    let mut unknown = Vec::new();
    for option in lists.iter().flat_map(|list| split_options(list)) {
        match options.apply_one(option) {
            Err(MountArgsError::Option { option }) if sloppy => unknown.push(option),
            other => other?,
        }
    }
    Ok(MountArgs { cluster, foreground: options.foreground, options, fake, unknown })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<MountArgs, MountArgsError> {
        parse_mount_args(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn an_fstab_line_arrives_through_the_helper() {
        let args =
            parse("cairn://stor1 /mnt/stor1 -o rw,nosuid,nodev,_netdev,x-systemd.automount -t fuse.cairn").unwrap();
        assert_eq!(args.cluster, "stor1");
        assert_eq!(args.options.mountpoint, PathBuf::from("/mnt/stor1"));
        assert_eq!(args.options.fsname, "cairn://stor1");
        assert!(!args.options.read_only && !args.options.dev && !args.options.suid && !args.foreground);
        for source in ["cairn#stor1", "vstorage://stor1", "cairn#cairn://stor1/", "stor1"] {
            assert_eq!(parse(&format!("{source} /mnt")).unwrap().cluster, "stor1", "{source}");
        }
    }

    #[test]
    fn options_say_what_they_say() {
        let args = parse("cairn://a /m -r -o fail-on-nospace,log=/var/log/m.log -othreads=3,writeback,dev,suid,noexec")
            .unwrap();
        let options = args.options;
        assert!(options.read_only && options.fail_on_no_space && options.writeback && options.dev && options.suid);
        assert!(!options.exec && !options.shared);
        assert!(parse("cairn://a /m -o allow-shared").unwrap().options.shared);
        assert_eq!(options.log_file, Some(PathBuf::from("/var/log/m.log")));
        assert_eq!(options.threads, 3);
        assert!(!parse("cairn://a /m -o ro,rw").unwrap().options.read_only, "the last one counts");
        assert!(parse("cairn://a /m --fail-on-nospace").unwrap().options.fail_on_no_space);
    }

    #[test]
    fn the_flags_of_mount_8_have_their_meaning() {
        let fake = parse("cairn://a /m -fv -o rw").unwrap();
        assert!(fake.fake && !fake.foreground);
        let sloppy = parse("cairn://a /m -s -o frobnicate,ro,color=red").unwrap();
        assert!(sloppy.options.read_only);
        assert_eq!(sloppy.unknown, ["frobnicate", "color"]);
        assert!(parse("cairn://a /m -s -o threads=0").is_err(), "a bad value of a known option is still an error");
        assert_eq!(parse("cairn://a /m -N /proc/1/ns/mnt"), Err(MountArgsError::Namespace));
        assert!(parse("cairn://a /m -o ro,noatime,remount,user_id=0,group_id=0,allow_other").unwrap().options.remount);
        assert_eq!(parse("a /m -o connect-wait=forever").unwrap().options.connect_wait_seconds, Some(u64::MAX));
    }

    #[test]
    fn a_subdirectory_has_one_spelling_and_shows_in_the_source() {
        let parsed =
            |list: &str| parse(&format!("a /m -o {list}")).map(|rest| (rest.options.subdir, rest.options.fsname));
        let pair = |subdir: &str, source: &str| Ok((subdir.to_owned(), source.to_owned()));
        assert_eq!(parsed("subdir=x//./y/"), pair("/x/y", "cairn://a/x/y"));
        assert_eq!(parsed("subdir=/x,subdir=/"), pair("/", "cairn://a"));
        assert_eq!(parsed("fsname=own,subdir=/x"), pair("/x", "own"));
        assert_eq!(parsed(r#"subdir="/x,y",ro"#), pair("/x,y", "cairn://a"));
        for bad in ["subdir", "subdir=", r#"subdir="""#, "subdir=/x/../y"] {
            assert!(parsed(bad).unwrap_err().to_string().contains("`subdir`"), "{bad}");
        }
    }

    #[test]
    fn an_selinux_context_keeps_its_commas() {
        let options = parse(r#"a /m -o context="u:r:t:s0:c1,c2",ro,fscontext=u:r:t:s0"#).unwrap().options;
        assert_eq!(options.selinux, [r#"context="u:r:t:s0:c1,c2""#, r#"fscontext="u:r:t:s0""#]);
        assert!(options.read_only);
        assert!(parse(r#"a /m -o context="u:r:t:s0,ro"#).unwrap_err().to_string().contains("an SELinux context"));
    }

    #[test]
    fn what_makes_no_sense_is_named() {
        let error = |line: &str| parse(line).unwrap_err().to_string();
        assert!(error("cairn://a /m -o rw,frobnicate").contains("`frobnicate`"));
        assert!(error("cairn://a /m -o ro=1").contains("`ro`"));
        assert!(error("cairn://a /m -o threads=0").contains("`0`"));
        assert!(error("cairn://a /m -o log=").contains("`log`"));
        assert!(error("cairn://a /m -o").contains("`-o`"));
        assert!(error("cairn://a /m extra").contains("`extra`"));
        assert!(error("cairn://a").contains("cairn://a"));
        assert!(error("cairn://a/b /m").contains("cairn://a/b"));
        assert!(error("cairn://a /m --what").contains("`--what`"));
        assert_eq!(parse_mount_args(&[]), Err(MountArgsError::SourceMissing));
    }
}
