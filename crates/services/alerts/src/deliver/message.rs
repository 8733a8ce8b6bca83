//! The text of a message, in the form of each kind of channel. Names from users stay text in all of them.

use crate::{Alert, Severity, utc};
use cairn_types::text::escape;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Alerts of one message that come with their explanation. The others get one line each.
const EXPLAINED_MAX: usize = 5;
const TITLE_CHARS_MAX: usize = 200;
/// Slack truncates longer messages.
const SLACK_CHARS_MAX: usize = 30_000;

/// The alerts that were raised, changed or resolved since the last message to a channel.
#[derive(Clone, Debug)]
pub(crate) struct Message {
    cluster: String,
    channel: String,
    /// The most severe first; never empty.
    alerts: Vec<Alert>,
}

impl Message {
    pub fn new(cluster: &str, channel: &str, mut alerts: Vec<Alert>) -> Self {
        assert!(!alerts.is_empty(), "a message has an alert");
        alerts.sort_by_key(|alert| std::cmp::Reverse(alert.severity));
        Self { cluster: cluster.to_owned(), channel: channel.to_owned(), alerts }
    }

    /// The same for every attempt to send the same changes, on any instance, so that receivers can drop repeats.
    pub fn id(&self) -> String {
        let change =
            |it: &Alert| json!([it.id, it.severity, it.since, (it.severity != Severity::Ok).then_some(it.changed)]);
        let identity = json!([self.cluster, self.channel, self.alerts.iter().map(change).collect::<Value>()]);
        cairn_types::hex::encode(&Sha256::digest(identity.to_string())[..16])
    }

    pub fn title(&self) -> String {
        let first = &self.alerts[0];
        let summary: String = escape(&headline(first)).chars().take(TITLE_CHARS_MAX).collect();
        let more = if self.alerts.len() > 1 { format!(" (and {} more)", self.alerts.len() - 1) } else { String::new() };
        format!("[{}] {}: {summary}{more}", first.severity.label(), escape(&self.cluster))
    }

    pub fn text(&self) -> String {
        let mut lines = Vec::new();
        for (index, alert) in self.alerts.iter().enumerate() {
            lines.push(format!("{}: {}", alert.severity.label(), escape(&headline(alert))));
            if index < EXPLAINED_MAX {
                lines.push(format!("Alert:  {}, since {}", alert.id, utc(alert.since)));
                if alert.severity != Severity::Ok {
                    lines.extend(alert.explanation.lines());
                }
                lines.push(String::new());
            }
        }
        lines.join("\n")
    }

    /// Slack reads `<…>` as a link or a mention even with formatting off, so these three characters are escaped.
    pub fn slack(&self) -> Value {
        let text: String = format!("{}\n\n{}", self.title(), self.text()).chars().take(SLACK_CHARS_MAX).collect();
        let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        json!({
            "text": text, "mrkdwn": false, "parse": "none", "link_names": false,
            "unfurl_links": false, "unfurl_media": false,
        })
    }

    pub fn webhook(&self) -> Value {
        json!({
            "version": 1, "id": self.id(), "cluster": self.cluster, "channel": self.channel,
            "severity": self.alerts[0].severity, "title": self.title(), "alerts": self.alerts,
        })
    }
}

fn headline(alert: &Alert) -> String {
    match alert.severity {
        Severity::Ok if crate::Rule::named(&alert.rule).is_some() => format!("Resolved: {}", alert.summary),
        _ => alert.summary.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{down_alert, mail_channel, view};
    use crate::records::resolved;

    fn with_host_name(name: &str) -> Message {
        let mut view = view();
        view.stat.cs[0].state = cairn_wire::mds::CsState::Inactive;
        view.stat.cs[0].location.host_name = name.to_owned();
        Message::new("stor1", "ops", vec![crate::evaluate(&view).remove(0).into_alert(1, 1)])
    }

    #[test]
    fn a_name_adds_no_header_or_line_to_a_mail() {
        let message = with_host_name("a\r\nBcc: x@example.com\r\n\r\n.\r\n=?utf-8?b?Cg==?=");
        let mail = super::super::mail::compose(&mail_channel(), &message).unwrap();
        assert_eq!(mail.envelope().to().len(), 1);
        let subject = mail.headers().get_raw("Subject").unwrap();
        assert!(subject.contains(r"on a\r\nBcc: x@example.com") && !subject.contains("=?"), "{subject}");
        let sent = String::from_utf8(mail.formatted()).unwrap();
        let headers = sent.split("\r\n\r\n").next().unwrap();
        assert!(headers.contains("Content-Type: text/plain") && !headers.contains("\nBcc"), "{headers}");
        assert!(headers.contains("MIME-Version: 1.0"), "{headers}");
        assert_eq!(message.text().lines().count(), with_host_name("a").text().lines().count());
    }

    #[test]
    fn a_name_is_no_mention_link_or_markup_in_slack() {
        let body = with_host_name("<!channel> *a* <https://example.com|b> &lt;").slack();
        let text = body["text"].as_str().unwrap();
        assert!(text.contains("&lt;!channel&gt; *a* &lt;https://example.com|b&gt; &amp;lt;"), "{text}");
        assert!(!text.contains(['<', '>']) && body["mrkdwn"] == false && body["link_names"] == false);
    }

    #[test]
    fn a_message_leads_with_its_worst_alert_and_keeps_its_id_across_attempts() {
        let message = |now| Message::new("stor1", "ops", vec![resolved(&down_alert(1026), now), down_alert(1025)]);
        assert_eq!(message(5).title(), "[WARNING] stor1: CS#1025 on node0 is down (and 1 more)");
        assert!(message(5).text().contains("OK: Resolved: CS#1026 on node1 is down"));
        assert_eq!(message(5).id(), message(6).id());
        assert_ne!(message(5).id(), Message::new("stor1", "ops", vec![down_alert(1025)]).id());
    }
}
