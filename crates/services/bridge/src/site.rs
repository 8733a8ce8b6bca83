//! This cluster, as the operations of this crate see it.

pub(crate) use cairn_peer::site::{optional, unavailable};

/// A client of this cluster. It lives on the client's thread.
#[derive(Clone)]
pub struct Site(cairn_peer::Site);

impl Site {
    /// Wraps a client. Call it inside the client's `LocalSet`.
    pub fn new(local: &cairn_admin::Local) -> Self {
        Self(cairn_peer::Site::new(local))
    }
}

impl std::ops::Deref for Site {
    type Target = cairn_peer::Site;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
