//! The places to which feeds go. Only an operator names them, so no user can aim a gateway at an address.

use super::rules_of;
use crate::catalog::{Catalog, View};
use cairn_macros::boxed;
use cairn_records::s3::ENDPOINTS;
use cairn_service::{Error, Record};
use cairn_types::name::NameRule;
use cairn_wire::mds::MdsError;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use utoipa::ToSchema;

/// Each takes threads and memory in every gateway.
const ENDPOINTS_MAX: usize = 1000;

/// What an endpoint receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = S3EndpointKind)]
pub enum EndpointKind {
    /// A bucket of an S3 service, which receives objects.
    Bucket,
    /// It receives events.
    Webhook,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub name: String,
    pub kind: EndpointKind,
    pub url: String,
    /// The ids of the users whose buckets may use it.
    pub users: Vec<String>,
    pub region: Option<String>,
    pub access_key: Option<String>,
    /// The secret key of a bucket, or the bearer token of a webhook.
    pub secret: Option<String>,
    pub ca_certificate: Option<String>,
    pub virtual_host: bool,
}

impl Record for Endpoint {}

/// The settings of an endpoint. An absent field stays as it is, and an empty text removes one.
#[derive(Clone, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = S3EndpointSettings)]
pub struct EndpointChange {
    /// `https://HOST/BUCKET` for a bucket, or the URL of a webhook.
    #[schema(example = "https://hooks.example.com/s3")]
    pub url: Option<String>,
    /// The names of the S3 users whose buckets may use it.
    pub users: Option<Vec<String>>,
    /// The region of a bucket. Default: us-east-1.
    pub region: Option<String>,
    /// The access key of a bucket.
    pub access_key: Option<String>,
    /// The secret key of a bucket, or the bearer token of a webhook.
    pub secret: Option<String>,
    /// Certificates in PEM to trust in place of the public authorities.
    pub ca_certificate: Option<String>,
    /// Puts the bucket into the host name of requests, instead of their path.
    pub virtual_host: Option<bool>,
}

/// A destination of replication, or a webhook.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = S3Endpoint)]
pub struct EndpointInfo {
    /// The name.
    pub name: String,
    /// What it receives.
    pub kind: EndpointKind,
    /// Its URL. That of a webhook ends after the host, because the rest may be a secret.
    pub url: String,
    /// The ARN by which a rule of Amazon's API selects it.
    pub arn: String,
    /// The names of the S3 users whose buckets may use it.
    pub users: Vec<String>,
    /// The names of the buckets that use it.
    pub buckets: Vec<String>,
    /// The region of a bucket.
    pub region: Option<String>,
    /// The access key of a bucket.
    pub access_key: Option<String>,
}

impl EndpointKind {
    pub fn arn(self, name: &str) -> String {
        match self {
            Self::Bucket => format!("arn:aws:s3:::{name}"),
            Self::Webhook => format!("arn:aws:sqs:::{name}"),
        }
    }
}

impl Endpoint {
    fn shown_url(&self) -> String {
        match self.kind {
            EndpointKind::Bucket => self.url.clone(),
            EndpointKind::Webhook => {
                let origin = self.url.split(['?', '#']).next().unwrap_or_default();
                origin.split('/').take(3).collect::<Vec<_>>().join("/")
            }
        }
    }

    async fn changed(mut self, change: &EndpointChange, view: &View) -> Result<Self, Error> {
        let text = |new: &Option<String>, old: Option<String>| new.clone().or(old).filter(|it| !it.is_empty());
        if let Some(names) = &change.users {
            let users = view.users().await?;
            self.users.clear();
            for name in names {
                let user = users.iter().find(|user| user.name == *name);
                self.users.push(user.ok_or_else(|| MdsError::NotFound(format!("S3 user `{name}`")))?.id.clone());
            }
        }
        Ok(Self {
            url: change.url.clone().unwrap_or(self.url),
            region: text(&change.region, self.region),
            access_key: text(&change.access_key, self.access_key),
            secret: text(&change.secret, self.secret),
            ca_certificate: text(&change.ca_certificate, self.ca_certificate),
            virtual_host: change.virtual_host.unwrap_or(self.virtual_host),
            ..self
        })
    }

    async fn buckets(&self, view: &View) -> Result<Vec<String>, Error> {
        let mut names = Vec::new();
        for bucket in view.buckets().await?.iter() {
            if rules_of(bucket, self.kind).iter().any(|rule| rule.endpoint == self.name) {
                names.push(bucket.name.clone());
            }
        }
        Ok(names)
    }

