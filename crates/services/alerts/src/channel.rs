//! Channels: where alerts are delivered.

use crate::records::Delivery;
use crate::{Error, Severity};
use cairn_admin::outbound::{certificates, is_loopback};
use cairn_types::name::{NameRule, is_plain};
use lettre::message::Mailbox;
use serde::{Deserialize, Serialize};
use ureq::http::Uri;
use utoipa::ToSchema;

const NAME_SIZE_MAX: usize = 63;
const FIELD_SIZE_MAX: usize = 4096;
const CERTIFICATES_SIZE_MAX: usize = 64 << 10;
const RECIPIENTS_MAX: usize = 50;

/// Text that is stored, but never shown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<secret>")
    }
}

/// How a channel delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChannelKind {
    /// Plain-text mail over SMTP.
    Mail,
    /// An incoming webhook of Slack.
    Slack,
    /// An HTTP POST of JSON.
    Webhook,
}

impl ChannelKind {
    /// The name shown to users.
    pub fn name(self) -> &'static str {
        match self {
            Self::Mail => "mail",
            Self::Slack => "slack",
            Self::Webhook => "webhook",
        }
    }
}

/// How the connection to a mail server is protected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MailSecurity {
    /// STARTTLS is required. The default port is 587.
    #[default]
    Starttls,
    /// TLS from the start. The default port is 465.
    Tls,
    /// No encryption. The default port is 25.
    None,
}

/// Settings of a channel. Absent fields stay as they are, and an empty string clears a field.
#[derive(Clone, Debug, Default, Deserialize, ToSchema)]
pub struct ChannelChange {
    /// Whether messages are sent. Default: true.
    pub enabled: Option<bool>,
    /// Alerts below this severity are not sent. Default: warning.
    pub min_severity: Option<Severity>,
    /// Slack and webhook: the URL. It is never returned.
    #[schema(value_type = Option<String>, write_only)]
    pub url: Option<Secret>,
    /// Webhook: a bearer token. It is never returned.
    #[schema(value_type = Option<String>, write_only)]
    pub token: Option<Secret>,
    /// Mail: host name or address of the SMTP server.
    pub server: Option<String>,
    /// Mail: its port; 0 for the default of `security`.
    #[schema(maximum = 65535)]
    pub port: Option<u16>,
    /// Mail: encryption. Default: starttls.
    pub security: Option<MailSecurity>,
    /// Mail: the sender.
    pub from: Option<String>,
    /// Mail: the recipients.
    pub to: Option<Vec<String>>,
    /// Mail: the SMTP user.
    pub username: Option<String>,
    /// Mail: the SMTP password. It is never returned.
    #[schema(value_type = Option<String>, write_only)]
    pub password: Option<Secret>,
    /// PEM certificates to trust instead of the public certificate authorities.
    pub ca_certificate: Option<String>,
}

/// A channel without its secrets.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ChannelInfo {
    /// Its name.
    pub name: String,
    /// How it delivers.
    pub kind: ChannelKind,
    /// Whether messages are sent.
    pub enabled: bool,
    /// Alerts below this severity are not sent.
    pub min_severity: Severity,
    /// The recipients and the mail server, or the scheme, host and port of the URL.
    pub destination: String,
    /// Mail: the SMTP server.
    pub server: Option<String>,
    /// Mail: its port.
    pub port: Option<u16>,
    /// Mail: encryption.
    pub security: Option<MailSecurity>,
    /// Mail: the sender.
    pub from: Option<String>,
    /// Mail: the recipients.
    pub to: Vec<String>,
    /// Mail: the SMTP user.
    pub username: Option<String>,
    /// True when a password or a token is set.
    pub has_credentials: bool,
    /// True when the channel has its own trusted certificates.
    pub has_ca_certificate: bool,
    /// True while a message is being sent.
    pub sending: bool,
    /// Consecutive failed attempts to send the pending message.
    pub failures: u32,
    /// The error of the last attempt, if it failed.
    pub last_error: Option<String>,
    /// When a message was last delivered, in seconds since 1970.
    pub last_delivery: Option<u64>,
}

/// A channel as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Channel {
    pub name: String,
    pub kind: ChannelKind,
    pub enabled: bool,
    pub min_severity: Severity,
    pub url: Option<Secret>,
    pub token: Option<Secret>,
    pub server: Option<String>,
    pub port: Option<u16>,
    pub security: Option<MailSecurity>,
    pub from: Option<String>,
    #[serde(default)]
    pub to: Vec<String>,
    pub username: Option<String>,
    pub password: Option<Secret>,
    pub ca_certificate: Option<String>,
}

