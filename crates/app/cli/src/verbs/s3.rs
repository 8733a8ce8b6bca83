//! `cairn s3`: the users, keys and buckets of the object store.

mod feeds;
mod folders;
mod keys;
mod objects;
mod properties;
mod serve;
mod settings;
mod website;

pub use keys::NewKeyArgs;

use crate::confirm;
use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::print_table;
use crate::thing::Thing;
use crate::thing::with_field;
use crate::units::format_time;
use anyhow::Result;
use cairn_admin::protection::Protection;
use cairn_command::facts::{Destroys, Facts};
pub use cairn_command::operations::with_catalog;
use cairn_objects::Scheme;
use cairn_objects::admin::{BucketInfo, Credentials, KeyInfo, QuotaChange, Status, UserChange, UserInfo};
use cairn_objects::catalog::{Catalog, Quota, RateLimits};
use cairn_objects::model::Versioning;
use cairn_types::{InodeId, Redundancy, Timestamp};
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::compression::Compression;
use cairn_wire::mds::stripes::Encoding;
use clap::{Args, Subcommand};

const KEY: Thing = Thing::new("s3 key", "access key").by(&["access_key"]).listed(&[
    ("ACCESS KEY", "access_key"),
    ("USER", "user"),
    ("CREATED", "created"),
    ("EXPIRES", "expires"),
]);

/// Commands for S3 object storage.
#[derive(Subcommand, Debug)]
pub enum S3Command {
    /// Runs a gateway. Any number may run, and each serves all buckets.
    #[command(add = Facts::DAEMON)]
    Serve(serve::ServeArgs),
    /// Shows the gateways, their shards and the sums of the store.
    #[command(add = Facts::READS)]
    Status,
    /// Sets how objects are stored, the access log or the hosts of websites. Objects are converted while in use.
    #[command(group(clap::ArgGroup::new("scheme").required(true)))]
    #[command(add = Facts::changes("PATCH /s3", Destroys::Nothing))]
    Set {
        /// Erasure coding with M data and N parity shards, such as 3+2. It needs M+N failure domains and an agent.
        #[arg(long, value_name = "M+N", group = "scheme")]
        encoding: Option<Encoding>,
        /// Number of replicas, optionally with the minimum needed for writes: 3 or 3:2.
        #[arg(long, group = "scheme")]
        replicas: Option<Redundancy>,
        /// Compresses objects once they rest: zstd or none. It needs an agent.
        #[arg(long, value_name = "METHOD", group = "scheme")]
        compression: Option<Compression>,
        /// Whether each gateway logs its requests to a file on its host.
        #[arg(long, value_name = "SWITCH", group = "scheme", value_parser = ["on", "off"])]
        access_log: Option<String>,
        /// Serves each bucket's website as `BUCKET.DOMAIN` for `*.DOMAIN`. Another name serves the bucket so named.
        #[arg(long, value_name = "HOST", group = "scheme")]
        add_website_host: Option<String>,
        /// Stops serving websites under this name.
        #[arg(long, value_name = "HOST", group = "scheme")]
        remove_website_host: Option<String>,
    },
    /// Raises the number of shards, so that more gateways have one. They split one at a time while they are in use.
    #[command(add = Facts::changes("PATCH /s3", Destroys::Nothing))]
    Split {
        /// Number of shards to have, at most 128. Twice, four times or eight times the first number spreads evenly.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(cairn_objects::catalog::SHARDS_MAX)))]
        shards: u16,
    },
    /// Manages S3 users.
    #[command(subcommand)]
    User(UserCommand),
    /// Manages the access keys of S3 users.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Manages buckets.
    #[command(subcommand)]
    Bucket(BucketCommand),
    /// Lists, copies, deletes and shares objects, with the rights of the bucket's owner. A gateway must run.
    #[command(subcommand)]
    Object(objects::ObjectCommand),
    /// Manages the destinations of replication, and the webhooks for events.
    #[command(subcommand)]
    Endpoint(feeds::EndpointCommand),
    /// Replicates buckets to endpoints, or sends their events there.
    #[command(subcommand)]
    Feed(feeds::FeedCommand),
}

/// Limits of a user or bucket.
#[derive(Args, Clone, Copy, Debug)]
pub struct QuotaArgs {
    /// Most bytes, such as 100G; 0 removes the limit.
    #[arg(long, value_name = "SIZE", value_parser = crate::units::quota)]
    max_size: Option<u64>,
    /// Most objects; 0 removes the limit.
    #[arg(long, value_name = "COUNT", value_parser = crate::units::count)]
    max_objects: Option<u64>,
}

