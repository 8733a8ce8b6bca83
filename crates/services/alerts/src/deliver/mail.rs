//! Delivery by mail.

use super::Message;
use crate::MailSecurity;
use crate::channel::{Channel, is_host_name};
use lettre::message::header::{ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{SmtpTransport, Transport};

type Error = Box<dyn std::error::Error>;

pub(super) fn send(channel: &Channel, message: &Message) -> Result<(), String> {
    let attempt = || Ok::<_, Error>(transport(channel)?.send(&compose(channel, message)?)?);
    attempt().map(drop).map_err(|error| error.to_string())
}

pub(super) fn compose(channel: &Channel, message: &Message) -> Result<lettre::Message, Error> {
    let from: lettre::message::Mailbox = channel.from.as_deref().unwrap_or_default().parse()?;
    // RFC 3834: keeps vacation responders quiet.
    let automatic = HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".to_owned());
    let mut mail = lettre::Message::builder()
        .message_id(Some(format!("<{}@{}>", message.id(), from.email.domain())))
        .from(from)
        // A mail reader would decode a name that looks like an encoded word (RFC 2047).
        .subject(message.title().replace("=?", "= ?"))
        .raw_header(automatic)
        .header(MIME_VERSION_1_0)
        .header(ContentType::TEXT_PLAIN);
    for recipient in &channel.to {
        mail = mail.to(recipient.parse()?);
    }
    Ok(mail.body(message.text())?)
}

fn transport(channel: &Channel) -> Result<SmtpTransport, Error> {
    let server = channel.server.clone().unwrap_or_default();
    let parameters = || {
        let builder = TlsParameters::builder(server.clone());
        match &channel.ca_certificate {
            Some(pem) => builder
                .certificate_store(CertificateStore::None)
                .add_root_certificate(Certificate::from_pem(pem.as_bytes())?)
                .build_rustls(),
            None => builder.build_rustls(),
        }
    };
    let tls = match channel.security.unwrap_or_default() {
        MailSecurity::Starttls => Tls::Required(parameters()?),
        MailSecurity::Tls => Tls::Wrapper(parameters()?),
        MailSecurity::None => Tls::None,
    };
    let mut builder =
        SmtpTransport::builder_dangerous(&server).port(channel.mail_port()).tls(tls).timeout(Some(super::STEP_TIMEOUT));
    if let Some(host) = Some(cairn_client::cluster::host_name()).filter(|host| is_host_name(host)) {
        builder = builder.hello_name(ClientId::Domain(host));
    }
    if let (Some(username), Some(password)) = (&channel.username, &channel.password) {
        builder = builder.credentials(Credentials::new(username.clone(), password.0.clone()));
    }
    Ok(builder.build())
}
