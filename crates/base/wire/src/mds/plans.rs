//! What a customer may choose for a volume. The leader applies it to limited hosts, and the API to limited tokens.
//! Design: `docs/design/projects.md#plans`.

use super::catalog::{Limits, Settings, VolumeChange};
use super::projects::PROJECT_TAG;
use super::qos::TAG_PREFIX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The [`Terms`] of each project are at this prefix and its name.
pub const TERMS: &str = "projects/terms/";
/// What each project has [`Stored`] is at this prefix and its name.
pub const STORED: &str = "projects/stored/";
/// The records at these prefixes select volumes by their fields `tag` or `tags`.
pub const SELECTING: [&str; 4] = ["tokens/", "policy/rule/", "backup/schedule/policies/", "bridge/rule/"];
/// The guide bills by this tag, which no record needs to name.
const BILLING_TAG: &str = "customer";
/// These have rules of their own.
const OWN_RULES: [&str; 2] = ["vm", PROJECT_TAG];

/// What the metadata state does not know about a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// A later project of the same name has another one.
    pub id: String,
    /// Its hosts and tokens choose placement, limits and tags freely.
    pub own_settings: bool,
}

impl Default for Terms {
    /// Those of a project without a record, which release 0.5.0 has created.
    fn default() -> Self {
        Self { id: String::new(), own_settings: true }
    }
}

/// The bytes that a project stores, before redundancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "a comment would repeat the name")]
pub struct Stored {
    /// With their snapshots, and with those in the trash.
    pub volumes: u64,
    pub files: u64,
    pub objects: u64,
    pub backups: u64,
    /// The quota of the project at that time.
    pub quota: Option<u64>,
}

impl Stored {
    /// The sum of all kinds.
    pub fn total(&self) -> u64 {
        [self.volumes, self.files, self.objects, self.backups].into_iter().fold(0, u64::saturating_add)
    }

    /// Says why the project gets no further volume or snapshot, if it stores all of this quota.
    pub fn refusal(&self, project: &str, quota: Option<u64>) -> Option<String> {
        let quota = cairn_types::format_size(quota.filter(|quota| self.total() >= *quota)?);
        let total = cairn_types::format_size(self.total());
        Some(format!("project `{project}` stores {total} with its snapshots and backups, and its quota is {quota}"))
    }
}

/// The tags, each `KEY` or `KEY=VALUE`, by which a record at one of the [`SELECTING`] prefixes selects volumes.
pub fn selectors(record: &[u8]) -> Vec<String> {
    let Ok(record) = crate::envelope::decode::<Value>(record, u32::MAX) else { return Vec::new() };
    let nested = record.as_object().into_iter().flat_map(|fields| fields.values());
    let mut found = Vec::new();
    for part in nested.chain([&record]) {
        let all = part["tags"].as_array().into_iter().flatten().chain([&part["tag"]]);
        found.extend(all.filter_map(Value::as_str).map(str::to_owned));
    }
    found
}

/// True when [`check`] needs the selectors for this change.
pub fn has_free_tags(change: &VolumeChange) -> bool {
    change.tags.iter().any(|(key, _)| !OWN_RULES.contains(&key.as_str()))
}

/// What a change is compared with.
#[derive(Clone, Debug, Default)]
pub struct Present {
    /// The limits of the volume; none for a new one.
    pub limits: Limits,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
    /// The settings of the template that the change names.
    pub template: Settings,
    /// Those of the template that the volume has.
    pub former: Settings,
    /// See [`selectors`].
    pub selectors: Vec<String>,
}

/// Refuses a change that chooses a placement, lifts a limit, or changes a tag that bills or selects.
///
/// # Errors
/// The reason, for the customer.
pub fn check(change: &VolumeChange, present: &Present) -> Result<(), String> {
    let Settings { iops_limit, bandwidth_limit, .. } = change.settings;
    let has_qos = change.tags.iter().any(|(key, _)| key.starts_with(TAG_PREFIX));
    if has_qos || change.settings != (Settings { iops_limit, bandwidth_limit, ..Settings::default() }) {
        return Err("redundancy, placement and QoS come from a template; choose one of those that are listed".into());
    }
    let Present { limits, template, former, .. } = present;
    if change.template.is_some() && template.tier.is_none() && former.tier.is_some_and(|tier| tier > 0) {
        return Err("that template names no tier, so only an administrator applies it to this volume".into());
    }
    for (name, wanted, offered, limit, planned) in [
        ("IOPS", iops_limit, template.iops_limit, limits.iops, former.iops_limit),
        ("bandwidth", bandwidth_limit, template.bandwidth_limit, limits.bandwidth, former.bandwidth_limit),
    ] {
        // A limit below that of the volume's template may be a throttle, which no template lifts.
        let allowed = offered.filter(|_| limit == 0 || planned.is_some_and(|it| (1..=limit).contains(&it)));
        let allowed = allowed.unwrap_or(limit);
        if allowed > 0 && wanted.or(offered).is_some_and(|wanted| wanted == 0 || wanted > allowed) {
            return Err(format!("only an administrator raises the {name} limit above {allowed}"));
        }
    }
    for (key, new) in change.tags.iter().filter(|(key, _)| !OWN_RULES.contains(&key.as_str())) {
        let old = present.tags.get(key);
        let selects = |selector: &String| match selector.split_once('=') {
            Some((selected, value)) => selected == key && old.into_iter().chain(new).any(|it| it == value),
            None => selector == key,
        };
        if old != new.as_ref() && (key == BILLING_TAG || present.selectors.iter().any(selects)) {
            return Err(format!(
                "the tag {key:.128} is reserved for bills, tokens or policies; an administrator sets it"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tagging(key: &str, value: Option<&str>) -> VolumeChange {
        VolumeChange { tags: vec![(key.into(), value.map(Into::into))], ..VolumeChange::default() }
    }

    #[test]
    fn a_limit_rises_only_with_a_template_and_not_above_a_throttle() {
        let of = |iops_limit| Settings { iops_limit, ..Settings::default() };
        let allows = |wanted, iops, offered| {
            let limits = Limits { iops, bandwidth: 0 };
            let present = Present { limits, template: of(offered), former: of(Some(100)), ..Present::default() };
            check(&VolumeChange { settings: of(wanted), ..VolumeChange::default() }, &present).is_ok()
        };
        assert!(allows(Some(50), 100, None) && allows(Some(7), 0, None) && allows(None, 100, Some(500)));
        assert!(!allows(Some(0), 100, None) && !allows(Some(101), 100, None) && !allows(Some(100), 100, Some(50)));
        assert!(!allows(None, 50, Some(100)) && allows(Some(50), 50, Some(100)));
    }

    #[test]
    fn a_tag_that_selects_is_neither_set_nor_removed() {
        let records: [&[u8]; 2] = [
            br#"{"version":1,"data":{"tag":"plan=gold"}}"#,
            br#"{"version":2,"data":{"policy":{"tags":["backup","vm"]}}}"#,
        ];
        let selectors = records.into_iter().flat_map(selectors).collect();
        let tags = BTreeMap::from([("plan".into(), "gold".into())]);
        let present = Present { tags, selectors, ..Present::default() };
        let allows = |key, value| check(&tagging(key, value), &present).is_ok();
        assert!(allows("plan", Some("gold")) && allows("os", Some("debian")) && allows("vm", Some("acme/web")));
        assert!(!allows("plan", None) && !allows("plan", Some("tin")) && !allows("backup", Some("")));
        assert!(!allows("customer", Some("globex")));
    }
}
