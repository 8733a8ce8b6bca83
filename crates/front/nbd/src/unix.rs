//! Listening on a Unix socket with a given mode and group.

use socket2::{Domain, SockAddr, Socket, Type};
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tokio::net::UnixListener;

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Who may connect to a Unix socket. Connecting needs write permission (unix(7)).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SocketAccess {
    /// Permission bits. The default is 0660 when a group is given, and otherwise follows from the umask.
    pub mode: Option<u32>,
    /// Group id. The default is the group of this process.
    pub group: Option<u32>,
}

impl SocketAccess {
    /// Creates the socket at `path`. It refuses connections until its group and mode are set.
    ///
    /// # Errors
    /// That of the operating system. A socket that this call created is removed again.
    pub fn listen(self, path: &Path) -> io::Result<UnixListener> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let listening = self.apply(path).and_then(|()| socket.listen(BACKLOG));
        listening.and_then(|()| UnixListener::from_std(socket.into())).inspect_err(|_| {
            let _ = std::fs::remove_file(path);
        })
    }

    fn apply(self, path: &Path) -> io::Result<()> {
        if let Some(group) = self.group {
            std::os::unix::fs::lchown(path, None, Some(group))
                .map_err(|error| io::Error::new(error.kind(), format!("change its group to {group}: {error}")))?;
        }
        match self.mode.or(self.group.map(|_| 0o660)) {
            Some(mode) => std::fs::set_permissions(path, Permissions::from_mode(mode)),
            None => Ok(()),
        }
    }
}