fn require(condition: bool, message: &str) -> Result<(), Error> {
    if condition { Ok(()) } else { Err(Error::Invalid(message.to_owned())) }
}

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    let is_valid = NameRule::new(NAME_SIZE_MAX, "-_.").allows(name);
    require(is_valid, "a channel name has 1 to 63 of a-z A-Z 0-9 - _ . and starts with a letter or a digit")
}

pub(crate) fn is_host_name(text: &str) -> bool {
    !text.is_empty() && is_plain(text, "-_.")
}

impl Channel {
    pub fn new(name: &str, kind: ChannelKind, settings: ChannelChange) -> Result<Self, Error> {
        check_name(name)?;
        let empty = Self {
            name: name.to_owned(),
            kind,
            enabled: true,
            min_severity: Severity::Warning,
            url: None,
            token: None,
            server: None,
            port: None,
            security: None,
            from: None,
            to: Vec::new(),
            username: None,
            password: None,
            ca_certificate: None,
        };
        empty.changed(settings)
    }

    /// The channel after `change`, if that is valid.
    pub fn changed(&self, change: ChannelChange) -> Result<Self, Error> {
        let text = |new: Option<String>, old: &Option<String>| new.or(old.clone()).filter(|it| !it.is_empty());
        let secret = |new: Option<Secret>, old: &Option<Secret>| new.or(old.clone()).filter(|it| !it.0.is_empty());
        let keeps_credentials =
            (self.password.is_some() && change.password.is_none()) || (self.token.is_some() && change.token.is_none());
        let new = Self {
            name: self.name.clone(),
            kind: self.kind,
            enabled: change.enabled.unwrap_or(self.enabled),
            min_severity: change.min_severity.unwrap_or(self.min_severity),
            url: secret(change.url, &self.url),
            token: secret(change.token, &self.token),
            server: text(change.server, &self.server),
            port: change.port.or(self.port).filter(|port| *port != 0),
            security: change.security.or(self.security),
            from: text(change.from, &self.from),
            to: change.to.unwrap_or_else(|| self.to.clone()),
            username: text(change.username, &self.username),
            password: secret(change.password, &self.password),
            ca_certificate: text(change.ca_certificate, &self.ca_certificate),
        };
        // Otherwise whoever may edit a channel could have its secret sent to a server of their own.
        let has_moved = (&new.url, &new.server, new.mail_port()) != (&self.url, &self.server, self.mail_port());
        require(!(has_moved && keeps_credentials), "a new destination needs the password or the token again")?;
        new.check()?;
        Ok(new)
    }

    fn check(&self) -> Result<(), Error> {
        let secrets = [&self.url, &self.token, &self.password].into_iter().flatten().map(|secret| &secret.0);
        let mut fields =
            [&self.server, &self.from, &self.username].into_iter().flatten().chain(&self.to).chain(secrets);
        let is_plain = |text: &String| text.len() <= FIELD_SIZE_MAX && !text.contains(char::is_control);
        require(fields.all(is_plain), "a setting has a control character or is longer than 4096 bytes")?;
        if let Some(pem) = &self.ca_certificate {
            let is_valid = pem.len() <= CERTIFICATES_SIZE_MAX && certificates(pem).is_some();
            require(is_valid, "the CA certificate must be PEM certificates, without a key, of at most 64 KiB")?;
        }
        if self.kind == ChannelKind::Mail { self.check_mail() } else { self.check_http() }
    }

    fn check_mail(&self) -> Result<(), Error> {
        require(self.url.is_none() && self.token.is_none(), "a mail channel takes no URL or token")?;
        let server = self.server.as_deref().unwrap_or_default();
        let is_server = is_host_name(server) || server.parse::<std::net::IpAddr>().is_ok();
        require(is_server, "a mail channel needs a server: a host name or an address, without the port")?;
        require(self.from.is_some(), "a mail channel needs a sender")?;
        require((1..=RECIPIENTS_MAX).contains(&self.to.len()), "a mail channel needs 1 to 50 recipients")?;
        if let Some(bad) = self.from.iter().chain(&self.to).find(|address| address.parse::<Mailbox>().is_err()) {
            return Err(Error::Invalid(format!("`{bad}` is not a mail address")));
        }
        require(
            self.username.is_some() == self.password.is_some(),
            "give both a user name and a password, or neither",
        )?;
        let is_exposed = self.password.is_some() && self.security == Some(MailSecurity::None) && !is_loopback(server);
        require(!is_exposed, "a password is not sent over the network without encryption; use starttls or tls")
    }

