//! The redundancy scheme of the store. Operators record it, and the owner of each shard converts its volumes.

use crate::catalog::Catalog;
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::protection::Protection;
use cairn_export::Cluster;
use cairn_service::{Error, Local, Record};
use cairn_types::{InodeId, Redundancy};
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::stripes::Encoding;
use serde::{Deserialize, Serialize};

pub(crate) const SCHEME: &str = "s3/scheme";
const CONVERTED: &str = "s3/converted/";

/// How the bodies of objects are protected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scheme {
    /// All volumes of the store have these replicas.
    Replicas(Redundancy),
    /// Segments are erasure-coded once they are closed.
    Encoding(Encoding),
}

/// The segments of a shard with a number below `next` have the scheme that was recorded at `revision`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Converted {
    pub revision: u64,
    pub next: u64,
}

impl Record for Scheme {}
impl Record for Converted {}

pub(crate) fn converted_key(shard: u16) -> String {
    format!("{CONVERTED}{shard}")
}

impl Scheme {
    /// The settings of a closed segment.
    pub(crate) fn settings(self) -> Settings {
        match self {
            Self::Replicas(redundancy) => Settings { redundancy: Some(redundancy), ..Settings::default() },
            Self::Encoding(encoding) => Settings { encoding: Some(encoding), ..Settings::default() },
        }
    }

    /// The replicas that survive as many failures.
    pub(crate) fn redundancy(self) -> Redundancy {
        match self {
            Self::Replicas(redundancy) => redundancy,
            Self::Encoding(encoding) => encoding.redundancy(),
        }
    }

    /// The settings of a volume that is still written to.
    pub(crate) fn replicated(self) -> Settings {
        Self::Replicas(self.redundancy()).settings()
    }
}

impl std::fmt::Display for Scheme {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Replicas(redundancy) => write!(f, "replicas={redundancy}"),
            Self::Encoding(encoding) => write!(f, "encoding={encoding}"),
        }
    }
}

/// The settings of a template; none for one that does not exist.
pub(crate) async fn template_settings(cluster: &Cluster, name: Option<&str>) -> Result<Settings, cairn_export::Error> {
    let found = cluster.templates().await?.into_iter().find(|(other, _)| Some(other.as_str()) == name);
    Ok(found.map(|(_, settings)| settings).unwrap_or_default())
}

async fn check_placement(local: &Local, scheme: Scheme, template: Option<&str>) -> cairn_admin::Result<()> {
    let template = template_settings(&local.cluster, template).await?;
    let placement = Placement::of_inode(&local.client, InodeId::ROOT).await?.with(&template);
    let needed = match scheme {
        Scheme::Replicas(redundancy) => usize::from(redundancy.replicas()),
        Scheme::Encoding(encoding) => encoding.shards(),
    };
    Ok(Layout::fetch(&local.client).await?.require(placement, &scheme.to_string(), needed)?)
}

impl Catalog {
    /// Gives the store a scheme, before or after its first bucket. One that cannot be placed is `Refused`.
    pub async fn set_scheme(&self, scheme: Scheme) -> Result<(), Error> {
        let template = self.layout().await?.and_then(|layout| layout.template);
        let check = async move |local: Local| check_placement(&local, scheme, template.as_deref()).await;
        self.handle.run(check).await.map_err(|error| match error {
            cairn_admin::Error::Service(error) => error,
            other => cairn_export::Error::Failed(other.to_string()).into(),
        })?;
        let store = self.handle.store();
        if store.get::<Scheme>(SCHEME).await?.is_none_or(|old| old.value != scheme) {
            store.commit(self.audit.clone().put(SCHEME, &scheme)).await?;
        }
        Ok(())
    }

    /// How the store protects new objects.
    pub async fn protection(&self, local: &Local) -> cairn_admin::Result<Protection> {
        let template = self.layout().await?.and_then(|layout| layout.template);
        let template = template_settings(&local.cluster, template.as_deref()).await?;
        let scheme = self.handle.store().get::<Scheme>(SCHEME).await?.map(|it| it.value.settings());
        // The store does not inherit an encoding.
        let root = Protection { encoding: None, ..Protection::of_inode(&local.client, InodeId::ROOT).await? };
        Ok(root.with(&template).with(&scheme.unwrap_or_default()))
    }

    /// The scheme, if one was set, and how many of `shards` have not converted what they had at that time.
    pub(crate) async fn scheme(&self, shards: usize) -> Result<(Option<Scheme>, usize), Error> {
        let store = self.handle.store();
        let Some(scheme) = store.get::<Scheme>(SCHEME).await? else { return Ok((None, 0)) };
        let converted = store.list::<Converted>(CONVERTED).await?;
        let done = converted.iter().filter(|it| it.value.revision == scheme.revision).count();
        Ok((Some(scheme.value), shards.saturating_sub(done)))
    }
}
