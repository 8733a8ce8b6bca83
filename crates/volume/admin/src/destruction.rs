//! The one rule for destruction. Design: `docs/design/management.md#destruction`.
//!
//! An operation that destroys data as a side effect, or more than it names, makes all its checks, lists that data in a
//! [`Loss`], and passes it to [`Consent::check`] before it changes anything.

pub use cairn_service::consent::{Consent, loss};
pub use cairn_service::operation::Loss;
use serde::{Deserialize, Serialize};

/// The data that a command or a route can destroy. Each one declares it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destroys {
    /// No stored data. It may still delete a setting or a credential.
    #[default]
    Nothing,
    /// Only the data that the request names, as a volume by its name, or its end by `shrink`.
    Named,
    /// Other data too, so it takes a [`Consent`].
    More,
}