impl From<QuotaArgs> for QuotaChange {
    fn from(args: QuotaArgs) -> Self {
        Self { bytes: args.max_size, objects: args.max_objects }
    }
}

/// Names a user.
#[derive(Args, Debug)]
pub struct UserName {
    /// The name of the user.
    user: String,
}

/// Commands for S3 users.
#[derive(Subcommand, Debug)]
pub enum UserCommand {
    /// Creates a user and prints a key pair. The secret key is not shown again.
    #[command(add = Facts::changes("POST /s3/users", Destroys::Nothing))]
    Create {
        /// The name of the user.
        user: String,
        /// An email address by which access control lists can name the user.
        #[arg(long)]
        email: Option<String>,
        /// The id that the user had in a lost cluster, by which restored grants and bucket policies name the user.
        #[arg(long)]
        id: Option<String>,
        /// The project whose quota and bill include the user's buckets.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
        /// A key pair to import.
        #[command(flatten)]
        pair: keys::PairArgs,
        /// The limits.
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Lists the users with their usage.
    #[command(add = Facts::READS)]
    List {
        /// Only those of this project.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
    },
    /// Shows a user with keys, buckets and usage.
    #[command(add = Facts::READS)]
    Show(UserName),
    /// Sets the limits for the sum of a user's buckets, and for the user's requests.
    #[command(add = Facts::changes("PATCH /s3/users/{name}", Destroys::Nothing))]
    Set {
        /// The name of the user.
        user: String,
        /// The limits.
        #[command(flatten)]
        quota: QuotaArgs,
        /// Most requests per second, over all gateways; 0 removes the limit.
        #[arg(long, value_name = "COUNT", value_parser = crate::units::count)]
        request_limit: Option<u64>,
        /// Most bytes per second for uploads and downloads together, at least 1M; 0 removes the limit.
        #[arg(long, value_name = "RATE", value_parser = crate::units::rate)]
        bandwidth_limit: Option<u64>,
        /// Moves the user, with the buckets, into this project; '' takes the user out.
        #[arg(long, value_name = "NAME")]
        project: Option<String>,
    },
    /// Refuses the user's keys from now on. The buckets stay.
    #[command(add = Facts::changes("PATCH /s3/users/{name}", Destroys::Nothing))]
    Disable(UserName),
    /// Accepts the keys of a disabled user again.
    #[command(add = Facts::changes("PATCH /s3/users/{name}", Destroys::Nothing))]
    Enable(UserName),
    /// Deletes a user who owns no bucket.
    #[command(add = Facts::changes("DELETE /s3/users/{name}", Destroys::Nothing))]
    Delete(UserName),
}

/// Commands for access keys.
#[derive(Subcommand, Debug)]
pub enum KeyCommand {
    /// Lists the access keys.
    #[command(add = Facts::READS)]
    List,
    /// Shows one access key.
    #[command(add = Facts::READS)]
    Show {
        /// The access key.
        #[arg(value_name = "KEY")]
        access_key: String,
    },

