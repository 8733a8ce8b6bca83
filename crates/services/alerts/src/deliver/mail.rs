//! Delivery by mail.

use super::{Failure, Message, Receipt};
use crate::MailSecurity;
use crate::channel::{Channel, is_host_name};
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{Certificate, CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, Extension, MailBodyParameter, MailParameter};

type Error = Box<dyn std::error::Error>;

pub(super) fn send(channel: &Channel, message: &Message) -> Result<Receipt, Failure> {
    let attempt = || {
        let mail = compose(channel, message)?;
        let mut connection = connect(channel)?;
        let outcome = transact(&mut connection, &channel.to, &mail);
        connection.abort();
        outcome
    };
    attempt().map_err(|error: Error| error.to_string().into())
}

/// Sends to every recipient that the server takes (RFC 5321, section 3.3). The library gives up at the first refusal.
fn transact(connection: &mut SmtpConnection, to: &[String], mail: &lettre::Message) -> Result<Receipt, Error> {
    let content = mail.formatted();
    let server = connection.server_info();
    let has_utf8 = server.supports_feature(Extension::SmtpUtfEight);
    let mut options = Vec::new();
    if !content.is_ascii() {
        options.extend(has_utf8.then_some(MailParameter::SmtpUtfEight));
        let body = MailParameter::Body(MailBodyParameter::EightBitMime);
        options.extend(server.supports_feature(Extension::EightBitMime).then_some(body));
    }
    connection.command(Mail::new(mail.envelope().from().cloned(), options))?;
    let mut refusals = Vec::new();
    let mut deferred = Vec::new();
    for recipient in to {
        let address = recipient.parse::<Mailbox>()?.email;
        if !has_utf8 && !address.to_string().is_ascii() {
            refusals.push(format!("{address} (the server lacks SMTPUTF8)"));
            continue;
        }
        match connection.command(Rcpt::new(address.clone(), Vec::new())) {
            Ok(_) => {}
            Err(error) if error.status().is_none() => return Err(error.into()),
            Err(error) => {
                deferred.extend(error.is_transient().then(|| recipient.clone()));
                refusals.push(format!("{address} ({error})"));
            }
        }
    }
    let error =
        format!("the mail server refused {} of {} recipients: {}", refusals.len(), to.len(), refusals.join(", "));
    if refusals.len() == to.len() {
        return Err(error.into());
    }
    connection.command(Data)?;
    connection.message(&content)?;
    Ok(Receipt { error: (!refusals.is_empty()).then_some(error), deferred })
}

pub(super) fn compose(channel: &Channel, message: &Message) -> Result<lettre::Message, Error> {
    let from: Mailbox = channel.from.as_deref().unwrap_or_default().parse()?;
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

fn connect(channel: &Channel) -> Result<SmtpConnection, Error> {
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
    let security = channel.security.unwrap_or_default();
    let host = Some(cairn_client::cluster::host_name()).filter(|host| is_host_name(host));
    let hello = host.map_or_else(ClientId::default, ClientId::Domain);
    let wrapper = (security == MailSecurity::Tls).then(parameters).transpose()?;
    let address = (server.as_str(), channel.mail_port());
    let mut connection = SmtpConnection::connect(address, Some(super::STEP_TIMEOUT), &hello, wrapper.as_ref(), None)?;
    if security == MailSecurity::Starttls {
        connection.starttls(&parameters()?, &hello)?;
    }
    if let (Some(username), Some(password)) = (&channel.username, &channel.password) {
        connection.auth(DEFAULT_MECHANISMS, &Credentials::new(username.clone(), password.0.clone()))?;
    }
    Ok(connection)
}
