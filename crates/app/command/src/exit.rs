//! Exit codes, documented in `docs/guide/cli.md`.

use cairn_admin::Code;
use cairn_client::ConnectError;
use cairn_client::cluster::ClusterFileError;
use cairn_wire::auth::{AuthError, PasswordError};
use cairn_wire::mds::MdsError;
use std::io::{self, ErrorKind};

pub const DONE: i32 = 0;
/// Failed; the reason is on stderr.
pub const FAILED: i32 = 1;
/// The arguments make no sense.
pub const USAGE: i32 = 2;
/// No metadata server answers, or too few for a majority.
pub const UNREACHABLE: i32 = 3;
/// The password or key was refused.
pub const REFUSED: i32 = 4;
/// An operator revoked this process: whoever supervises it is not to start it again by itself.
pub const REVOKED: i32 = 5;

/// Arguments that make no sense, where the parser of the command line cannot know it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Usage(String);

/// Another process of ours ended, with a reason and a code of its own.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Ended {
    /// What it said last.
    pub reason: String,
    pub code: i32,
}

/// An error that ends the program with [`USAGE`].
pub fn usage(text: impl Into<String>) -> anyhow::Error {
    anyhow::Error::from(Usage(text.into()))
}

/// An error that the command line finds itself, with the code that the API would give it.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Coded {
    pub code: Code,
    pub exit_code: i32,
    text: String,
}

/// An error that ends the program with [`FAILED`], and has `code` in its JSON.
pub fn coded(code: Code, text: impl Into<String>) -> anyhow::Error {
    anyhow::Error::from(Coded { code, exit_code: FAILED, text: text.into() })
}

/// The exit code for an error chain.
pub fn code_of(error: &anyhow::Error) -> i32 {
    for cause in error.chain() {
        if let Some(Ended { code, .. }) = cause.downcast_ref::<Ended>() {
            return *code;
        }
        if let Some(Coded { exit_code, .. }) = cause.downcast_ref() {
            return *exit_code;
        }
        match cause.downcast_ref::<ConnectError>() {
            Some(ConnectError::Unreachable { refused: Some(AuthError::Password | AuthError::Expelled), .. }) => {
                return REFUSED;
            }
            Some(_) => return UNREACHABLE,
            None => {}
        }
        match cause.downcast_ref::<MdsError>() {
            Some(MdsError::Unavailable(_)) => return UNREACHABLE,
            Some(MdsError::SessionRevoked(_)) => return REVOKED,
            Some(MdsError::Invalid(_)) => return USAGE,
            _ => {}
        }
        let bad_name = matches!(cause.downcast_ref::<ClusterFileError>(), Some(ClusterFileError::Name(_)));
        let password = cause.is::<PasswordError>();
        let invalid = matches!(cause.downcast_ref(), Some(cairn_admin::Error::Invalid(_)));
        if bad_name || password || invalid || cause.is::<Usage>() || cause.is::<cairn_fuse::MountArgsError>() {
            return USAGE;
        }
    }
    FAILED
}

/// What to do about an error of the operating system, where that is always the same.
fn advice(error: &io::Error) -> Option<&'static str> {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            Some("the file system is read-only: it may have failed; check the disk and mount it again")
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            Some("the file system is full: free some space or choose a smaller size")
        }
        ErrorKind::AddrInUse => Some("is another server using that port?"),
        ErrorKind::AddrNotAvailable => Some("this host does not have that address"),
        ErrorKind::PermissionDenied => Some("run as root, or as the owner"),
        _ => None,
    }
}

/// An error and its causes, from the outside in, and what to do where that is known. Some errors name their cause
/// themselves; it is not said twice.
pub fn in_words(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if !text.contains(&cause) {
            let colon = if text.is_empty() { "" } else { ": " };
            text = text + colon + &cause;
        }
    }
    let advice = error.chain().find_map(|cause| cause.downcast_ref::<io::Error>().and_then(advice));
    advice.map_or(text.clone(), |advice| format!("{text} ({advice})"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_client::{CloseError, OpenError};
    use cairn_types::ClientId;

    #[derive(Debug, thiserror::Error)]
    #[error("write {path}: {source}")]
    struct NamesItsCause {
        path: &'static str,
        source: io::Error,
    }

    #[test]
    fn a_cause_is_told_once() {
        let gone = || io::Error::from_raw_os_error(libc::ENXIO);
        let told = in_words(&anyhow::Error::from(NamesItsCause { path: "log", source: gone() }).context("start"));
        assert_eq!(told, format!("start: write log: {}", gone()));
        assert_eq!(in_words(&anyhow::Error::from(gone()).context("write log")), format!("write log: {}", gone()));
    }

    #[test]
    fn what_to_do_about_a_full_or_read_only_disk_is_said() {
        for (code, advice) in
            [(libc::ENOSPC, "free some space"), (libc::EROFS, "check the disk"), (libc::EACCES, "as root")]
        {
            let error = anyhow::Error::from(io::Error::from_raw_os_error(code)).context("write log");
            assert!(in_words(&error).contains(advice), "{}", in_words(&error));
        }
    }

    #[test]
    fn who_was_revoked_ends_with_5_whatever_it_was_at() {
        let revoked = || MdsError::SessionRevoked(ClientId(7));
        let open = anyhow::Error::from(OpenError::Mds(revoked())).context("open volume vm1");
        let unmount = anyhow::Error::from(cairn_fuse::EndError::from(CloseError::Revoked(revoked())));
        assert_eq!((code_of(&open), code_of(&unmount)), (REVOKED, REVOKED));
    }

    #[test]
    fn what_the_arguments_got_wrong_ends_with_2() {
        let short = anyhow::Error::from(PasswordError::TooShort(3)).context("make the key");
        assert_eq!((code_of(&short), code_of(&usage("x")), code_of(&anyhow::anyhow!("x"))), (USAGE, USAGE, FAILED));
        for text in ["::::", "1.2.3.4:x", "1.2.3.4:99999", "", "no such host"] {
            let error = crate::context::address(text, 1).expect_err(text);
            assert_eq!(code_of(&error), USAGE, "{text}: {error:#}");
        }
    }
}
