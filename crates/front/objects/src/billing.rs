//! The stored bytes of buckets, for the monthly usage. Design: `docs/design/billing.md`.

use crate::catalog::{Bucket, Catalog};
pub use cairn_records::billing::*;
use cairn_service::{Handle, Local};
use std::collections::BTreeMap;

/// Gateways and management services run it.
pub const BUCKETS: Source =
    Source { ledger: Ledger::S3, duty: "s3-usage", observe: |local, sample| Box::pin(observe(local, sample)) };

/// What is billed to a user in a bucket, or outside of any.
pub fn item(bucket: Option<&Bucket>, user_id: &str, user_name: &str) -> Item {
    Item {
        id: bucket.map(crate::admin::id_of).unwrap_or_default(),
        name: bucket.map(|bucket| bucket.name.clone()).unwrap_or_default(),
        user_id: user_id.to_owned(),
        user: user_name.to_owned(),
        ..Item::default()
    }
}

async fn observe(local: &Local, sample: &mut Sample) -> cairn_service::operation::Result<()> {
    let catalog = Catalog::new(Handle::attach(&local.client, &local.cluster));
    let view = catalog.refresh().await?;
    let buckets = view.buckets().await?;
    if buckets.is_empty() {
        return Ok(());
    }
    let users = view.users().await?;
    let mut names = BTreeMap::new();
    for user in users.iter() {
        names.insert(user.id.as_str(), user.name.as_str());
    }
    let usage = catalog.usage().await?;
    for bucket in buckets.iter() {
        let owner = names.get(bucket.owner.as_str()).copied().unwrap_or_default();
        let stored = usage.get(&bucket.id).map_or(0, |usage| usage.bytes);
        sample.add(item(Some(bucket), &bucket.owner, owner), [0, stored, 0]);
    }
    Ok(())
}
