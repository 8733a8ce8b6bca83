//! Templates: named sets of volume settings.

use crate::protection::Protection;
use crate::qos::{Compression, Qos};
use crate::settings::with_settings;
use crate::{Error, Local, Result, volumes};
use cairn_export::Cluster;
use cairn_macros::boxed;
use cairn_types::InodeId;
use cairn_wire::mds::catalog::{CatalogRequest, Settings, VolumeChange};
use cairn_wire::mds::{MdsError, MdsRequest, VolumeInfo, ask};
use futures::StreamExt;
use serde::Serialize;
use utoipa::ToSchema;

const CHANGES_IN_FLIGHT_MAX: usize = 32;

/// A template. A setting that is null is left to the volume or to the cluster's default.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Template {
    /// Its name.
    pub name: String,
    /// Number of replicas and the minimum needed for writes, such as `3:2`.
    pub replicas: Option<String>,
    /// An erasure coding scheme, such as `3+2`.
    pub encoding: Option<String>,
    /// `zstd` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub compression: Option<&'static str>,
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
    /// Fast replicas and further limits, with the keys of a change.
    #[serde(skip_serializing_if = "Qos::is_empty")]
    #[schema(value_type = BTreeMap<String, u64>, required = false)]
    pub qos: Qos,
    /// In the response to a change: what it does not apply to, and what it puts at risk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// A template as the metadata servers keep it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Definition {
    pub name: String,
    pub settings: Settings,
    pub qos: Qos,
}

impl From<&Definition> for Template {
    fn from(template: &Definition) -> Self {
        let Definition { name, settings, qos } = template;
        let mut qos = qos.clone();
        Self {
            compression: qos.take_compression().map(Compression::name),
            name: name.clone(),
            replicas: settings.redundancy.map(|redundancy| redundancy.to_string()),
            failure_domain: settings.failure_domain.map(|domain| domain.name()),
            encoding: settings.encoding.map(|encoding| encoding.to_string()),
            tier: settings.tier,
            chunk_size: settings.chunk_size,
            iops_limit: settings.iops_limit,
            bandwidth_limit: settings.bandwidth_limit,
            qos,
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
pub async fn list(cluster: &Cluster) -> Result<Vec<Definition>> {
    let templates = cluster.templates().await?;
    let with_qos = cluster.template_qos().await?;
    let define = |(name, settings): (String, Settings)| {
        let qos = with_qos.iter().find(|(other, _)| *other == name).map(|(_, qos)| qos.clone());
        Definition { name, settings, qos: qos.unwrap_or_default() }
    };
    Ok(templates.into_iter().map(define).collect())
}

#[boxed]
pub async fn get(cluster: &Cluster, name: &str) -> Result<Definition> {
    let found = list(cluster).await?.into_iter().find(|template| template.name == name);
    Ok(found.ok_or_else(|| MdsError::NotFound(format!("template `{name}`")))?)
}

/// Creates a template or changes an existing one, and returns it. Existing volumes keep their settings.
#[boxed]
pub async fn set(cluster: &Cluster, change: Definition, create: bool) -> Result<Definition> {
    let Definition { name, settings, qos } = change;
    qos.check()?;
    let request = CatalogRequest::TemplateSetWithQos { name: name.clone(), settings, qos, create };
    cluster.call(MdsRequest::Catalog(request)).await?;
    get(cluster, &name).await
}

/// Changes a template for a user, and with `applies` its volumes too. Also returns warnings: that the redundancy is
/// lower now, and which volumes stay as they are.
#[boxed]
pub async fn update(local: &Local, change: Definition, applies: bool) -> Result<(Definition, Vec<String>)> {
    let cluster = &local.cluster;
    let root = Protection::of_inode(&local.client, InodeId::ROOT).await?;
    let old = get(cluster, &change.name).await?;
    let name = old.name.as_str();
    let new = set(cluster, change, false).await?;
    let (infos, details) = volumes::list(cluster).await?;
    let subject = format!("{}volumes of template {name}", if applies { "" } else { "new " });
    let mut warnings = root.with(&new.settings).warnings(root.with(&old.settings), &subject);
    let members = infos.into_iter().zip(details).filter(|(_, details)| details.template.as_deref() == Some(name));
    let members = Vec::from_iter(members.map(|(info, _)| info));
    if applies {
        apply(cluster, name, &members).await?;
    } else if !members.is_empty() && new != old {
        warnings.push(format!(
            "{} existing volume(s) of this template keep their settings until `cairn template set {name} --apply`",
            members.len()
        ));
    }
    Ok((new, warnings))
}

/// A volume that refuses does not keep the others from changing.
async fn apply(cluster: &Cluster, name: &str, members: &[VolumeInfo]) -> Result<()> {
    let change = VolumeChange { template: Some(name.to_owned()), ..VolumeChange::default() };
    let set = async |info: &VolumeInfo| {
        let refusal = volumes::set(cluster, info.volume, change.clone()).await.err();
        refusal.filter(|error| !error.is_not_found()).map(|error| format!("{}: {error}", info.name))
    };
    let outcomes: Vec<_> = futures::stream::iter(members).map(set).buffered(CHANGES_IN_FLIGHT_MAX).collect().await;
    let refusals = Vec::from_iter(outcomes.into_iter().flatten());
    let Some(first) = refusals.first() else { return Ok(()) };
    let text = format!("{} of {} volumes keep their settings, such as {first}", refusals.len(), members.len());
    Err(Error::Partial(Box::new(Error::Refused(text))))
}

/// Deletes a template that no project lists. Volumes keep their settings.
#[boxed]
pub async fn delete(cluster: &Cluster, name: &str) -> Result<()> {
    let projects = cluster.ask(ask::projects::List).await?;
    if let Some((project, _)) = projects.iter().find(|(project, _)| project.templates.iter().any(|it| it == name)) {
        let user = &project.name;
        return Err(Error::Used(format!(
            "project `{user}` lists template {name}; give it others with `cairn project set {user} --template NAME`"
        )));
    }
    remove(cluster, name).await
}

/// As [`delete`], also if a project lists it, for a caller that creates it anew.
#[boxed]
pub async fn remove(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.call(MdsRequest::Catalog(CatalogRequest::TemplateDelete { name: name.to_owned() })).await?;
    Ok(())
}
