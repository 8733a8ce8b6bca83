//! Templates: named sets of volume settings.

use crate::Result;
use crate::settings::with_settings;
use cairn_export::Cluster;
use cairn_wire::mds::catalog::{CatalogRequest, Settings};
use cairn_wire::mds::{MdsError, MdsRequest};
use serde::Serialize;
use utoipa::ToSchema;

/// A template. A setting that is null is left to the volume or to the cluster's default.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Template {
    /// Its name.
    pub name: String,
    /// Number of replicas and the minimum needed for writes, such as `3:2`.
    pub replicas: Option<String>,
    /// An erasure coding scheme, such as `3+2`.
    pub encoding: Option<String>,
    /// The failure domain that no two replicas share.
    pub failure_domain: Option<&'static str>,
    /// Tier, 0 to 3.
    pub tier: Option<u8>,
    /// Chunk size in bytes.
    pub chunk_size: Option<u64>,
    /// Most operations per second.
    pub iops_limit: Option<u64>,
    /// Most bytes read and written per second.
    pub bandwidth_limit: Option<u64>,
}

impl From<&(String, Settings)> for Template {
    fn from((name, settings): &(String, Settings)) -> Self {
        Self {
            name: name.clone(),
            replicas: settings.redundancy.map(|redundancy| redundancy.to_string()),
            failure_domain: settings.failure_domain.map(|domain| domain.name()),
            encoding: settings.encoding.map(|encoding| encoding.to_string()),
            tier: settings.tier,
            chunk_size: settings.chunk_size,
            iops_limit: settings.iops_limit,
            bandwidth_limit: settings.bandwidth_limit,
        }
    }
}

with_settings! {
    /// A template to create.
    NewTemplate {
        /// Its name: letters, digits and `_-./:`.
        #[schema(example = "gold")]
        pub name: String,
    }
}

with_settings! {
    /// A change to a template. Absent settings stay as they are.
    TemplateUpdate {}
}

/// One template.
pub async fn get(cluster: &Cluster, name: &str) -> Result<(String, Settings)> {
    let found = cluster.templates().await?.into_iter().find(|(other, _)| other == name);
    Ok(found.ok_or_else(|| MdsError::NotFound(format!("template `{name}`")))?)
}

/// Creates a template or changes an existing one, and returns it. Existing volumes keep their settings.
pub async fn set(cluster: &Cluster, name: &str, settings: Settings, create: bool) -> Result<(String, Settings)> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::TemplateSet { name: name.to_owned(), settings, create })).await?;
    get(cluster, name).await
}

/// Deletes a template. Volumes keep their settings.
pub async fn delete(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::TemplateDelete { name: name.to_owned() })).await?;
    Ok(())
}
