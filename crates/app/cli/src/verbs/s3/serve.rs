//! `cairn s3 serve`. The shards run on the client's thread, and HTTP on a runtime of its own.

use crate::context::{Context, block_on_config};
use crate::exit::usage;
use anyhow::{Context as _, Result};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_listen::Tls;
use cairn_objects::catalog::SHARDS_MAX;
use cairn_objects::{Node, NodeOptions};
use cairn_service::Local;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::Args;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

const PORT_DEFAULT: u16 = 9000;

/// Options of `s3 serve`.
#[derive(Args, Debug)]
pub struct ServeArgs {
    /// Address to listen on, `IP[:PORT]`. Any address but loopback needs TLS or --insecure-no-tls.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9000")]
    listen: String,
    /// Also serves each bucket as the host `BUCKET.DOMAIN`. May be repeated.
    #[arg(long, value_parser = domain)]
    domain: Vec<String>,
    /// Certificate chain for HTTPS, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serves plain HTTP beyond loopback, so that objects cross the network unencrypted.
    #[arg(long, conflicts_with = "tls_cert")]
    insecure_no_tls: bool,
    /// Address at which the other gateways reach this one, `IP[:PORT]`. Default: the address that leads to the metadata
    /// servers, and one of the cluster's forwarding ports.
    #[arg(long, value_name = "ADDR")]
    link: Option<String>,
    /// Number of shards, if this gateway creates the store with its first bucket. `s3 split` raises it later.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=i64::from(SHARDS_MAX)))]
    shards: u16,
    /// Template for the volumes of the store, if this gateway creates it.
    #[arg(long, value_name = "NAME")]
    template: Option<String>,
    /// Encrypts the store with this key, if it does not exist yet; see `cairn key`. Default: the key of the root
    /// directory. With `none`, it is not encrypted.
    #[arg(long, value_name = "KEY")]
    encrypt: Option<String>,
    /// File for the log that `s3 set --access-log` switches on. Default: `s3/access-IP-PORT.log` in /var/log/cairn, or
    /// without root in ~/.local/state/cairn.
    #[arg(long, value_name = "FILE")]
    access_log_file: Option<PathBuf>,
    /// Length of a day in lifecycle rules, in seconds, for tests.
    #[arg(long, hide = true, default_value_t = 86_400, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    lifecycle_day: u64,
}

fn domain(text: &str) -> Result<String, String> {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if text.split('.').all(is_label) { Ok(text.to_owned()) } else { Err("give a host name without a port".into()) }
}

fn default_access_log(addr: SocketAddr) -> PathBuf {
    let home = std::env::home_dir().filter(|_| !nix::unistd::geteuid().is_root());
    let dir = home.map_or_else(|| "/var/log/cairn".into(), |home| home.join(".local/state/cairn"));
    dir.join(format!("s3/access-{}-{}.log", addr.ip(), addr.port()))
}

async fn revoked(client: &LocalClient) -> MdsError {
    loop {
        if let Some(session) = client.revoked() {
            return MdsError::SessionRevoked(session);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

pub fn run(context: &Context, args: &ServeArgs) -> Result<()> {
    let addr = crate::address::listen(&args.listen, PORT_DEFAULT)?;
    let tls =
        args.tls_cert.as_deref().zip(args.tls_key.as_deref()).map(|(cert, key)| Tls::load(cert, key)).transpose()?;
    let is_exposed = tls.is_none() && !addr.ip().to_canonical().is_loopback();
    if is_exposed && !args.insecure_no_tls {
        return Err(usage(format!(
            "--listen {addr}: without TLS, objects would cross the network unencrypted. Give --tls-cert and --tls-key, \
             or --insecure-no-tls; `cairn service create s3` generates a certificate"
        )));
    }
    let mut config = context.client_config(SessionKind::Client, "s3")?;
    let link = match &args.link {
        Some(text) => crate::address::advertised(text, 0)?,
        None => SocketAddr::new(context.own_ip()?, 0),
    };
    if link.ip().is_unspecified() {
        return Err(usage("--link needs an address that other hosts can connect to"));
    }
    let own_link = (link.port() != 0).then(|| cairn_env_real::networks::listen(link)).transpose();
    let own_link = own_link.with_context(|| format!("listen on {link}"))?;
    let listener = TcpListener::bind(addr).with_context(|| format!("listen on {addr}"))?;
    let endpoint = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    config.purpose = format!("s3 {endpoint}");
    let http = tokio::runtime::Builder::new_multi_thread().thread_name("s3-http").enable_all().build();
    let http = http.context("start the runtime")?;
    let options = cairn_s3::Options {
        domains: args.domain.clone(),
        tls,
        lifecycle_day: Duration::from_secs(args.lifecycle_day),
        access_log: args.access_log_file.clone().unwrap_or(default_access_log(listener.local_addr()?)),
    };
    let outcome = block_on_config(config.clone(), async |client| {
        let mut signal = std::pin::pin!(crate::verbs::nbd::stop_signal());
        // The first poll installs the handlers.
        if let std::task::Poll::Ready(outcome) = futures::poll!(&mut signal) {
            return outcome;
        }
        if is_exposed {
            let store = cairn_service::Handle::attach(&client, &cairn_export::attach(&client)).store();
            crate::verbs::hardening::warn(&store, cairn_admin::hardening::UnsafeSetting::S3_HTTP).await;
        }
        let local = Local { client: client.clone(), cluster: cairn_export::attach(&client) };
        if let Some(name) = &args.template
            && !local.cluster.templates().await?.iter().any(|(other, _)| other == name)
        {
            return Err(MdsError::NotFound(format!("template `{name}`")).into());
        }
        cairn_admin::keys::prepare_s3(&local, args.encrypt.as_deref()).await?;

        let link = match own_link {
            Some(link) => link,
            None => cairn_target::ForwardPorts::of(&client).await?.bind(link.ip())?,
        };
        let template = args.template.clone();
        let is_plain = args.encrypt.as_deref() == Some(cairn_admin::inheritance::NO_KEY);
        let node = Node::start(
            &local,
            &config,
            NodeOptions { link, endpoint: endpoint.clone(), shards: args.shards, template, is_plain },
        )
        .await?;
        let store = node.objects().catalog().handle().store();
        tokio::task::spawn_local(cairn_service::duty::publish(store.clone(), "s3"));
        cairn_env_real::spawn_local(cairn_alerts::announce(store, "s3", listener.local_addr()?));
        let feeds = http.spawn(cairn_feeds::run(node.objects()));
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let mut server = http.spawn(cairn_s3::serve(node.objects(), listener, options, async { _ = stopped.await }));
        eprintln!("the S3 gateway of cluster {} listens on {endpoint}", context.name()?);
        crate::readiness::report_serving();
        let outcome = tokio::select! {
            outcome = signal => outcome,
            error = revoked(&client) => Err(error.into()),
            () = cairn_objects::billing::BUCKETS.run(&local) => unreachable!("a duty never ends"),
            served = &mut server => return Ok(served??),
        };
        drop(stop);
        feeds.abort();
        let served = server.await;
        node.stop().await;
        outcome.and(Ok(served??))
    });
    http.shutdown_background();
    outcome
}
