//! Restricts a token to the volumes with one tag, and to the keys and templates that it was granted.

use crate::settings::split_tag;
use crate::{Error, Local, Result, keys};
use cairn_macros::boxed;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::catalog::{TAG_SIZE_MAX, VolumeChange};
use cairn_wire::mds::projects::PROJECT_TAG;

/// Prefixes of the tag keys that Cairn and its Kubernetes driver act on.
const RESERVED_TAGS: [&str; 2] = ["cairn.", "csi."];
/// Name prefixes of the snapshots that policies, bridges and the Kubernetes driver manage.
const RESERVED_SNAPSHOTS: [&str; 7] = [".", "auto-", "rp-", "move-", "diverged-", "before-resync", "csi-"];

/// What a caller may see and change: everything, or the volumes that have a tag with one exact value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    tag: Option<(String, String)>,
    /// The names of the keys and of the templates that a limited caller may use. A token of release 0.2.0 has no lists.
    keys: Option<Vec<String>>,
    templates: Option<Vec<String>>,
}

impl Scope {
    /// The scope of an unrestricted caller.
    pub const ALL: Self = Self { tag: None, keys: None, templates: None };

    /// Sets the allowed keys and templates. A list that is already set stays.
    #[must_use]
    pub fn with(self, keys: Option<Vec<String>>, templates: Option<Vec<String>>) -> Self {
        Self { keys: self.keys.or(keys), templates: self.templates.or(templates), tag: self.tag }
    }

    /// True for a limited caller without a list of keys or of templates. A missing list allows nothing.
    pub fn lacks_lists(&self) -> bool {
        self.is_limited() && (self.keys.is_none() || self.templates.is_none())
    }

