//! `cairn template …`: named sets of volume settings.

use super::volume::settings;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use anyhow::Result;
use cairn_admin::qos::{self, Qos};
use cairn_admin::templates::{self, Definition, Template};
use cairn_command::facts::{Destroys, Facts};
use cairn_wire::mds::qos::TAG_PREFIX;
use clap::Subcommand;
use serde_json::json;

/// Commands for templates. A volume copies the settings when the template is applied to it.
#[derive(Subcommand, Debug)]
pub enum TemplateVerb {
    /// Creates a template.
    #[command(add = Facts::changes("POST /templates", Destroys::Nothing).for_operators())]
    Create {
        /// Name of the template.
        name: String,
        /// `replicas=N[:M]` or `encoding=M+N`, `compression=zstd|none`,
        /// `failure-domain=LEVEL`, `tier=0..3`, `chunk-size=SIZE`,
        /// `iops-limit=N`, `bandwidth-limit=SIZE`, and the fast replicas and further limits of `volume set`.
        pairs: Vec<String>,
    },
    /// Changes a template. Existing volumes keep their settings, unless --apply is given.
    #[command(add = Facts::changes("PATCH /templates/{name}", Destroys::Nothing).for_operators())]
    Set {
        /// Name of the template.
        name: String,
        /// As for `create`.
        #[arg(required_unless_present = "apply")]
        pairs: Vec<String>,
        /// Also changes the volumes that have this template. Their data moves in the background.
        #[arg(long)]
        apply: bool,
    },
    /// Lists the templates.
    #[command(add = Facts::READS.for_viewers())]
    List,
    /// Shows one template.
    #[command(add = Facts::READS.for_viewers())]
    Show {
        /// Name of the template.
        name: String,
    },
    /// Deletes a template. Volumes keep their settings.
    #[command(add = Facts::changes("DELETE /templates/{name}", Destroys::Nothing).for_operators())]
    Delete {
        /// Name of the template.
        name: String,
    },
}

pub fn run(context: &Context, verb: &TemplateVerb) -> Result<Report> {
    let templates = match verb {
        TemplateVerb::Create { name, pairs } | TemplateVerb::Set { name, pairs, .. } => {
            let change = settings::parse(pairs)?;
            if change.template.is_some() || change.tags.iter().any(|(key, _)| !key.starts_with(TAG_PREFIX)) {
                return Err(usage("a template holds neither tags nor another template"));
            }
            let change =
                Definition { name: name.clone(), settings: change.settings, qos: Qos::of_change(&change.tags)? };
            context.with_local(async |local| {
                if matches!(verb, TemplateVerb::Create { .. }) {
                    return Ok(vec![templates::set(&local.cluster, change, true).await?]);
                }
                let applies = matches!(verb, TemplateVerb::Set { apply: true, .. });
                let (template, warnings) = templates::update(local, change, applies).await?;
                super::volume::warn(warnings);
                Ok(vec![template])
            })?
        }
        TemplateVerb::Delete { name } => {
            return context.with_cluster(async |_, cluster| Ok(templates::delete(cluster, name).await?.into()));
        }
        TemplateVerb::Show { name } => {
            context.with_cluster(async |_, cluster| Ok(vec![templates::get(cluster, name).await?]))?
        }
        TemplateVerb::List => context.with_cluster(async |_, cluster| Ok(templates::list(cluster).await?))?,
    };
    let value = match verb {
        TemplateVerb::List => json!(templates.iter().map(Template::from).collect::<Vec<_>>()),
        _ => json!(Template::from(&templates[0])),
    };
    let rows = templates.into_iter().map(|Definition { name, settings, qos }| {
        let words: Vec<String> =
            settings::words(&settings).iter().map(|(key, value)| format!("{key}={value}")).collect();
        [name, [words, qos::words(&qos)].concat().join(" ")]
    });
    Ok(Report::new(value, |_| print_table(["NAME", "SETTINGS"], rows)))
}
