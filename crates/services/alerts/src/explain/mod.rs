//! `explain`: the cause, the effect and the remedies for a cluster, server, volume, job, alert or event code.
//!
//! Whatever a rule covers is explained by that rule's [`Finding`], so alerts and explanations have the same text.

mod events;
mod hosts;
mod stripes;
mod things;
mod volume;

use crate::finding::count;
use crate::observer::Observer;
use crate::rules::UNSAFE_SETTING;
use crate::{Alert, Alerts, Error, Finding, Rule, Severity, Subject, View};
use cairn_admin::space;
use cairn_macros::boxed;
use cairn_service::Local;
use cairn_types::text::escape;
use serde::Serialize;
use utoipa::ToSchema;

pub use events::event_codes;
pub(crate) use hosts::awaits_start;

/// Findings of one explanation; a large outage has hundreds of similar ones.
const FINDINGS_MAX: usize = 20;
/// Events that are searched for a code.
const EVENTS_MAX: u64 = 10_000;
/// The rules whose findings say what holds the space.
const SPACE_RULES: [&str; 4] = ["cluster-full", "repair-space-low", "quota-reached", "space-forecast"];
const THING_SIZE_MAX: usize = 1024;

/// What is known about one thing.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct Explanation {
    /// The thing, in its usual spelling.
    pub subject: String,
    /// Its state, in one line.
    pub summary: String,
    /// The most severe first. Empty when there is nothing to report.
    pub findings: Vec<Finding>,
}

impl Explanation {
    fn new(subject: impl ToString, summary: impl Into<String>, mut findings: Vec<Finding>) -> Self {
        let mut summary = summary.into();
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        if findings.len() > FINDINGS_MAX {
            summary += &format!(" The first {FINDINGS_MAX} of {} findings follow.", findings.len());
            findings.truncate(FINDINGS_MAX);
        }
        Self { subject: subject.to_string(), summary, findings }
    }

    /// The explanation as lines of plain text, with control characters escaped.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![escape(&self.summary).into_owned()];
        for finding in &self.findings {
            lines.extend([String::new(), format!("[{}]", finding.severity.label())]);
            lines.extend(finding.lines());
        }
        lines
    }
}

/// The rule that a rule name or an alert id names.
fn rule_of(thing: &str) -> Option<&'static Rule> {
    Rule::named(thing.split(':').next()?)
}

fn describe(rule: &Rule) -> String {
    format!("Rule {}: {}", rule.name, rule.description)
}

/// Explains an event code or a rule without asking a cluster. `None` for anything else.
pub fn explain_offline(thing: &str) -> Option<Explanation> {
    let of_rule = || rule_of(thing).map(|rule| Explanation::new(rule.name, describe(rule), Vec::new()));
    events::explain(thing.trim(), None).or_else(of_rule)
}

/// Explains the cluster, a server or a job from a view alone. `None` when the view has no such subject.
pub fn explain_subject(view: &View, subject: &Subject) -> Option<Explanation> {
    let mut alerts = conditions(view);
    alerts.retain(|alert| alert.rule != UNSAFE_SETTING);
    things::explain(subject, view, &alerts)
}

fn conditions(view: &View) -> Vec<Alert> {
    let now = view.timeline.now_ns.as_secs();
    crate::evaluate(view).into_iter().map(|condition| condition.into_alert(now, now)).collect()
}

/// The explanation of anything while the metadata servers do not answer this host.
pub fn explain_outage(cluster: &str, thing: Option<&str>, reason: &str) -> Explanation {
    let alert = crate::outage_alert(cluster, &cairn_client::cluster::host_name(), reason, crate::now());
    let unknown = format!("{}, so the state of cluster {cluster} is unknown.", alert.summary);
    let (summary, findings) = match hosts::of_this_host(cluster) {
        Some(hosts::Outage::Planned(finding)) => (format!("Cluster {cluster} is stopped."), vec![finding]),
        Some(hosts::Outage::Misplaced(finding)) => (unknown, vec![finding, alert.explanation]),
        None => (unknown, vec![alert.explanation]),
    };
    let of_cluster = || Explanation::new(thing.unwrap_or("cluster"), summary, Vec::new());
    let mut explanation = thing.and_then(explain_offline).unwrap_or_else(of_cluster);
    explanation.findings.extend(findings);
    explanation
}

