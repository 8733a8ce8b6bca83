//! Turns a backup of the configuration into ordered steps.

use super::{Item, ItemState};
use crate::configuration::document::Configuration;
use crate::configuration::records::{self, Action, Kind};
use cairn_records::peers::PEERS;
use serde_json::Value;

#[derive(Clone, Copy)]
pub(super) enum Stage {
    Encryption,
    BeforeData,
    AfterData,
}

/// The restore of one setting.
pub(super) struct Step {
    pub part: &'static str,
    pub name: String,
    pub action: Action,
    /// The key of its record, or the name of its parameter, template or project.
    pub key: String,
}

impl Step {
    fn new(part: &'static str, noun: &str, action: Action, key: &str) -> Self {
        Self { part, name: format!("{noun} {key}"), action, key: key.to_owned() }
    }

    pub fn item(&self, state: ItemState, detail: Option<String>) -> Item {
        Item { part: self.part, name: self.name.clone(), state, detail }
    }
}

pub(super) fn steps(content: &Configuration, stage: Stage) -> Vec<Step> {
    let mut steps = Vec::new();
    let kinds = match stage {
        Stage::Encryption => {
            if content.root.attributes.contains_key("encryption") {
                steps.push(Step::new("encryption", "encryption of", Action::EncryptRoot, "/"));
            }
            records::ENCRYPTION
        }
        Stage::BeforeData => {
            steps.extend(
                content.parameters.keys().map(|name| Step::new("parameters", "parameter", Action::Parameter, name)),
            );
            steps.extend(
                content.templates.keys().map(|name| Step::new("templates", "template", Action::Template, name)),
            );
            steps.push(Step::new("root", "permissions of", Action::RootPermissions, "/"));
            steps.push(Step::new("redundancy", "attributes of", Action::RootPlacement, "/"));
            records::BEFORE_DATA
        }
        Stage::AfterData => {
            steps.push(Step::new("root", "quota and flags of", Action::RootLimits, "/"));
            for project in &content.projects {
                steps.push(Step::new("projects", "project", Action::Project, &project.name));
            }
            records::AFTER_DATA
        }
    };
    for kind in kinds {
        steps.extend(record_steps(content, kind));
    }
    steps
}

fn record_steps(content: &Configuration, kind: &Kind) -> Vec<Step> {
    let mut records = Vec::from_iter(content.records_of(kind.prefix));
    match kind.action {
        Action::S3UserQuota => {
            records.retain(|(_, user)| user["quota"]["bytes"].is_u64() || user["quota"]["objects"].is_u64())
        }
        Action::BackupTarget => records.retain(|(name, _)| *name != content.target),
        Action::Identity if content.records_of(PEERS).next().is_none() => records.clear(),
        Action::HaGroup => records = in_starting_order(records),
        _ => {}
    }
    let step = |(suffix, record): (&str, &Value)| {
        let name = format!("{} {}", kind.noun, record["name"].as_str().unwrap_or(suffix)).trim_end().to_owned();
        Step { part: kind.part, name, action: kind.action, key: format!("{}{suffix}", kind.prefix) }
    };
    records.into_iter().map(step).collect()
}

/// A group can be added only after those that it waits for.
fn in_starting_order<'a>(mut groups: Vec<(&'a str, &'a Value)>) -> Vec<(&'a str, &'a Value)> {
    let mut ordered = Vec::new();
    while !groups.is_empty() {
        let is_pending = |other: &Value| groups.iter().any(|(name, _)| other == name);
        let ready =
            groups.iter().position(|(_, group)| !group["after"].as_array().into_iter().flatten().any(is_pending));
        ordered.push(groups.remove(ready.unwrap_or(0)));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::file::{self, Sealed};
    use crate::site::typed;
    use crate::storage::Storage;
    use crate::targets::BackupTarget;
    use cairn_admin::keys::SecretSource;
    use cairn_objects::catalog::User;
    use serde_json::json;

    async fn read_fixture() -> Configuration {
        let path = std::fs::canonicalize("../../../tests/fixtures/backup-configuration-1").unwrap();
        let storage = Storage::new(&BackupTarget { url: path.display().to_string(), ..Default::default() }).unwrap();
        let sealed = Sealed::read(&storage, &file::ids(&storage).await.unwrap()[0]).await.unwrap();
        let wrappings = crate::keys::wrappings(&storage, &sealed.header.key).await.unwrap();
        let secret = SecretSource::Command("echo a secret of thirty-two bytes or more".to_owned());
        sealed.open(&wrappings[0].open_with(&secret).await.unwrap()).unwrap()
    }

    #[test]
    fn a_stored_backup_gives_its_users_before_the_data_and_its_exports_after() {
        let content = cairn_env_real::block_on_local(read_fixture()).unwrap();
        let find = |stage, name: &str| steps(&content, stage).into_iter().find(|step| step.name == name).expect(name);
        let user: User = typed(&content.records[&find(Stage::BeforeData, "S3 user leaver").key]).unwrap();
        assert!(user.disabled && user.keys[1].is_limited());
        assert_eq!(content.templates[&find(Stage::BeforeData, "template gold").key].iops_limit, Some(20_000));
        for name in ["iSCSI target san", "peer dr", "backup policy nightly"] {
            find(Stage::AfterData, name);
        }
    }

    #[test]
    fn every_part_can_be_skipped_and_every_secret_is_backed_up() {
        let kinds = || records::ENCRYPTION.iter().chain(records::BEFORE_DATA).chain(records::AFTER_DATA);
        assert!(kinds().all(|kind| crate::site::PARTS.contains(&kind.part)));
        // Credentials go with their target, and access keys with their user. Objects get the new store's root key.
        let implied = [crate::targets::CREDENTIALS, "s3/keys/", "s3/secrets/"];
        for prefix in cairn_service::secrets::PREFIXES {
            // A record that a recovery has set aside is backed up once it is resumed.
            let prefix = prefix.strip_prefix(cairn_service::secrets::STOPPED).unwrap_or(prefix);
            assert!(implied.contains(&prefix) || kinds().any(|kind| kind.prefix.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn a_group_follows_those_that_it_waits_for() {
        let groups = [json!({"after": ["db"]}), json!({"after": ["san"]}), json!({})];
        let ordered = in_starting_order(["app", "db", "san"].into_iter().zip(&groups).collect());
        assert_eq!(Vec::from_iter(ordered.iter().map(|(name, _)| *name)), ["san", "db", "app"]);
    }
}