    /// Refuses a name with which a limited caller could pass its volume off as another one. A name wins over a global
    /// id and over `VOLUME@SNAPSHOT`, and services adopt volumes whose names start with a dot.
    pub fn check_name(&self, name: &str) -> Result<()> {
        let is_reserved = name.starts_with('.') || name.contains('@') || cairn_types::GlobalId::parse(name).is_some();
        if self.is_limited() && is_reserved {
            return Err(Error::Invalid(
                "the name is reserved: a token that is limited to a tag cannot use a global id, a name with `@`, or \
                 one that starts with a dot"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    /// Refuses a name with which a limited caller could pass its snapshot off as one that a service took.
    pub fn check_snapshot_name(&self, name: &str) -> Result<()> {
        match RESERVED_SNAPSHOTS.iter().find(|start| self.is_limited() && name.starts_with(**start)) {
            Some(start) => Err(Error::Invalid(format!("names of snapshots that start with `{start}` are reserved"))),
            None => Ok(()),
        }
    }

    /// True when the caller may use the key with this name.
    pub fn allows_key(&self, name: &str) -> bool {
        !self.is_limited() || self.keys.iter().flatten().any(|given| given == name)
    }

    /// True when the caller may use any key at all.
    pub fn has_keys(&self) -> bool {
        !self.is_limited() || self.keys.as_ref().is_some_and(|keys| !keys.is_empty())
    }

    /// Refuses a key, by name or id, that the caller was not granted. The error does not reveal whether it exists.
    #[boxed]
    pub async fn check_key(&self, local: &Local, name: &str) -> Result<()> {
        if self.allows_key(name) {
            return Ok(());
        }
        for given in self.keys.iter().flatten() {
            // Names take precedence over ids, so make sure that no other key has this id as its name.
            if keys::find(local, given).await?.id == name && keys::find(local, name).await?.id == name {
                return Ok(());
            }
        }
        Err(Error::NotFound(format!("this token was given no key `{name}`")))
    }

    /// True when the caller may use the template with this name.
    pub fn allows_template(&self, name: &str) -> bool {
        !self.is_limited() || self.templates.iter().flatten().any(|given| given == name)
    }

    /// Refuses a template that the caller was not granted. The error does not reveal whether it exists.
    pub fn check_template(&self, name: &str) -> Result<()> {
        if self.allows_template(name) { Ok(()) } else { Err(MdsError::NotFound(format!("template `{name}`")).into()) }
    }

    /// Reads `KEY=VALUE`. `KEY` alone means the empty value.
    pub fn parse(tag: Option<&str>) -> Result<Self> {
        let Some((key, value)) = tag.map(split_tag) else { return Ok(Self::ALL) };
        let value = value.unwrap_or_default();
        let is_key =
            (1..=TAG_SIZE_MAX).contains(&key.len()) && key.chars().all(|c| c.is_alphanumeric() || "_-./:".contains(c));
        if !is_key || value.len() > TAG_SIZE_MAX || value.contains(char::is_control) {
            return Err(Error::Invalid(format!(
                "a tag is KEY=VALUE: a key of letters, digits and `_-./:`, and each part at most {TAG_SIZE_MAX} bytes"
            )));
        }
        Ok(Self { tag: Some((key, value)), ..Self::ALL })
    }

    /// The scope of a project's tokens and users.
    pub fn of_project(name: &str) -> Self {
        Self {
            tag: Some((PROJECT_TAG.to_owned(), name.to_owned())),
            keys: Some(Vec::new()),
            templates: Some(Vec::new()),
        }
    }

    /// The project to which it is limited.
    pub fn project(&self) -> Option<&str> {
        self.tag.as_ref().filter(|(key, _)| key == PROJECT_TAG).map(|(_, name)| name.as_str())
    }

    /// A project's token has those of its keys and templates that the project lists, and without any the project's.
    #[must_use]
    pub fn within(self, keys: Vec<String>, templates: Vec<String>) -> Self {
        let narrow = |given: Option<Vec<String>>, listed: Vec<String>| {
            let mut given = given.unwrap_or_default();
            given.retain(|name| listed.is_empty() || listed.contains(name));
            Some(if given.is_empty() { listed } else { given })
        };
        Self { keys: narrow(self.keys, keys), templates: narrow(self.templates, templates), ..self }
    }

    pub(crate) fn default_template(&self) -> Option<&str> {
        self.templates.as_ref()?.first().map(String::as_str)
    }

    pub(crate) fn pair(&self) -> Option<&(String, String)> {
        self.tag.as_ref()
    }

    /// The tag as `KEY=VALUE`.
    pub fn tag(&self) -> Option<String> {
        self.tag.as_ref().map(|(key, value)| format!("{key}={value}"))
    }

    /// True unless it covers all volumes.
    pub fn is_limited(&self) -> bool {
        self.tag.is_some()
    }

    /// True when it covers the volume whose tags `tag` looks up.
    pub fn allows<'a>(&self, tag: impl FnOnce(&str) -> Option<&'a str>) -> bool {
        self.tag.as_ref().is_none_or(|(key, value)| tag(key) == Some(value.as_str()))
    }

    /// Refuses a change that would take a volume out of the scope, or that uses a reserved tag or another's template.
    pub fn check(&self, change: &VolumeChange) -> Result<()> {
        let Some((own_key, own_value)) = &self.tag else { return Ok(()) };
        for (key, value) in &change.tags {
            if key.starts_with(cairn_wire::mds::qos::TAG_PREFIX) {
                let text = "a token that is limited to a tag sets `qos` only through the templates that it was given";
                return Err(Error::Forbidden(text.to_owned()));
            }
            let is_reserved = RESERVED_TAGS.iter().any(|start| key.starts_with(start))
                || (key == "service" && value.as_deref() == Some("s3"));
            if key == own_key && value.as_ref() != Some(own_value) {
                let text = format!("this token is limited to {own_key}={own_value} and cannot change that tag");
                return Err(Error::Forbidden(text));
            }
            if key != own_key && is_reserved {
                return Err(Self::reserved(key));
            }
        }
        change.template.iter().try_for_each(|name| self.check_template(name))
    }

    /// The refusal of a tag that belongs to Cairn or to another caller.
    pub fn reserved(key: &str) -> Error {
        Error::Forbidden(format!("the tag {key} is reserved, or that value of it; this token cannot change it"))
    }

    /// Puts a new volume into the scope.
    pub fn apply(&self, change: &mut VolumeChange) -> Result<()> {
        self.check(change)?;
        change.tags.extend(self.tag.clone().map(|(key, value)| (key, Some(value))));
        Ok(())
    }
}
