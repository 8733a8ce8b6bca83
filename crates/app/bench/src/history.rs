//! `cairn bench --history`: what has happened to a volume between its filling and its measurement.

use super::load::{self, Direction, Shape};
use super::paths;
use anyhow::{Context, Result};
use cairn_command::context::Context as Cluster;
use cairn_wire::mds::ask;
use cairn_wire::mds::catalog::VolumeSource;
use clap::ValueEnum;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum History {
    /// The volume was written once, from its start to its end.
    Fresh,
    /// A clone of such a volume is measured.
    Clone,
    /// Each block of 4 KiB was then written again, in a random order.
    Aged,
}

impl History {
    pub fn word(self) -> &'static str {
        match self {
            Self::Fresh => "fresh",
            Self::Clone => "clone",
            Self::Aged => "aged",
        }
    }

    /// The data that a volume of `size` bytes can come to keep.
    pub fn stored_bytes(self, size: u64) -> u64 {
        if self == Self::Clone { size.saturating_mul(2) } else { size }
    }

    /// Puts reads first where a write would erase the history.
    pub fn order(self, loads: &mut [(&str, Shape)]) {
        if self != Self::Fresh {
            loads.sort_by_key(|(_, shape)| shape.direction != Direction::Read);
        }
    }

    /// Runs `work` with the names of volumes that have this history. `filled` are written up to `span`.
    pub fn with<T>(
        self,
        cluster: &Cluster,
        filled: &[String],
        span: u64,
        work: impl FnOnce(&[String]) -> Result<T>,
    ) -> Result<T> {
        match self {
            Self::Fresh => work(filled),
            Self::Clone => with_clones(cluster, filled, work),
            Self::Aged => {
                filled.iter().try_for_each(|name| age(cluster, name, span).context("age the volume"))?;
                work(filled)
            }
        }
    }
}

fn age(cluster: &Cluster, name: &str, span: u64) -> Result<()> {
    cluster.block_on(async |client| {
        let volume = paths::open(&client, name).await?;
        let overwritten = load::overwrite_at_random(&volume, span).await;
        overwritten.and(volume.close().await.map_err(Into::into))
    })
}

/// A failure leaves the clones behind, so this is for a temporary cluster.
fn with_clones<T>(cluster: &Cluster, origins: &[String], work: impl FnOnce(&[String]) -> Result<T>) -> Result<T> {
    let names: Vec<String> = origins.iter().map(|origin| format!("{origin}-clone")).collect();
    let layers = cluster.with_cluster(async |_, cluster| {
        let mut layers = Vec::new();
        for (origin, name) in origins.iter().zip(&names) {
            let volume = cluster.volume(origin).await?.volume;
            let layer = cluster.create_snapshots(&[volume], "bench").await?[0].layer;
            let source = VolumeSource::Clone(layer);
            cluster.ask(ask::catalog::Create { name: Some(name.clone()), source, change: Default::default() }).await?;
            layers.push(layer);
        }
        Ok(layers)
    })?;
    let outcome = work(&names)?;
    cluster.with_cluster(async |client, cluster| {
        for (name, layer) in names.iter().zip(layers) {
            super::suite::delete_volume(client, name).await?;
            cluster.delete_snapshot(layer).await?;
        }
        Ok(outcome)
    })
}