    /// Gives a user another key pair and prints it. It may be imported, limited or expiring.
    #[command(add = Facts::changes("POST /s3/keys", Destroys::Nothing))]
    Create(keys::NewKeyArgs),
    /// Revokes a key pair.
    #[command(add = Facts::changes("DELETE /s3/keys/{access_key}", Destroys::Nothing))]
    Delete {
        /// The access key.
        access_key: String,
    },
}

/// Commands for buckets.
#[derive(Subcommand, Debug)]
pub enum BucketCommand {
    /// Creates a private bucket for a user.
    #[command(add = Facts::changes("POST /s3/buckets", Destroys::Nothing))]
    Create {
        /// The name of the bucket.
        bucket: String,
        /// The user who owns it.
        #[arg(long, value_name = "USER")]
        owner: String,
        /// Keeps old versions of objects.
        #[arg(long)]
        versioned: bool,
        /// The limits.
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Lists the buckets with their usage.
    #[command(add = Facts::READS)]
    List {
        /// Only those of this user.
        #[arg(long, value_name = "USER")]
        owner: Option<String>,
    },
    /// Shows a bucket.
    #[command(add = Facts::READS)]
    Show {
        /// The name of the bucket.
        bucket: String,
    },
    /// Gives a bucket and the objects of its owner to another user.
    #[command(add = Facts::changes("PATCH /s3/buckets/{name}", Destroys::Nothing))]
    SetOwner {
        /// The name of the bucket.
        bucket: String,
        /// The name of the new owner.
        user: String,
    },
    /// Sets the limits of a bucket.
    #[command(add = Facts::changes("PATCH /s3/buckets/{name}", Destroys::Nothing))]
    Set {
        /// The name of the bucket.
        bucket: String,
        /// The limits.
        #[command(flatten)]
        quota: QuotaArgs,
    },
    /// Its versioning, lifecycle rules and policy.
    #[command(flatten)]
    Settings(settings::SettingsCommand),
    /// Deletes a bucket with all its objects, versions and uploads. It is refused while a version is locked.
    #[command(add = Facts::changes("DELETE /s3/buckets/{name}", Destroys::More))]
    Delete {
        /// The name of the bucket.
        bucket: String,
        /// Does not ask for confirmation.
        #[arg(long, short)]
        yes: bool,
    },
}

/// Runs one of them.
pub fn run(context: &Context, command: &S3Command) -> Result<Report> {
    match command {
        S3Command::Serve(args) => serve::run(context, args).map(Report::from),
        S3Command::Status => Ok(Report::new(with_catalog(context, async |it| it.status().await)?, print_status)),
        S3Command::Split { shards } => change_store(context, async |it| it.set_shards(*shards).await),
        S3Command::Set { access_log: Some(switch), .. } => {
            change_store(context, async |it| it.set_access_log(switch == "on").await)
        }
        S3Command::Set { compression: Some(compression), .. } => {
            change_store(context, async |it| it.set_compression(*compression).await)
        }
        S3Command::Set { add_website_host: Some(host), .. } => {
            change_store(context, async |it| it.add_website_host(host).await)
        }
        S3Command::Set { remove_website_host: Some(host), .. } => {
            change_store(context, async |it| it.remove_website_host(host).await)
        }
        S3Command::Set { encoding, replicas, .. } => {
            let scheme = encoding.map(Scheme::Encoding).or(replicas.map(Scheme::Replicas)).expect("clap requires one");
            let root = context.block_on(async |client| Ok(Protection::of_inode(&client, InodeId::ROOT).await?))?;
            let set = async |it: &Catalog| {
                let before = root.with(&scheme_of(&it.status().await?));
                it.set_scheme(scheme).await?;
                let status = it.status().await?;
                super::volume::warn(root.with(&scheme_of(&status)).warnings(before, "the S3 store"));
                Ok(status)
            };
            Ok(Report::new(with_catalog(context, set)?, print_status))
        }
        S3Command::User(command) => user(context, command),
        S3Command::Key(KeyCommand::List) => Ok(KEY.list(access_keys(context)?)),
        S3Command::Key(KeyCommand::Show { access_key }) => KEY.show(access_keys(context)?, access_key),
        S3Command::Key(KeyCommand::Create(args)) => {
            let new = args.request()?;
            let key = with_catalog(context, async |it| it.create_key(&args.user, &new).await)?;
            Ok(Report::new(key, print_credentials))
        }
        S3Command::Key(KeyCommand::Delete { access_key }) => {
            with_catalog(context, async |it| it.revoke_key(access_key).await).map(Report::from)
        }
        S3Command::Bucket(command) => bucket(context, command),
        S3Command::Object(command) => objects::run(context, command),
        S3Command::Endpoint(command) => feeds::endpoint(context, command),
        S3Command::Feed(command) => feeds::feed(context, command),
    }
}

/// Makes a change, and shows the store.
fn change_store(
    context: &Context,
    change: impl AsyncFnOnce(&Catalog) -> Result<(), cairn_service::Error>,
) -> Result<Report> {
    let change_and_show = async |catalog: &Catalog| {
        change(catalog).await?;
        catalog.status().await
    };
    Ok(Report::new(with_catalog(context, change_and_show)?, print_status))
}

/// The keys of all users, each with the name of its user.
fn access_keys(context: &Context) -> Result<Vec<serde_json::Value>> {
    let users = with_catalog(context, async |it| it.list_users().await)?;
    Ok(users.iter().flat_map(|user| user.keys.iter().map(|key| with_field(key, "user", &user.name))).collect())
}

/// The scheme that was set for the store.
fn scheme_of(status: &Status) -> Settings {
    let redundancy = status.replicas.as_ref().and_then(|it| it.parse().ok());
    Settings { redundancy, encoding: status.encoding.as_ref().and_then(|it| it.parse().ok()), ..Settings::default() }
}

fn checked(quota: QuotaArgs) -> Result<QuotaChange> {
    quota.max_size.or(quota.max_objects).map(|_| quota.into()).ok_or_else(|| usage("give --max-size or --max-objects"))
}

fn user(context: &Context, command: &UserCommand) -> Result<Report> {
    let update = |user: &str, change: UserChange| {
        with_catalog(context, async |it| it.update_user(user, change).await).map(Report::from)
    };
    match command {
        UserCommand::Create { user, email, id, project, pair, quota } => {
            let key = pair.request()?.build()?;
            let create = async |it: &Catalog| {
                it.check_project(project.as_deref()).await?;
                let created =
                    it.create_user_with_id(user, id.as_deref(), email.as_deref(), (*quota).into(), key).await?;
                if let Some(project) = project {
                    it.set_project(user, project).await?;
                }
                Ok(created)
            };
            Ok(Report::new(with_catalog(context, create)?, print_credentials))
        }
        UserCommand::List { project } => {
            let mut users = with_catalog(context, async |it| it.list_users().await)?;
            users.retain(|user| project.is_none() || user.project == *project);
            Ok(Report::new(users, print_users))
        }
        UserCommand::Show(UserName { user }) => {
            Ok(Report::new(with_catalog(context, async |it| it.user_info(user).await)?, print_user))
        }
        UserCommand::Set { user, quota, request_limit, bandwidth_limit, project } => {
            if let Some(project) = project {
                with_catalog(context, async |it| it.set_project(user, project).await)?;
            } else if quota.max_size.or(quota.max_objects).or(*request_limit).or(*bandwidth_limit).is_none() {
                return Err(usage(
                    "give --max-size or --max-objects, or --request-limit or --bandwidth-limit, or --project",
                ));
            }
            let quota = (*quota).into();
            let change = UserChange { disabled: None, quota, requests: *request_limit, bandwidth: *bandwidth_limit };
            update(user, change)
        }
        UserCommand::Disable(UserName { user }) => {
            update(user, UserChange { disabled: Some(true), ..UserChange::default() })
        }
        UserCommand::Enable(UserName { user }) => {
            update(user, UserChange { disabled: Some(false), ..UserChange::default() })
        }
        UserCommand::Delete(UserName { user }) => {
            with_catalog(context, async |it| it.delete_user(user, None).await).map(Report::from)
        }
    }
}

fn bucket(context: &Context, command: &BucketCommand) -> Result<Report> {
    let info = |bucket: &str| with_catalog(context, async |it| it.bucket_info(bucket).await);
    match command {
        BucketCommand::Create { bucket, owner, versioned, quota } => {
            let create = async |it: &Catalog| it.create_bucket_for(owner, bucket, *versioned, (*quota).into()).await;
            Ok(Report::new(with_catalog(context, create)?, print_bucket))
        }
        BucketCommand::List { owner } => {
            Ok(Report::new(with_catalog(context, async |it| it.list_buckets(owner.as_deref()).await)?, print_buckets))
        }
        BucketCommand::Show { bucket } => Ok(Report::new(info(bucket)?, print_bucket)),
        BucketCommand::SetOwner { bucket, user } => {
            let give = async |it: &Catalog| it.configure_bucket(bucket, Some(user), QuotaChange::default()).await;
            with_catalog(context, give).map(Report::from)
        }
        BucketCommand::Set { bucket, quota } => {
            let quota = checked(*quota)?;
            let limit = async |it: &Catalog| it.configure_bucket(bucket, None, quota).await;
            with_catalog(context, limit).map(Report::from)
        }
        BucketCommand::Settings(command) => settings::run(context, command),
        BucketCommand::Delete { bucket, yes } => {
            let BucketInfo { id, owner, .. } = info(bucket)?;
            confirm::on_terminal(*yes, &format!("this deletes bucket {bucket} of {owner}"))?;
            confirm::with_consent(*yes, |consent| {
                objects::with_bucket(context, bucket, async |it| Ok(it.delete_bucket(Some(&id), consent).await?.into()))
            })
            .map_err(confirm::as_usage)
        }
    }
}

fn quota_text(quota: Quota) -> String {
    let limits = [quota.bytes.map(size_text), quota.objects.map(|count| format!("{count} objects"))];
    list_text(limits.into_iter().flatten())
}

fn limits_text(limits: RateLimits) -> String {
    let requests = limits.requests.map(|count| format!("{count} requests/s"));
    let bandwidth = limits.bandwidth.map(|bytes| format!("{}/s", size_text(bytes)));
    list_text([requests, bandwidth].into_iter().flatten())
}

fn list_text(items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().reduce(|all, item| format!("{all}, {item}")).unwrap_or_else(|| "-".to_owned())
}

fn size_text(bytes: u64) -> String {
    cairn_types::format_size(bytes).to_string()
}

fn time_text(seconds: u64) -> String {
    format_time(Timestamp::from_secs(seconds))
}

fn versioning_text(versioning: Versioning) -> String {
    format!("{versioning:?}").to_lowercase()
}

fn state_text(user: &UserInfo) -> &'static str {
    if user.disabled { "disabled" } else { "enabled" }
}

fn key_text(key: &KeyInfo) -> String {
    let until = key.expires.map(|time| format!(" until {}", time_text(time))).unwrap_or_default();
    let limited = if key.policy.is_some() { ", limited" } else { "" };
    format!("{} (since {}{until}{limited})", key.access_key, time_text(key.created))
}

fn print_fields<const N: usize>(fields: [(&str, String); N]) {
    fields.iter().for_each(|(name, value)| println!("{name:<11} {value}"));
}

fn print_credentials(Credentials { user, user_id, access_key, secret_key }: Credentials) {
    print_fields([("user", user), ("id", user_id), ("access key", access_key), ("secret key", secret_key)]);
}

fn print_users(users: Vec<UserInfo>) {
    let row = |user: UserInfo| {
        let state = state_text(&user).to_owned();
        let keys = user.keys.len();
        let buckets = user.buckets.len();
        let objects = user.usage.objects;
        let size = size_text(user.usage.bytes);
        let quota = quota_text(user.quota);
        [
            user.name,
            state,
            keys.to_string(),
            buckets.to_string(),
            objects.to_string(),
            size,
            quota,
            limits_text(user.limits),
        ]
    };
    print_table(["NAME", "STATE", "KEYS", "BUCKETS", "OBJECTS", "SIZE", "QUOTA", "LIMITS"], users.into_iter().map(row));
}

fn print_user(user: UserInfo) {
    print_fields([
        ("name", user.name.clone()),
        ("id", user.id.clone()),
        ("state", state_text(&user).to_owned()),
        ("email", list_text(user.email)),
        ("created", time_text(user.created)),
        ("keys", list_text(user.keys.iter().map(key_text))),
        ("buckets", list_text(user.buckets)),
        ("objects", user.usage.objects.to_string()),
        ("size", size_text(user.usage.bytes)),
        ("quota", quota_text(user.quota)),
        ("limits", limits_text(user.limits)),
    ]);
}

fn print_buckets(buckets: Vec<BucketInfo>) {
    let row = |BucketInfo { name, owner, versioning, usage, quota, .. }| {
        [name, owner, versioning_text(versioning), usage.objects.to_string(), size_text(usage.bytes), quota_text(quota)]
    };
    print_table(["NAME", "OWNER", "VERSIONING", "OBJECTS", "SIZE", "QUOTA"], buckets.into_iter().map(row));
}

fn print_bucket(bucket: BucketInfo) {
    print_fields([
        ("name", bucket.name),
        ("owner", bucket.owner),
        ("created", time_text(bucket.created)),
        ("versioning", versioning_text(bucket.versioning)),
        ("grants", list_text(bucket.grants)),
        ("configured", list_text(bucket.configured)),
        ("objects", bucket.usage.objects.to_string()),
        ("size", size_text(bucket.usage.bytes)),
        ("quota", quota_text(bucket.quota)),
    ]);
}

fn print_status(status: Status) {
    let shards = match status.shards {
        0 => "none yet; the first bucket creates them".to_owned(),
        all if all < status.shards_wanted => {
            format!("{} of {all} served; splitting to {}", status.shards_served, status.shards_wanted)
        }
        all => format!("{} of {all} served", status.shards_served),
    };
    let scheme = match (&status.encoding, &status.replicas) {
        (Some(encoding), _) => format!("encoding={encoding}"),
        (_, Some(replicas)) => format!("replicas={replicas}"),
        _ => "the default for volumes".to_owned(),
    };
    let converting = match status.shards_converting {
        0 => String::new(),
        count => format!("; {count} of {} shards are converting", status.shards),
    };
    print_fields([
        ("shards", shards),
        ("redundancy", scheme + &converting),
        ("compression", status.compression.to_owned()),
        ("users", status.users.to_string()),
        ("buckets", status.buckets.to_string()),
        ("objects", status.usage.objects.to_string()),
        ("size", size_text(status.usage.bytes)),
        ("access log", if status.access_log { "on" } else { "off" }.to_owned()),
        ("websites", list_text(status.website_hosts)),
    ]);
    println!();
    if status.gateways.is_empty() {
        return println!("No gateway is running; start one with `cairn s3 serve`.");
    }
    let rows = status.gateways.iter().map(|gateway| {
        [gateway.endpoint.to_string(), gateway.host.clone(), list_text(gateway.shards.iter().map(u16::to_string))]
    });
    print_table(["GATEWAY", "HOST", "SHARDS"], rows);
}
