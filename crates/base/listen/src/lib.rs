//! What listeners share. Design: `docs/design/security.md`.
//!
//! - [`LocalUsers`] decides which users of this host a listener without a credential serves.
//! - [`http`] is the accept loop of S3, the API and the manager.
//! - [`Tls`] is the certificate of such a server, and [`SelfSigned`] a generated one.

pub mod http;
mod local_users;
mod receive_window;
mod socket_owner;
mod tls;

pub use cairn_reload::TlsError;
pub use local_users::{LocalUsers, Stranger};
pub use receive_window::ReceiveWindow;
pub use tls::{SelfSigned, Tls};