    fn check_http(&self) -> Result<(), Error> {
        let has_mail_field = [&self.server, &self.from, &self.username].iter().any(|field| field.is_some())
            || (self.port, self.security, &self.password) != (None, None, &None)
            || !self.to.is_empty();
        require(!has_mail_field, "only a mail channel takes a server, addresses, a user name or a password")?;
        require(self.kind == ChannelKind::Webhook || self.token.is_none(), "a Slack channel takes no token")?;
        let is_token = self.token.as_ref().is_none_or(|token| token.0.chars().all(|c| c.is_ascii_graphic()));
        require(is_token, "a token consists of ASCII characters without spaces")?;
        require(self.uri().is_some(), "the channel needs a valid URL that starts with https:// or http://")
    }

    pub fn uri(&self) -> Option<Uri> {
        let uri: Uri = self.url.as_ref()?.0.parse().ok()?;
        (matches!(uri.scheme_str(), Some("http" | "https")) && !uri.host()?.is_empty()).then_some(uri)
    }

    pub fn mail_port(&self) -> u16 {
        self.port.unwrap_or(match self.security.unwrap_or_default() {
            MailSecurity::Starttls => 587,
            MailSecurity::Tls => 465,
            MailSecurity::None => 25,
        })
    }

    pub fn info(&self, delivery: Delivery) -> ChannelInfo {
        let destination = match (self.uri(), &self.server) {
            (Some(uri), _) => {
                let port = uri.port_u16().map_or_else(String::new, |port| format!(":{port}"));
                format!("{}://{}{port}", uri.scheme_str().unwrap_or_default(), uri.host().unwrap_or_default())
            }
            (None, server) => format!("{} via {}", self.to.join(", "), server.as_deref().unwrap_or_default()),
        };
        let is_mail = self.kind == ChannelKind::Mail;
        ChannelInfo {
            name: self.name.clone(),
            kind: self.kind,
            enabled: self.enabled,
            min_severity: self.min_severity,
            destination,
            server: self.server.clone(),
            port: is_mail.then(|| self.mail_port()),
            security: is_mail.then(|| self.security.unwrap_or_default()),
            from: self.from.clone(),
            to: self.to.clone(),
            username: self.username.clone(),
            has_credentials: self.password.is_some() || self.token.is_some(),
            has_ca_certificate: self.ca_certificate.is_some(),
            sending: delivery.sending,
            failures: delivery.failures,
            last_error: delivery.last_error,
            last_delivery: delivery.last_delivery,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{change, mail_channel};
    use serde_json::json;

    #[test]
    fn secrets_are_in_no_description_of_a_channel() {
        let settings = json!({"url": "https://user:SECRET@example.com:8443/SECRET?key=SECRET", "token": "SECRET"});
        let webhook = Channel::new("hook", ChannelKind::Webhook, change(settings)).unwrap();
        assert_eq!(webhook.info(Delivery::default()).destination, "https://example.com:8443");
        let mail = mail_channel().changed(change(json!({"username": "u", "password": "SECRET"}))).unwrap();
        for channel in [webhook, mail] {
            let shown = format!("{channel:?} {}", json!(channel.info(Delivery::default())));
            assert!(!shown.contains("SECRET"), "{shown}");
        }
    }

    #[test]
    fn a_secret_does_not_follow_a_channel_to_another_server() {
        let mail = mail_channel().changed(change(json!({"username": "u", "password": "p"}))).unwrap();
        assert!(mail.changed(change(json!({"server": "example.net"}))).unwrap_err().to_string().contains("again"));
        assert!(mail.changed(change(json!({"server": "example.net", "password": "q"}))).is_ok());
        assert_eq!(mail.changed(change(json!({"enabled": false}))).unwrap().password, mail.password);
    }

    #[test]
    fn bad_settings_are_refused_with_the_cause() {
        for (settings, cause) in [
            (json!({"to": ["a@example.com\r\nBcc: b@example.com"]}), "control character"),
            (json!({"to": ["nobody"]}), "`nobody` is not a mail address"),
            (json!({"to": []}), "1 to 50 recipients"),
            (json!({"server": "example.com:25"}), "without the port"),
            (json!({"password": "p"}), "both a user name"),
            (json!({"username": "u", "password": "p", "security": "none"}), "without encryption"),
            (json!({"url": "https://example.com"}), "takes no URL"),
            (json!({"ca_certificate": "text"}), "PEM"),
        ] {
            let error = mail_channel().changed(change(settings)).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        for url in ["", "file:///SECRET", "example.com/SECRET", "http://", "http://a b/SECRET"] {
            let error = Channel::new("a", ChannelKind::Slack, change(json!({"url": url}))).unwrap_err().to_string();
            assert!(error.contains("valid URL") && !error.contains("SECRET"), "{error}");
        }
        assert!(["", "-a", "a/b", "a b"].iter().all(|name| check_name(name).is_err()));
    }
}
