//! The keys and names of the S3 store that others look for. Format: `docs/formats/s3.md`.

/// The start of the names of the store's volumes.
pub const VOLUME_PREFIX: &str = ".cairn-s3-";
/// Each change of what the gateways cache rewrites this key.
pub const GENERATION: &str = "s3/generation";
/// The key that exists once the store does.
pub const LAYOUT: &str = "s3/layout";
/// The prefix of the running gateways.
pub const GATEWAYS: &str = "s3/gateways/";
/// The prefix of the buckets.
pub const BUCKETS: &str = "s3/buckets/";
/// The header in which a gateway gives the id of its cluster, where Amazon names the host that has answered.
pub const CLUSTER_HEADER: &str = "x-amz-id-2";
/// The prefix of the endpoints of feeds. Their records are wrapped, as all below `s3/secrets/`.
pub const ENDPOINTS: &str = "s3/secrets/endpoints/";
