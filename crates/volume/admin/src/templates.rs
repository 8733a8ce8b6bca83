//! Templates: named sets of volume settings.

use crate::protection::Protection;
use crate::settings::with_settings;
use crate::{Local, Result, volumes};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::InodeId;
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
    /// In the response to a change: what it does not apply to, and what it puts at risk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

impl From<&(String, Settings)> for Template {
    fn from(template: &(String, Settings)) -> Self {
        let (name, settings) = template;
        Self {
            name: name.clone(),
            replicas: settings.redundancy.map(|redundancy| redundancy.to_string()),
            failure_domain: settings.failure_domain.map(|domain| domain.name()),
            encoding: settings.encoding.map(|encoding| encoding.to_string()),
            tier: settings.tier,
            chunk_size: settings.chunk_size,
            iops_limit: settings.iops_limit,
            bandwidth_limit: settings.bandwidth_limit,
            warnings: Vec::new(),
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

#[boxed]
pub async fn get(cluster: &Cluster, name: &str) -> Result<(String, Settings)> {
    let found = cluster.templates().await?.into_iter().find(|(other, _)| other == name);
    Ok(found.ok_or_else(|| MdsError::NotFound(format!("template `{name}`")))?)
}

/// Creates a template or changes an existing one, and returns it. Existing volumes keep their settings.
#[boxed]
pub async fn set(cluster: &Cluster, name: &str, settings: Settings, create: bool) -> Result<(String, Settings)> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::TemplateSet { name: name.to_owned(), settings, create })).await?;
    get(cluster, name).await
}

/// Changes a template for a user. Also returns warnings: that the redundancy is lower now, and which volumes stay as
/// they are.
#[boxed]
pub async fn update(local: &Local, name: &str, settings: Settings) -> Result<((String, Settings), Vec<String>)> {
    let cluster = &local.cluster;
    let root = Protection::of_inode(&local.client, InodeId::ROOT).await?;
    let (_, old) = get(cluster, name).await?;
    let (_, details) = volumes::list(cluster).await?;
    let new = set(cluster, name, settings, false).await?;
    let mut warnings = root.with(&new.1).warnings(root.with(&old), &format!("new volumes of template {name}"));
    let count = details.iter().filter(|volume| volume.template.as_deref() == Some(name)).count();
    if count > 0 && new.1 != old {
        warnings.push(format!(
            "{count} existing volume(s) of this template keep their settings until `cairn volume set VOLUME \
             template={name}`"
        ));
    }
    Ok((new, warnings))
}

/// Deletes a template. Volumes keep their settings.
#[boxed]
pub async fn delete(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::TemplateDelete { name: name.to_owned() })).await?;
    Ok(())
}
