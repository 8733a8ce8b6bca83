//! The redundancy and the compression of the store. Operators record them, and the owner of each shard converts its
//! volumes.

use crate::catalog::Catalog;
use cairn_admin::placement::{Layout, Placement};
use cairn_admin::protection::Protection;
use cairn_export::Cluster;
use cairn_service::{Error, Local, Record, Store};
use cairn_types::{InodeId, Redundancy};
use cairn_wire::mds::MdsError;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::stripes::Encoding;
use serde::{Deserialize, Serialize};

pub(crate) const SCHEME: &str = "s3/scheme";
pub(crate) const COMPRESSION: &str = "s3/compression";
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

/// Whether the bodies of objects are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Compresses {
    pub zstd: bool,
}

/// What operators have set for closed segments.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Form {
    pub scheme: Option<Scheme>,
    pub compression: Compression,
    /// That of the later record; zero if there is none.
    pub revision: u64,
}

impl Form {
    pub async fn read(store: &Store) -> Result<Self, Error> {
        let (scheme, compresses) =
            futures::try_join!(store.get::<Scheme>(SCHEME), store.get::<Compresses>(COMPRESSION))?;
        let revision = scheme.iter().map(|it| it.revision).chain(compresses.iter().map(|it| it.revision)).max();
        // The store may have got a key since, while it was empty.
        let is_on = compresses.is_some_and(|it| it.value.zstd) && !is_encrypted(store).await?;
        Ok(Self {
            scheme: scheme.map(|it| it.value),
            compression: Compression::when(is_on),
            revision: revision.unwrap_or(0),
        })
    }

    /// True when closed segments are sealed.
    pub fn seals(self) -> bool {
        self.compression.is_on() || matches!(self.scheme, Some(Scheme::Encoding(_)))
    }
}

async fn is_encrypted(store: &Store) -> Result<bool, Error> {
    Ok(store.get::<cairn_records::locks::Mark>(cairn_export::keys::S3_KEY).await?.is_some())
}

/// The segments of a shard with a number below `next` have the form that was recorded at `revision`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Converted {
    pub revision: u64,
    pub next: u64,
}

impl Record for Scheme {}
impl Record for Compresses {}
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

/// The compression of a template, if it exists and has one.
pub(crate) async fn template_compression(
    cluster: &Cluster,
    name: Option<&str>,
) -> Result<Option<Compression>, cairn_export::Error> {
    let Some(name) = name else { return Ok(None) };
    Ok(cluster
        .template_qos()
        .await?
        .into_iter()
        .find(|(other, _)| other == name)
        .and_then(|(_, qos)| qos.compression()))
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

fn to_service_error(error: cairn_admin::Error) -> Error {
    match error {
        cairn_admin::Error::Service(error) => error,
        other => cairn_export::Error::Failed(other.to_string()).into(),
    }
}

impl Catalog {
    /// Gives the store a scheme, before or after its first bucket. One that cannot be placed is `Refused`.
    pub async fn set_scheme(&self, scheme: Scheme) -> Result<(), Error> {
        self.check_scheme(scheme).await?;
        let store = self.handle.store();
        if store.get::<Scheme>(SCHEME).await?.is_none_or(|old| old.value != scheme) {
            store.commit(self.audit.clone().put(SCHEME, &scheme)).await?;
        }
        Ok(())
    }

    async fn check_scheme(&self, scheme: Scheme) -> Result<(), Error> {
        let template = self.layout().await?.and_then(|layout| layout.template);
        let check = async move |local: Local| check_placement(&local, scheme, template.as_deref()).await;
        self.handle.run(check).await.map_err(to_service_error)
    }

    /// Switches the compression of the store, before or after its first bucket. An encrypted store is `Refused`.
    pub async fn set_compression(&self, compression: Compression) -> Result<(), Error> {
        let store = self.handle.store();
        if compression.is_on() {
            if is_encrypted(&store).await? {
                let why = "the S3 store is encrypted, and encrypted data cannot be compressed";
                return Err(cairn_export::Error::from(MdsError::Refused(why.to_owned())).into());
            }
            let this = Self::new(self.handle.clone());
            let check = async move |local: Local| this.protection(&local).await;
            let Protection { redundancy, encoding, .. } = self.handle.run(check).await.map_err(to_service_error)?;
            self.check_scheme(encoding.map_or(Scheme::Replicas(redundancy), Scheme::Encoding)).await?;
        }
        let wanted = Compresses { zstd: compression.is_on() };
        if store.get::<Compresses>(COMPRESSION).await?.is_some_and(|old| old.value.zstd) != wanted.zstd {
            store.commit(self.audit.clone().put(COMPRESSION, &wanted)).await?;
        }
        Ok(())
    }

    /// Whether the store compresses objects.
    pub async fn compression(&self) -> Result<Compression, Error> {
        Ok(Form::read(&self.handle.store()).await?.compression)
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

    /// The form, and how many of `shards` have not converted what they had when it was set.
    pub(crate) async fn form(&self, shards: usize) -> Result<(Form, usize), Error> {
        let store = self.handle.store();
        let form = Form::read(&store).await?;
        if form.revision == 0 {
            return Ok((form, 0));
        }
        let converted = store.list::<Converted>(CONVERTED).await?;
        let done = converted.iter().filter(|it| it.value.revision == form.revision).count();
        Ok((form, shards.saturating_sub(done)))
    }
}
