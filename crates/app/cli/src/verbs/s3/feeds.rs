//! The commands for the replication and the events of buckets.

use super::with_catalog;
use crate::context::Context;
use crate::exit::usage;
use crate::input;
use crate::report::Report;
use crate::thing::Thing;
use anyhow::Result;
use cairn_command::facts::{Destroys, Facts, Mark};
use cairn_objects::feeds::{EndpointChange, EndpointKind, FeedChange};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::path::PathBuf;

const ENDPOINT: Thing = Thing::new("s3 endpoint", "S3 endpoint").listed(&[
    ("NAME", "name"),
    ("KIND", "kind"),
    ("URL", "url"),
    ("USERS", "users"),
    ("BUCKETS", "buckets"),
]);
const FEED: Thing = Thing::new("s3 feed", "feed").by(&["bucket"]).shared().listed(&[
    ("BUCKET", "bucket"),
    ("ENDPOINT", "endpoint"),
    ("KIND", "kind"),
    ("STATE", "state"),
    ("PENDING", "pending"),
    ("LAG", "lag_seconds"),
    ("REFUSED", "refused"),
    ("ERROR", "error"),
]);

/// The settings of an endpoint. A secret is no argument, because other users of the host can see those.
#[derive(Args, Debug)]
pub struct EndpointArgs {
    /// The S3 users whose buckets may use it, separated by commas.
    #[arg(long, value_name = "USERS", value_delimiter = ',')]
    users: Option<Vec<String>>,
    /// The region of a bucket. Default: us-east-1.
    #[arg(long)]
    region: Option<String>,
    /// The access key of a bucket.
    #[arg(long, value_name = "KEY", requires = "secret_file")]
    access_key: Option<String>,
    /// File with the secret key of a bucket, or the bearer token of a webhook; `-` is the standard input.
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// File with the certificates to trust in place of the public authorities. One may be the service's own.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Puts the bucket into the host name of requests, instead of their path.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    virtual_host: Option<bool>,
}

/// Commands for endpoints.
#[derive(Subcommand, Debug)]
pub enum EndpointCommand {
    /// Names a bucket of another S3 service, or a webhook, and the users who may send to it.
    #[command(add = Facts::changes("POST /s3/endpoints", Destroys::Nothing))]
    Create {
        /// The name of the endpoint.
        name: String,
        /// A bucket receives objects, and a webhook receives events.
        #[arg(value_parser = ["bucket", "webhook"])]
        kind: String,
        /// `https://HOST/BUCKET`, or the URL of the webhook.
        #[arg(long, requires = "users", add = Mark::Secret)]
        url: String,
        #[command(flatten)]
        settings: EndpointArgs,
    },
    /// Changes the given settings of an endpoint.
    #[command(add = Facts::changes("PATCH /s3/endpoints/{name}", Destroys::Nothing))]
    Set {
        /// The name of the endpoint.
        name: String,
        /// Its new URL. That of a bucket cannot change while it is in use.
        #[arg(long, add = Mark::Secret)]
        url: Option<String>,
        #[command(flatten)]
        settings: EndpointArgs,
    },
    /// Lists the endpoints.
    #[command(add = Facts::READS)]
    List,
    /// Shows one endpoint.
    #[command(add = Facts::READS)]
    Show {
        /// The name of the endpoint.
        name: String,
    },
    /// Forgets an endpoint that no bucket uses.
    #[command(add = Facts::changes("DELETE /s3/endpoints/{name}", Destroys::Nothing))]
    Delete {
        /// The name of the endpoint.
        name: String,
    },
}