    async fn refuse_in_use(&self, view: &View, what: &str) -> Result<(), Error> {
        let Some(bucket) = self.buckets(view).await?.pop() else { return Ok(()) };
        let name = &self.name;
        let advice = format!("run `cairn s3 feed delete {bucket} {name}` before you {what}");
        Err(Error::in_use(format!("bucket `{bucket}` uses endpoint `{name}`; {advice}")))
    }

    async fn info(&self, view: &View) -> Result<EndpointInfo, Error> {
        let users = view.users().await?;
        Ok(EndpointInfo {
            name: self.name.clone(),
            kind: self.kind,
            url: self.shown_url(),
            arn: self.kind.arn(&self.name),
            users: users.iter().filter(|user| self.users.contains(&user.id)).map(|user| user.name.clone()).collect(),
            buckets: self.buckets(view).await?,
            region: self.region.clone(),
            access_key: self.access_key.clone(),
        })
    }
}

impl View {
    pub async fn endpoint(&self, name: &str) -> Result<Option<Arc<Endpoint>>, Error> {
        self.get(ENDPOINTS, name).await
    }

    /// True for an endpoint that a recovery of the metadata has stopped.
    pub async fn is_endpoint_stopped(&self, name: &str) -> Result<bool, Error> {
        self.is_stopped(ENDPOINTS, name).await
    }

    pub(super) async fn existing_endpoint(&self, name: &str) -> Result<Arc<Endpoint>, Error> {
        Ok(self.endpoint(name).await?.ok_or_else(|| MdsError::NotFound(format!("S3 endpoint `{name}`")))?)
    }
}

impl Catalog {
    #[boxed]
    pub async fn list_endpoints(&self) -> Result<Vec<EndpointInfo>, Error> {
        let view = self.refresh().await?;
        let mut all = Vec::new();
        for stored in self.handle.store().list::<Endpoint>(ENDPOINTS).await? {
            all.push(stored.value.info(&view).await?);
        }
        Ok(all)
    }

    /// Creates an endpoint of the kind `new`, or changes one. `check` refuses settings that no client could use.
    #[boxed]
    pub async fn save_endpoint(
        &self,
        name: &str,
        new: Option<EndpointKind>,
        change: &EndpointChange,
        check: fn(&Endpoint) -> Result<(), MdsError>,
    ) -> Result<EndpointInfo, Error> {
        let plan = move |view: Arc<View>| async move {
            let old = match new {
                Some(kind) => self.blank_endpoint(&view, name, kind).await?,
                None => Endpoint::clone(&*view.existing_endpoint(name).await?),
            };
            let endpoint = old.clone().changed(change, &view).await?;
            check(&endpoint)?;
            // The new place would never get the objects that were sent to the old one.
            if endpoint.kind == EndpointKind::Bucket && endpoint.url != old.url && new.is_none() {
                endpoint.refuse_in_use(&view, "change its URL").await?;
            }
            let batch = self.audit.clone().put(format!("{ENDPOINTS}{name}"), &endpoint);
            Ok::<_, Error>((Some(batch), endpoint.info(&view).await?))
        };
        self.change(plan).await
    }

    async fn blank_endpoint(&self, view: &View, name: &str, kind: EndpointKind) -> Result<Endpoint, Error> {
        if !NameRule::new(63, "._-").allows(name) {
            let rule = "an endpoint name has 1 to 63 letters, digits and `._-`, and starts with a letter or digit";
            return Err(MdsError::Invalid(rule.into()).into());
        }
        if view.endpoint(name).await?.is_some() {
            return Err(MdsError::Exists(format!("S3 endpoint `{name}`")).into());
        }
        if self.handle.store().list::<Endpoint>(ENDPOINTS).await?.len() >= ENDPOINTS_MAX {
            return Err(MdsError::Refused(format!("a store has at most {ENDPOINTS_MAX} endpoints")).into());
        }
        Ok(Endpoint {
            name: name.to_owned(),
            kind,
            url: String::new(),
            users: Vec::new(),
            region: None,
            access_key: None,
            secret: None,
            ca_certificate: None,
            virtual_host: false,
        })
    }

    /// Deletes an endpoint that no bucket uses.
    #[boxed]
    pub async fn delete_endpoint(&self, name: &str) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            view.existing_endpoint(name).await?.refuse_in_use(&view, "delete it").await?;
            Ok::<_, Error>((Some(self.audit.clone().delete(format!("{ENDPOINTS}{name}"))), ()))
        };
        self.change(plan).await
    }
}
