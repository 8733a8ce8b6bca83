//! Which users of this host a listener without a credential serves.
//!
//! Each of them reaches loopback and has the host's addresses, so a rule about addresses says nothing about them.

use crate::socket_owner::owner;
use nix::unistd::{Gid, Uid, User, geteuid, getgrouplist};
use std::ffi::CString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::net::TcpStream;

/// Who is served beside root, the server's user, and the user who has started it with sudo.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalUsers {
    #[default]
    NobodyElse,
    /// The members of the group with this id.
    Group(u32),
    All,
}

/// Why a connection from this host is not served.
#[derive(Debug, thiserror::Error)]
pub enum Stranger {
    #[error("the local user {0} is neither root nor this server's user; --allow-group admits a group")]
    User(u32),
    #[error("it comes from this host, and Linux does not name its user: {0}")]
    Unknown(#[from] io::Error),
}

impl Stranger {
    /// A probe that has left already is not worth a warning.
    pub fn log(&self, protocol: &str, peer: SocketAddr) {
        if self.has_left() {
            tracing::debug!("the {protocol} client {peer} has left");
        } else {
            tracing::warn!("refused the {protocol} connection of {peer}: {self}");
        }
    }

    pub fn has_left(&self) -> bool {
        matches!(self, Self::Unknown(error) if error.kind() == io::ErrorKind::NotConnected)
    }
}

impl LocalUsers {
    /// Passes a connection from another host, or from a user who is served.
    ///
    /// # Errors
    /// [`Stranger`].
    pub fn check(self, accepted: &TcpStream) -> Result<(), Stranger> {
        let peer = accepted.peer_addr()?;
        if self == Self::All || !is_of_this_host(peer.ip().to_canonical())? {
            return Ok(());
        }
        let user = owner(peer, accepted.local_addr()?)?;
        if self.serves(user) { Ok(()) } else { Err(Stranger::User(user)) }
    }

    fn serves(self, user: u32) -> bool {
        let has_started_it = || std::env::var("SUDO_UID").is_ok_and(|id| id.parse() == Ok(user));
        let is_in_group = || matches!(self, Self::Group(group) if groups_of(user).contains(&Gid::from_raw(group)));
        user == 0 || user == geteuid().as_raw() || has_started_it() || is_in_group()
    }
}

fn is_of_this_host(address: IpAddr) -> io::Result<bool> {
    Ok(address.is_loopback() || if_addrs::get_if_addrs()?.iter().any(|interface| interface.ip() == address))
}

/// Empty for a user whom the host's database does not know.
fn groups_of(user: u32) -> Vec<Gid> {
    let Ok(Some(user)) = User::from_uid(Uid::from_raw(user)) else { return Vec::new() };
    CString::new(user.name).ok().and_then(|name| getgrouplist(&name, user.gid).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_user_is_served_only_through_a_group() {
        let nobody = User::from_name("nobody").unwrap().unwrap();
        let serves = |users: LocalUsers| users.serves(nobody.uid.as_raw());
        assert!(!serves(LocalUsers::NobodyElse));
        assert!(!serves(LocalUsers::Group(0)));
        assert!(serves(LocalUsers::Group(nobody.gid.as_raw())));
        assert!(LocalUsers::NobodyElse.serves(0) && LocalUsers::NobodyElse.serves(geteuid().as_raw()));
    }
}
