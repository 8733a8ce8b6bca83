//! What a command declares about itself and its arguments, beside its definition.
//!
//! The audit log, a bridge, `-o json`, the handling of SIGHUP and the completion read these from the parser's tree.

use cairn_admin::access::Role;
pub use cairn_admin::destruction::Destroys;
use clap::ArgMatches;
use clap::builder::{ArgExt, CommandExt};
use std::path::PathBuf;

/// The names under which an argument can make standard output a file of data.
const STDOUT_PATHS: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// The facts of a command, as in `#[command(add = Facts::changes("POST /volumes", Destroys::Nothing))]`.
#[derive(Clone, Copy, Debug)]
pub struct Facts {
    /// How the API makes the same change. `None` for a command that stays out of the audit log.
    pub change: Option<Api>,
    /// With [`Destroys::More`], it needs `--yes`.
    pub destroys: Destroys,
    /// The role with which a member or a manager's user may run it through a bridge. `None` if nobody may.
    pub remote_role: Option<Role>,
    /// How long it runs.
    pub life: Life,
    /// What it writes under `-o json`.
    pub stdout: Stdout,
    /// True for arguments with which standard output is data, and is left alone.
    pub writes_data: fn(&ArgMatches) -> bool,
    /// It stops the metadata servers, so its audit event is added before it runs.
    pub ends_cluster: bool,
}

/// How the API makes the change of a command.
#[derive(Clone, Copy, Debug)]
pub enum Api {
    /// With this method and path.
    Route(&'static str),
    /// It cannot, for this reason.
    Lacks(&'static str),
}

/// How long a command runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// It ends by itself.
    Ends,
    /// It runs until it is stopped, and survives SIGHUP.
    Daemon,
    /// The same, but it ends with the terminal that shows it.
    Foreground,
}

/// What a command writes under `-o json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stdout {
    /// Its report, or for a daemon each line as it comes.
    Report,
    /// JSON lines, or a value that is too long to hold.
    Stream,
    /// The output of a command in another cluster, among whose words `-o json` may be.
    Forwarded,
}

/// What an argument means, as in `#[arg(add = Mark::Secret)]`.
#[derive(Clone, Copy, Debug)]
pub enum Mark {
    /// Its value stays out of the audit log.
    Secret,
    /// With it, the command changes nothing.
    DryRun,
    /// With it, a command that otherwise reads makes a change.
    Changes(Api, Destroys),
    /// Its value is a volume, which the completion offers.
    Volume,
}

impl CommandExt for Facts {}

impl ArgExt for Mark {}

impl Facts {
    /// A command that only reads, or that changes only this host.
    pub const READS: Self = Self {
        change: None,
        destroys: Destroys::Nothing,
        remote_role: None,
        life: Life::Ends,
        stdout: Stdout::Report,
        writes_data: |_| false,
        ends_cluster: false,
    };
    pub const DAEMON: Self = Self { life: Life::Daemon, ..Self::READS };

    /// A command that makes the same change as `route`, such as `POST /volumes`.
    pub const fn changes(route: &'static str, destroys: Destroys) -> Self {
        Self { change: Some(Api::Route(route)), destroys, ..Self::READS }
    }

    /// A command that makes a change which the API cannot make.
    pub const fn changes_without_route(reason: &'static str, destroys: Destroys) -> Self {
        Self { change: Some(Api::Lacks(reason)), destroys, ..Self::READS }
    }

    /// Lets members, and all users of a manager, run it.
    pub const fn for_viewers(self) -> Self {
        Self { remote_role: Some(Role::Viewer), ..self }
    }

    /// Lets members, and the operators of a manager, run it. It must use no file or device of the host.
    pub const fn for_operators(self) -> Self {
        Self { remote_role: Some(Role::Operator), ..self }
    }

    pub const fn life(self, life: Life) -> Self {
        Self { life, ..self }
    }

    pub const fn stdout(self, stdout: Stdout) -> Self {
        Self { stdout, ..self }
    }

    pub const fn data_if(self, writes_data: fn(&ArgMatches) -> bool) -> Self {
        Self { writes_data, ..self }
    }

    pub const fn ending_cluster(self) -> Self {
        Self { ends_cluster: true, ..self }
    }
}

impl Default for Facts {
    /// A command that declares nothing is audited, and no member may run it.
    fn default() -> Self {
        Self::changes_without_route("it declares nothing", Destroys::More)
    }
}

/// True if the argument `file` is `-`.
pub fn file_is_dash(arguments: &ArgMatches) -> bool {
    arguments.get_one::<PathBuf>("file").is_some_and(|file| file.as_os_str() == "-")
}

/// True if the argument `file` is a path of standard output.
pub fn file_is_stdout(arguments: &ArgMatches) -> bool {
    let is_stdout = |file: &PathBuf| STDOUT_PATHS.iter().any(|it| file.to_string_lossy().ends_with(it));
    arguments.get_one("file").is_some_and(is_stdout)
}
