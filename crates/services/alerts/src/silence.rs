//! Silences, which hold back the messages of matching alerts for a time.

use crate::{Alert, Error, Rule, Subject};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

const DURATION_SECONDS_MAX: u64 = 366 * 86_400;
const TEXT_SIZE_MAX: usize = 1024;

/// A request for a silence. An alert must match every given field.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSilence {
    /// The name of a rule, or the id of one alert.
    pub rule: Option<String>,
    /// A subject, such as `CS#1025`.
    pub subject: Option<String>,
    /// The host name of chunk servers.
    pub host: Option<String>,
    /// Silences every alert. Required if no other field selects alerts.
    #[serde(default)]
    pub all: bool,
    /// How long it lasts, at most 366 days.
    #[schema(minimum = 1, maximum = 31622400)]
    pub duration_seconds: u64,
    /// The reason.
    #[serde(default)]
    pub comment: String,
}

/// A silence. Fields that are absent match every alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Silence {
    /// Its id.
    pub id: String,
    /// The name of a rule, or the id of one alert.
    pub rule: Option<String>,
    /// A subject, such as `CS#1025`.
    pub subject: Option<String>,
    /// The host name of chunk servers.
    pub host: Option<String>,
    /// When it was created, in seconds since 1970.
    pub created: u64,
    /// When it ends, in seconds since 1970.
    pub until: u64,
    /// Who created it.
    pub created_by: String,
    /// The reason.
    pub comment: String,
}

impl Silence {
    pub(crate) fn new(request: NewSilence, id: String, created_by: &str, now: u64) -> Result<Self, Error> {
        let NewSilence { rule, subject, host, all, duration_seconds, comment } = request;
        let invalid = |text: &str| Err(Error::Invalid(text.to_owned()));
        if [&rule, &subject, &host].into_iter().flatten().chain([&comment]).any(|text| text.len() > TEXT_SIZE_MAX) {
            return invalid("a field of a silence is longer than 1024 bytes");
        }
        match (all, rule.is_some() || subject.is_some() || host.is_some()) {
            (false, false) => return invalid("name an alert, a rule, a subject or a host, or silence all alerts"),
            (true, true) => return invalid("a silence of all alerts takes no rule, subject or host"),
            _ => {}
        }
        if !(1..=DURATION_SECONDS_MAX).contains(&duration_seconds) {
            return invalid("a silence lasts between 1 second and 366 days");
        }
        if let Some(text) = rule.as_deref().filter(|text| Rule::named(text.split(':').next().unwrap_or("")).is_none()) {
            return invalid(&format!("`{text}` is not an alert rule; `cairn alert catalogue` lists them"));
        }
        let parse = |text: String| match Subject::parse(&text) {
            Some(subject) => Ok(subject.to_string()),
            None => Err(Error::Invalid(format!("`{text}` is not a subject; write cluster, CS#1025, MDS#2 or job:7"))),
        };
        let subject = subject.map(parse).transpose()?;
        let created_by = created_by.to_owned();
        Ok(Self { id, rule, subject, host, created: now, until: now + duration_seconds, created_by, comment })
    }

    /// True when it holds back the messages of `alert` at the time `now`.
    pub(crate) fn covers(&self, alert: &Alert, now: u64) -> bool {
        now < self.until
            && self.rule.as_ref().is_none_or(|rule| *rule == alert.rule || *rule == alert.id)
            && self.subject.as_ref().is_none_or(|subject| *subject == alert.subject)
            && self.host.as_ref().is_none_or(|host| Some(host) == alert.host.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::down_alert;
    use serde_json::json;

    fn silence(mut request: serde_json::Value) -> Result<Silence, Error> {
        request.as_object_mut().unwrap().entry("duration_seconds").or_insert(json!(60));
        Silence::new(serde_json::from_value(request).unwrap(), "1".into(), "ann", 1000)
    }

    #[test]
    fn a_silence_covers_alerts_that_match_all_its_fields_until_it_ends() {
        let covers = |request, now| silence(request).unwrap().covers(&down_alert(1025), now);
        assert!(covers(json!({"all": true}), 1059) && !covers(json!({"all": true}), 1060));
        assert!(covers(json!({"rule": "chunk-server-down", "subject": "1025", "host": "node0"}), 1000));
        assert!(covers(json!({"rule": "chunk-server-down:1025"}), 1000));
        assert!(!covers(json!({"rule": "chunk-server-down:1026"}), 1000));
        assert!(!covers(json!({"rule": "disk-errors", "subject": "1025"}), 1000));
        assert!(!covers(json!({"subject": "1026"}), 1000) && !covers(json!({"host": "node1"}), 1000));
    }

    #[test]
    fn a_bad_silence_is_refused_with_the_cause() {
        for (request, cause) in [
            (json!({}), "name an alert"),
            (json!({"all": true, "host": "a"}), "takes no rule"),
            (json!({"rule": "chunk-server"}), "not an alert rule"),
            (json!({"subject": "disk"}), "not a subject"),
            (json!({"all": true, "duration_seconds": u64::MAX}), "366 days"),
            (json!({"all": true, "comment": "x".repeat(1025)}), "longer than"),
        ] {
            let error = silence(request).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