impl Alerts {
    /// Explains a thing, or the cluster. `volume:NAME` names a volume whose name could mean something else.
    ///
    /// # Errors
    /// [`Error::NotFound`] when nothing has this name, or those of the metadata servers.
    #[boxed]
    pub async fn explain(&self, thing: Option<&str>) -> Result<Explanation, Error> {
        let thing = thing.map(str::trim).filter(|thing| !thing.is_empty()).unwrap_or("cluster").to_owned();
        if thing.len() > THING_SIZE_MAX {
            return Err(Error::Invalid(format!("a name has at most {THING_SIZE_MAX} bytes")));
        }
        let view = Observer::once(&self.handle).await?;
        let mut alerts = self.current(&view, &thing).await?;
        if events::explain(&thing, None).is_some() {
            let log =
                self.handle.run(async |local: Local| crate::newest_events(&local.client, EVENTS_MAX).await).await?;
            return Ok(events::explain(&thing, Some((&view.stat.name, &log))).expect("the code is known"));
        }
        let hosts = self.handle.run(async |local: Local| hosts::Hosts::read(&local).await).await?;
        hosts.amend(&view, &mut alerts);
        if thing == "cluster" || rule_of(&thing).is_some_and(|rule| SPACE_RULES.contains(&rule.name)) {
            self.name_holders(&mut alerts).await;
        }
        if let Some(rule) = rule_of(&thing) {
            return Ok(of_rule(rule, &thing, alerts));
        }
        let subject = Subject::parse(&thing);
        if let Some(explanation) = subject.as_ref().and_then(|subject| things::explain(subject, &view, &alerts)) {
            return Ok(explanation);
        }
        if let Some(Subject::Channel(name)) = &subject
            && let Some(channel) = self.channels().await?.iter().find(|channel| channel.name == *name)
        {
            return Ok(things::channel(channel, &alerts));
        }
        let name = thing.strip_prefix("volume:").or_else(|| thing.strip_prefix("vol#")).unwrap_or(&thing).to_owned();
        let host = things::host(&thing, &view, &alerts).or_else(|| hosts.explain(&thing, &alerts));
        match self.handle.run(async move |local: Local| volume::explain(&local, &name, &view, &alerts).await).await {
            Err(error) if error.is_not_found() => host.ok_or_else(|| {
                Error::NotFound(format!(
                    "`{thing}` is no server, host, volume, job, alert or event code of this cluster; write, for \
                     example, CS#1025, MDS#2, job:7, chunk-server-down or MDS-3001"
                ))
            }),
            outcome => outcome,
        }
    }

    async fn name_holders(&self, alerts: &mut [Alert]) {
        let is_concerned = |alert: &Alert| SPACE_RULES.contains(&alert.rule.as_str());
        if !alerts.iter().any(is_concerned) {
            return;
        }
        let count = async |local: Local| Ok::<_, Error>(space::report(&local, space::BRIEF).await?);
        let sentence = match self.handle.run(count).await {
            Ok(report) => {
                let trash = report.trash_advice().map(|advice| format!(" {advice}.")).unwrap_or_default();
                format!(" The space is held by {}.{trash}", report.summary())
            }
            Err(error) => format!(" What holds the space could not be counted: {error}."),
        };
        alerts.iter_mut().filter(|alert| is_concerned(alert)).for_each(|alert| alert.explanation.cause += &sentence);
    }

    /// Every condition that holds now, and the raised alerts that a single view cannot show.
    async fn current(&self, view: &View, thing: &str) -> Result<Vec<Alert>, Error> {
        let mut all = conditions(view);
        let raised = self.raised().await?.unwrap_or_default();
        if thing != UNSAFE_SETTING && raised.iter().all(|alert| alert.rule != UNSAFE_SETTING) {
            all.retain(|alert| alert.rule != UNSAFE_SETTING);
        }
        for alert in raised {
            let is_unseen = alert.rule == "placement-unmet" || Rule::named(&alert.rule).is_none_or(Rule::needs_figures);
            if is_unseen && all.iter().all(|seen| seen.id != alert.id) {
                all.push(alert);
            }
        }
        Ok(all)
    }
}

fn of_rule(rule: &Rule, thing: &str, alerts: Vec<Alert>) -> Explanation {
    let matching = alerts.into_iter().filter(|alert| alert.rule == thing || alert.id == thing);
    let findings: Vec<Finding> = matching.map(|alert| alert.explanation).collect();
    let state = match findings.len() {
        0 => "It does not apply now.".to_owned(),
        1 => "It applies now.".to_owned(),
        many => format!("It applies to {} now.", count(many as u64, "subject")),
    };
    Explanation::new(thing, format!("{} {state}", describe(rule)), findings)
}

/// The findings of the alerts that satisfy `test`.
fn findings(alerts: &[Alert], test: impl Fn(&Alert) -> bool) -> Vec<Finding> {
    alerts.iter().filter(|alert| test(alert)).map(|alert| alert.explanation.clone()).collect()
}

/// A finding that only informs.
fn note(cause: impl Into<String>, effect: impl Into<String>) -> Finding {
    Finding::new(Severity::Ok, cause, effect)
}
