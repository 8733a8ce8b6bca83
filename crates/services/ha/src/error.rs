//! The error of everything that high availability does on a host.

use crate::recovery::LocalizeError;
use cairn_records::ha::DefinitionError;

/// Why an action, a probe or a hook has not succeeded on this host.
///
/// No variant has a source, because the message is stored in the cluster and must be complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    /// The action has reached its time limit, or is no longer wanted.
    #[error("it did not end in time")]
    Cancelled,
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    #[error(transparent)]
    Localize(#[from] LocalizeError),
    /// The settings of the host, or the permissions of a program, forbid it.
    #[error("{0}")]
    NotAllowed(String),
    #[error("only domains migrate")]
    NotMigratable,
    #[error("{0:?} is not a migration URI: use qemu+ssh, qemu+tls or qemu+tcp, as in qemu+ssh://HOST/system")]
    MigrationUri(String),
    /// A system tool such as `virsh` has failed. `stderr` is the end of what it printed there.
    #[error("{program} failed{}{stderr}", if stderr.is_empty() { "" } else { ": " })]
    Tool { program: String, stderr: String },
    /// Any other failure. It is only reported.
    #[error("{0}")]
    Failed(String),
}

impl cairn_service::duty::Failure for HostError {}
