//! The option of every server whose clients may have no credential.

use cairn_listen::LocalUsers;
use clap::Args;

#[derive(Args, Clone, Copy, Debug)]
pub struct AllowGroup {
    /// Lets the members of this group connect from this host without a secret, as root and the server's user may.
    #[arg(long, value_name = "GROUP", value_parser = super::group_id)]
    allow_group: Option<u32>,
}

impl AllowGroup {
    pub fn users(self) -> LocalUsers {
        self.allow_group.map_or(LocalUsers::NobodyElse, LocalUsers::Group)
    }
}
