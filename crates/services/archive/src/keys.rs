//! The keys of frames. They derive from the cluster secret, which the frames carry under the passwords.

use cairn_cipher::MasterKey;
use cairn_env_real::trust::Roster;
use cairn_types::hex;
use cairn_wire::auth::ClusterKey;

/// Stands for the key of the writer's own password, in a cluster that cannot have a secret.
const NO_SECRET: &str = "";

/// The key under which frames are written.
pub(crate) struct Sealer {
    pub secret: String,
    pub key: MasterKey,
    /// The part of the roster that opens the secret. It has no forward links, so an earlier password does not.
    pub escrow: Vec<u8>,
}

impl Sealer {
    /// None if the key `own` does not open the current secret.
    pub fn new(roster: &Roster, own: &ClusterKey) -> Option<Self> {
        let secret = if roster.escrow.is_empty() { NO_SECRET } else { roster.secret_id() };
        let mut escrow = Roster {
            cluster: roster.cluster.clone(),
            escrow: roster.escrow.clone(),
            current_secret: roster.current_secret.clone(),
            renewals: roster.renewals.clone(),
            ..Roster::default()
        };
        escrow.remove_forward_links();
        Some(Self { secret: secret.to_owned(), key: key_of(roster, secret, own)?, escrow: escrow.encode() })
    }
}

/// The key of the frames that name `secret`, if `own` opens that.
pub(crate) fn key_of(roster: &Roster, secret: &str, own: &ClusterKey) -> Option<MasterKey> {
    let source = match secret {
        NO_SECRET => hex::decode_array(&own.to_hex())?,
        _ => roster.wrapping_key_of(secret, own)?,
    };
    Some(MasterKey::new(MasterKey::new(source).derive(&[], "cairn log archive v1")))
}