/// Commands for feeds.
#[derive(Subcommand, Debug)]
pub enum FeedCommand {
    /// Replicates a bucket with its existing objects, or sends its events. It replaces the rules for that endpoint.
    #[command(add = Facts::changes("PUT /s3/buckets/{name}/feeds/{endpoint}", Destroys::Nothing))]
    Set {
        /// The name of the bucket.
        bucket: String,
        /// The name of the endpoint.
        endpoint: String,
        /// Only keys that start with this.
        #[arg(long)]
        prefix: Option<String>,
        /// For a webhook: only keys that end with this.
        #[arg(long)]
        suffix: Option<String>,
        /// For a bucket: deleting an object also deletes it at the destination.
        #[arg(long)]
        deletes: bool,
        /// For a webhook: events, separated by commas. Default: `s3:ObjectCreated:*,s3:ObjectRemoved:*`.
        #[arg(long, value_name = "EVENTS", value_delimiter = ',')]
        events: Option<Vec<String>>,
    },
    /// Lists the feeds with their lag and their errors.
    #[command(add = Facts::READS)]
    List,
    /// Shows the feeds of one bucket.
    #[command(add = Facts::READS)]
    Show {
        /// The name of the bucket.
        bucket: String,
    },
    /// Ends a feed. What was sent stays at the endpoint, and what waits is not sent.
    #[command(add = Facts::changes("DELETE /s3/buckets/{name}/feeds/{endpoint}", Destroys::Nothing))]
    Delete {
        /// The name of the bucket.
        bucket: String,
        /// The name of the endpoint.
        endpoint: String,
    },
}

impl EndpointArgs {
    fn change(&self, url: Option<String>) -> Result<EndpointChange> {
        Ok(EndpointChange {
            url,
            users: self.users.clone().map(|names| names.into_iter().filter(|name| !name.is_empty()).collect()),
            region: self.region.clone(),
            access_key: self.access_key.clone(),
            secret: self.secret_file.as_deref().map(input::secret_or_none).transpose()?,
            ca_certificate: self.ca_file.as_deref().map(input::text).transpose()?,
            virtual_host: self.virtual_host,
        })
    }
}

fn values<T: serde::Serialize>(items: Vec<T>) -> Result<Vec<Value>> {
    Ok(items.into_iter().map(serde_json::to_value).collect::<Result<_, _>>()?)
}

pub fn endpoint(context: &Context, command: &EndpointCommand) -> Result<Report> {
    let all = || values(with_catalog(context, async |it| it.list_endpoints().await)?);
    let save = |name: &str, new: Option<EndpointKind>, change: EndpointChange| {
        let saved = with_catalog(context, async |it| it.save_endpoint(name, new, &change, cairn_feeds::check).await)?;
        ENDPOINT.show(values(vec![saved])?, name)
    };
    match command {
        EndpointCommand::Create { name, kind, url, settings } => {
            let kind = if kind == "bucket" { EndpointKind::Bucket } else { EndpointKind::Webhook };
            save(name, Some(kind), settings.change(Some(url.clone()))?)
        }
        EndpointCommand::Set { name, url, settings } => {
            let change = settings.change(url.clone())?;
            if change == EndpointChange::default() {
                return Err(usage("give a setting to change, such as --users"));
            }
            save(name, None, change)
        }
        EndpointCommand::List => Ok(ENDPOINT.list(all()?)),
        EndpointCommand::Show { name } => ENDPOINT.show(all()?, name),
        EndpointCommand::Delete { name } => {
            with_catalog(context, async |it| it.delete_endpoint(name).await).map(Report::from)
        }
    }
}

pub fn feed(context: &Context, command: &FeedCommand) -> Result<Report> {
    let all = || values(with_catalog(context, async |it| it.list_feeds().await)?);
    let set = |bucket: &str, endpoint: &str, change: Option<FeedChange>| {
        with_catalog(context, async |it| it.set_feed(bucket, endpoint, change).await).map(Report::from)
    };
    match command {
        FeedCommand::Set { bucket, endpoint, prefix, suffix, deletes, events } => {
            let change = FeedChange {
                prefix: prefix.clone(),
                suffix: suffix.clone(),
                deletes: Some(*deletes),
                events: events.clone(),
            };
            set(bucket, endpoint, Some(change))
        }
        FeedCommand::List => Ok(FEED.list(all()?)),
        FeedCommand::Show { bucket } => FEED.show(all()?, bucket),
        FeedCommand::Delete { bucket, endpoint } => set(bucket, endpoint, None),
    }
}
