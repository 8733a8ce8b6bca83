//! `cairn template …`: named sets of volume settings.

use super::volume::settings;
use crate::context::Context;
use crate::exit::usage;
use anyhow::Result;
use cairn_wire::mds::catalog::{CatalogRequest, Settings};
use cairn_wire::mds::{MdsError, MdsRequest};
use clap::Subcommand;
use serde_json::{Value, json};

/// Commands for templates. A volume copies the settings when the template is applied to it.
#[derive(Subcommand, Debug)]
pub enum TemplateVerb {
    /// Creates a template.
    Create {
        /// Name of the template.
        name: String,
        /// `replicas=N[:M]`, `failure-domain=LEVEL`, `tier=0..3`, `chunk-size=SIZE`, `iops-limit=N`,
        /// `bandwidth-limit=SIZE`.
        pairs: Vec<String>,
    },
    /// Changes a template. Existing volumes keep their settings until `volume set VOLUME template=NAME`.
    Set {
        /// Name of the template.
        name: String,
        /// As for `create`.
        #[arg(required = true)]
        pairs: Vec<String>,
    },
    /// Lists the templates.
    List,
    /// Shows one template.
    Info {
        /// Name of the template.
        name: String,
    },
    /// Deletes a template. Volumes keep their settings.
    Delete {
        /// Name of the template.
        name: String,
    },
}

/// Runs the command.
pub fn run(context: &Context, verb: &TemplateVerb) -> Result<()> {
    let (name, request) = match verb {
        TemplateVerb::Create { name, pairs } | TemplateVerb::Set { name, pairs } => {
            let change = settings::parse(pairs)?;
            if change.template.is_some() || !change.tags.is_empty() {
                return Err(usage("a template holds neither tags nor another template"));
            }
            let create = matches!(verb, TemplateVerb::Create { .. });
            (Some(name), Some(CatalogRequest::TemplateSet { name: name.clone(), settings: change.settings, create }))
        }
        TemplateVerb::Delete { name } => (None, Some(CatalogRequest::TemplateDelete { name: name.clone() })),
        TemplateVerb::Info { name } => (Some(name), None),
        TemplateVerb::List => (None, None),
    };
    let mut templates = context.with_cluster(async |_, cluster| {
        if let Some(request) = request {
            cluster.call(MdsRequest::Catalog(request)).await?;
        }
        Ok(cluster.templates().await?)
    })?;
    templates.retain(|(other, _)| name.is_none_or(|name| name == other));
    match (name, &templates[..]) {
        _ if matches!(verb, TemplateVerb::Delete { .. }) => {}
        (Some(name), []) => return Err(MdsError::NotFound(format!("template `{name}`")).into()),
        (Some(_), [one]) if context.json() => println!("{:#}", to_json(one)),
        _ if context.json() => println!("{:#}", templates.iter().map(to_json).collect::<Value>()),
        _ => {
            println!("{:<24} SETTINGS", "NAME");
            for (name, settings) in &templates {
                let words: Vec<String> =
                    settings::words(settings).iter().map(|(key, value)| format!("{key}={value}")).collect();
                println!("{name:<24} {}", words.join(" "));
            }
        }
    }
    Ok(())
}

fn to_json((name, settings): &(String, Settings)) -> Value {
    json!({
        "name": name, "replicas": settings.redundancy.map(|redundancy| redundancy.to_string()),
        "failure_domain": settings.failure_domain.map(|domain| domain.name()), "tier": settings.tier,
        "chunk_size": settings.chunk_size, "iops_limit": settings.iops_limit, "bandwidth_limit": settings.bandwidth_limit,
    })
}
