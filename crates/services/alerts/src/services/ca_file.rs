//! One file with which a client trusts all TLS services of a cluster.

use super::Service;
use cairn_macros::boxed;
use cairn_service::{Error, Store};
use cairn_types::text::escape;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write;
use utoipa::ToSchema;

/// The self-signed certificates of the consoles and gateways.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct CaFile {
    /// The file.
    pub pem: String,
    /// The services that need the certificate of their authority instead.
    pub notes: Vec<String>,
    /// Why the file does not serve all others.
    pub problems: Vec<String>,
}

impl CaFile {
    /// It includes the services that are down.
    #[boxed]
    pub async fn read(store: &Store) -> Result<Self, Error> {
        Ok(Self::of(&Service::list(store).await?))
    }

    fn of(services: &[Service]) -> Self {
        let mut file = Self::default();
        let mut by_subject = BTreeMap::new();
        for service in services {
            let Some(certificate) = &service.certificate else { continue };
            let name = format!("{} on {} at {}", service.kind, escape(&service.host), service.address);
            let Some(root) = &certificate.root else {
                file.notes.push(format!("{name} is left out: its certificate is from an authority"));
                continue;
            };
            if cairn_reload::bare_subject(root).is_some_and(|it| *by_subject.entry(it).or_insert(root) != root) {
                file.problems.push(format!(
                    "OpenSSL will not trust {name}, because another certificate has the same subject; replace {} \
                     there, or delete it if it was generated",
                    escape(&certificate.path)
                ));
            }
            if !file.pem.contains(root) {
                write!(file.pem, "# {name}\n{root}").expect("a string takes any text");
            }
        }
        if file.pem.is_empty() {
            file.problems.push("no service has a self-signed certificate".to_owned());
        }
        file
    }
}
