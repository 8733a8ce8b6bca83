//! Whether a cluster refuses unsafe settings, and which of them its operator has accepted. Format:
//! `docs/formats/security.md`.

use cairn_macros::boxed;
use cairn_service::{Error, Record, Store};
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

pub const KEY: &str = "security/hardening";

/// A setting that weakens a cluster. An operator has chosen it, or it dates from before an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsafeSetting {
    pub name: &'static str,
    pub risk: &'static str,
    pub remedy: &'static str,
}

impl UnsafeSetting {
    pub const NO_TLS: Self = Self {
        name: "no-tls",
        risk: "data crosses the network between hosts unencrypted",
        remedy: "run `cairn node tls on`",
    };
    pub const PASSWORD: Self = Self {
        name: "password",
        risk: "whoever learns the cluster password can join with full access",
        remedy: "run `cairn node password --disable`",
    };
    pub const PLAIN_SECRETS: Self = Self {
        name: "plain-secrets",
        risk: "the metadata and its backups hold secrets in plain",
        remedy: "run `cairn key wrap-secrets`",
    };
    pub const NO_TRASH: Self = Self {
        name: "no-trash",
        risk: "a deleted volume is gone at once",
        remedy: "run `cairn config set gen.trash_default=1`",
    };
    pub const NO_BACKUP: Self = Self {
        name: "no-metadata-backup",
        risk: "the metadata has not been backed up for a day",
        remedy: "start an agent, or see with `cairn agent show metadata-backup` why it makes none",
    };
    pub const PLAIN_OBJECTS: Self = Self {
        name: "plain-objects",
        risk: "the S3 store is not encrypted, although the root directory is",
        remedy: "give each bucket a default key with `cairn s3 bucket set-encryption`, and upload its objects again",
    };
    pub const NO_WATCHDOG: Self = Self {
        name: "no-watchdog",
        risk: "a domain that cannot be stopped loses its volumes, but keeps its network",
        remedy: "give `cairn ha join` the option --watchdog, and keep `reboot` in WATCHDOG_ACTION",
    };
    pub const S3_HTTP: Self = Self {
        name: "s3-http",
        risk: "S3 objects cross the network unencrypted",
        remedy: "give `cairn service set s3` the option --tls",
    };
    pub const ISCSI_NO_CHAP: Self = Self {
        name: "iscsi-no-chap",
        risk: "an iSCSI target without CHAP admits whoever has an allowed name or address",
        remedy: "give it an account with `cairn iscsi set`",
    };
    pub const NVME: Self = Self {
        name: "nvme",
        risk: "an NVMe subsystem without a secret admits whoever has an allowed name or address",
        remedy: "give it one with `cairn nvme set-secret`",
    };
    pub const NBD_TCP: Self = Self {
        name: "nbd-tcp",
        risk: "whoever reaches the NBD port can use the volumes",
        remedy: "require certificates of clients in place of --insecure-listen",
    };

    pub const ALL: [Self; 11] = [
        Self::NO_TLS,
        Self::PASSWORD,
        Self::PLAIN_SECRETS,
        Self::NO_TRASH,
        Self::NO_BACKUP,
        Self::PLAIN_OBJECTS,
        Self::NO_WATCHDOG,
        Self::S3_HTTP,
        Self::ISCSI_NO_CHAP,
        Self::NVME,
        Self::NBD_TCP,
    ];

    /// The risk, and both ways to deal with it.
    pub fn advice(self) -> String {
        format!("{}; {}, or run `cairn node accept-unsafe {}`", self.risk, self.remedy, self.name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardening {
    pub hardened: bool,
    /// The names of the settings that raise no warning and no refusal.
    pub accepted: BTreeSet<String>,
}

impl Record for Hardening {}

impl Hardening {
    #[boxed]
    pub async fn read(store: &Store) -> Result<Self, Error> {
        Ok(store.get(KEY).await?.map(|stored| stored.value).unwrap_or_default())
    }

    pub fn accepts(&self, setting: UnsafeSetting) -> bool {
        self.accepted.contains(setting.name)
    }

    pub fn refuses(&self, setting: UnsafeSetting) -> bool {
        self.hardened && !self.accepts(setting)
    }

    pub fn check(&self, setting: UnsafeSetting) -> Result<(), Error> {
        if self.refuses(setting) {
            return Err(MdsError::Refused(format!("the cluster is hardened, and {}", setting.advice())).into());
        }
        Ok(())
    }
}
