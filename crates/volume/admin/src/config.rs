//! The configuration parameters of the cluster.

use crate::{Error, Result, events};
use cairn_client::LocalClient;
use cairn_macros::boxed;
use cairn_types::Timestamp;
use cairn_wire::mds::MdsRequest;
use cairn_wire::mds::ask;
use cairn_wire::mds::parameters::{self, PARAMETERS};
use serde::Serialize;
use utoipa::ToSchema;

/// A configuration parameter.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Parameter {
    /// Its name.
    pub key: &'static str,
    /// Its present value.
    pub value: u64,
    /// Its default.
    pub default: u64,
    /// The smallest value allowed.
    pub min: u64,
    /// The largest value allowed.
    pub max: u64,
    /// What it does, with its unit.
    pub description: &'static str,
    /// The unit of its values: `seconds`, `bytes`, `percent`, `switch` for 0 or 1, `port` or `count`.
    #[schema(required = false)]
    pub unit: &'static str,
}

/// The names and values of all parameters, including those that only a later release knows.
#[boxed]
pub async fn values(client: &LocalClient) -> Result<Vec<(String, String)>> {
    Ok(client.ask(ask::ConfigList).await?)
}

/// The parameters with their defaults and descriptions, by name.
#[boxed]
pub async fn list(client: &LocalClient) -> Result<Vec<Parameter>> {
    let describe = |(key, value): (String, String)| {
        let known = PARAMETERS.iter().find(|known| known.key == key)?;
        let parameters::Parameter { key, default, min, max, unit, doc, .. } = *known;
        Some(Parameter { key, value: value.parse().ok()?, default, min, max, description: doc, unit: unit.name() })
    };
    Ok(values(client).await?.into_iter().filter_map(describe).collect())
}

/// What the audit log would lose with these parameters.
#[boxed]
pub async fn losses(client: &LocalClient, pairs: &[(String, String)]) -> Result<Vec<String>> {
    let mut losses = Vec::new();
    for (key, value) in pairs.iter().filter(|(key, _)| key.starts_with("mds.audit.")) {
        let old = list(client).await?.into_iter().find(|old| old.key == key);
        let lower = value.parse().ok().filter(|value| old.is_some_and(|old| (old.min..old.value).contains(value)));
        let Some(limit) = lower else { continue };
        let Some(oldest) = events::search(client, None, false, 1, events::is_audit).await?.0.pop() else { continue };
        // Both are upper bounds: other events have numbers too, and the retention counts only running time.
        let reach = match key.as_str() {
            "mds.audit.kept" => events::newest_number(client).await? - oldest.number,
            _ => cairn_env_real::clock::wall().saturating_since(Timestamp::from_nanos(oldest.wall_ns)).as_secs(),
        };
        losses.extend((reach > limit).then(|| format!("the audit events beyond {key}={value}")));
    }
    Ok(losses)
}

/// Sets all of the parameters, or none if one of them is invalid.
#[boxed]
pub async fn set(client: &LocalClient, pairs: Vec<(String, String)>) -> Result<()> {
    if pairs.is_empty() {
        return Err(Error::Invalid("name at least one parameter".to_owned()));
    }
    client.call(MdsRequest::ConfigSet { pairs }).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_of_things_has_no_unit() {
        for parameter in PARAMETERS.iter().filter(|parameter| parameter.unit == parameters::Unit::Count) {
            let is_count = ["Number of ", "Replicas ", "Chunks "].iter().any(|start| parameter.doc.starts_with(start));
            assert!(is_count, "{} lacks its unit", parameter.key);
        }
    }
}
