//! The limit of a token to the volumes with one tag.

use crate::settings::split_tag;
use crate::{Error, Result};
use cairn_wire::mds::catalog::{TAG_SIZE_MAX, VolumeChange};

/// The volumes that a caller may see and change: all, or those that have a tag with one exact value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope(Option<(String, String)>);

impl Scope {
    /// A name wins over a global id, so a limited caller could pass its volume off as another one.
    ///
    /// # Errors
    /// [`Error::Invalid`] when a limited caller chooses a name that has the form of a global id.
    pub fn check_name(&self, name: &str) -> Result<()> {
        if self.is_limited() && cairn_types::GlobalId::parse(name).is_some() {
            return Err(Error::Invalid("a token that is limited to a tag cannot use a global id as a name".to_owned()));
        }
        Ok(())
    }

    /// All volumes.
    pub const ALL: Self = Self(None);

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
        Ok(Self(Some((key, value))))
    }

    /// The tag as `KEY=VALUE`.
    pub fn tag(&self) -> Option<String> {
        self.0.as_ref().map(|(key, value)| format!("{key}={value}"))
    }

    /// True unless it covers all volumes.
    pub fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    /// True when it covers the volume whose tags `tag` looks up.
    pub fn allows<'a>(&self, tag: impl FnOnce(&str) -> Option<&'a str>) -> bool {
        self.0.as_ref().is_none_or(|(key, value)| tag(key) == Some(value.as_str()))
    }

    /// Refuses a change that would take a volume out of the scope.
    pub fn check(&self, change: &VolumeChange) -> Result<()> {
        match &self.0 {
            Some(_) if change.tags.iter().any(|(key, _)| key == crate::locks::GLOBAL_ID_TAG) => {
                Err(Error::Forbidden("a token that is limited to a tag cannot change a global id".to_owned()))
            }
            Some((key, value))
                if change.tags.iter().any(|(other, new)| other == key && new.as_ref() != Some(value)) =>
            {
                Err(Error::Forbidden(format!("this token is limited to {key}={value} and cannot change that tag")))
            }
            _ => Ok(()),
        }
    }

    /// Puts a new volume into the scope.
    pub fn apply(&self, change: &mut VolumeChange) -> Result<()> {
        self.check(change)?;
        change.tags.extend(self.0.clone().map(|(key, value)| (key, Some(value))));
        Ok(())
    }
}
