//! Commands for the management service, its users and its tokens.

pub mod access;
pub mod sso;

use crate::context::Context;
use crate::exit::usage;
use crate::report::Report;
use crate::table::{print_rows, print_table};
use anyhow::{Context as _, Result};
use cairn_admin::access::Scope;
use cairn_admin::billing::{MonthlyUsage, Sheet, UsageRequest};
use cairn_admin::usage::TagUsage;
use cairn_client::PATIENCE_MAX;
use cairn_listen::Tls;
use cairn_service::Handle;
use cairn_types::format_size;
use cairn_wire::mds::SessionKind;
use clap::Args;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

const PORT_DEFAULT: u16 = 2580;
/// Connections that may wait to be accepted, as when all subscribers reconnect at once.
const BACKLOG: u32 = 4096;

/// Options of `usage`.
#[derive(Args, Debug)]
pub struct UsageArgs {
    /// The key of the tag, such as `customer`. Without --month, sums the present volumes by its value.
    #[arg(long, value_name = "KEY", required_unless_present_any = ["month", "project"])]
    tag: Option<String>,
    /// Only the usage of this project.
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Shows the usage of a calendar month in UTC: `YYYY-MM`, `last`, or without a value `current`.
    #[arg(long, num_args = 0..=1, default_missing_value = "current")]
    month: Option<String>,
    /// What the rows stand for; `user` and `bucket` are of S3. Default: `tag` with --tag, and otherwise `volume`.
    #[arg(long, requires = "month", value_parser = ["volume", "tag", "tier", "project", "template", "user", "bucket"])]
    by: Option<String>,
    /// Prints CSV, in bytes and byte-hours.
    #[arg(long, requires = "month")]
    csv: bool,
}

/// Options of `mgmt`.
#[derive(Args, Debug)]
pub struct MgmtArgs {
    /// Address to listen on, `IP[:PORT]`. Any address but loopback needs TLS or --insecure-no-tls.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:2580")]
    listen: String,
    /// Certificate chain for HTTPS, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate, in PEM format.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serves plain HTTP beyond loopback. Passwords and tokens then cross the network unencrypted.
    #[arg(long, conflicts_with = "tls_cert")]
    insecure_no_tls: bool,
    /// Address of a reverse proxy whose `X-Forwarded-For` header names the client; several allowed.
    #[arg(long, value_name = "IP", value_delimiter = ',')]
    trusted_proxy: Vec<IpAddr>,
    /// Prints the OpenAPI document and exits. It needs no cluster.
    #[arg(long)]
    print_openapi: bool,
}

pub fn run(context: &Context, args: &MgmtArgs) -> Result<Report> {
    if args.print_openapi {
        return Ok(Report::new(cairn_mgmt::openapi(), |document| println!("{document:#}")));
    }
    serve(context, args).map(Report::from)
}

fn serve(context: &Context, args: &MgmtArgs) -> Result<()> {
    let addr = crate::context::address(&args.listen, PORT_DEFAULT)?;
    let tls =
        args.tls_cert.as_deref().zip(args.tls_key.as_deref()).map(|(cert, key)| Tls::load(cert, key)).transpose()?;
    if tls.is_none() && !args.insecure_no_tls && !addr.ip().to_canonical().is_loopback() {
        return Err(usage(format!(
            "{addr} is not a loopback address, so passwords and tokens would cross the network unencrypted; give \
             --tls-cert and --tls-key, or --insecure-no-tls"
        )));
    }
    let mut config = context.client_config(SessionKind::Client, "mgmt")?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(worker_count()).enable_all().build();
    let runtime = runtime.context("start the runtime")?;
    let listener = runtime.block_on(async { listen(addr) }).with_context(|| format!("listen on {addr}"))?;
    let url = format!("{}://{}", if tls.is_some() { "https" } else { "http" }, listener.local_addr()?);
    config.purpose = format!("mgmt {url}");
    let handle = Handle::spawn(config.clone())?;
    eprintln!("the management service of cluster {} listens on {url}", context.name()?);
    let stop = async { drop(super::nbd::stop_signal().await) };
    let proxies = args.trusted_proxy.iter().map(IpAddr::to_canonical).collect();
    let served = runtime.block_on(cairn_mgmt::serve_behind(proxies, handle.clone(), config, listener, tls, stop));
    let closed = handle.shutdown();
    runtime.shutdown_background();
    served?;
    Ok(closed?)
}

/// The service shares its host with the data path, so it does not take a thread for every core.
fn worker_count() -> usize {
    std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 4)
}

fn listen(addr: SocketAddr) -> std::io::Result<tokio::net::TcpListener> {
    let socket = if addr.is_ipv4() { tokio::net::TcpSocket::new_v4() } else { tokio::net::TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

fn monthly_usage(context: &Context, args: &UsageArgs, month: &str) -> Result<Report> {
    if args.csv && context.json() {
        return Err(usage("give either --csv or --output json"));
    }
    let request = UsageRequest { month, by: args.by.as_deref(), tag: args.tag.as_deref(), s3_users: None };
    let scope = args.project.as_deref().map_or(Scope::ALL, Scope::of_project);
    let monthly = context.with_cluster(async |client, cluster| {
        Ok(cairn_customers::usage::monthly(&Handle::attach(client, cluster), &scope, request).await?)
    })?;
    let warning = monthly.warning();
    let note = (!monthly.is_final).then(|| format!("the usage of {} is not final", monthly.month));
    let is_csv = args.csv;
    let print = move |monthly: MonthlyUsage| {
        let sheet = Sheet::of(&monthly);
        if is_csv {
            print!("{}", sheet.csv());
        } else {
            print_rows(sheet.titles(), monthly.rows.iter().map(|row| sheet.cells(row)));
        }
    };
    Ok(Report::new(monthly, print).remarks("warning", warning).remarks("note", note))
}

pub fn sum_usage(context: &Context, args: &UsageArgs) -> Result<Report> {
    if let Some(month) = &args.month {
        return monthly_usage(context, args, month);
    }
    let tag = args.tag.as_deref().unwrap_or(cairn_wire::mds::projects::PROJECT_TAG);
    let sums = context.with_cluster(async |_, cluster| {
        let mut volumes = match &args.project {
            Some(name) => cairn_admin::projects::members(cluster, name).await?,
            None => cluster.volumes().await?,
        };
        volumes.retain(|info| info.name != cairn_metrics::HISTORY_VOLUME);
        Ok(cairn_admin::usage::sum(cluster, volumes, tag).await?)
    })?;
    let is_estimate = sums.iter().any(|sum| sum.is_estimate);
    let warning =
        is_estimate.then(|| "some volumes could not be counted in time, so their chunks count in full".into());
    let row = |TagUsage { value, volumes, provisioned, allocated, allocated_raw, .. }| {
        let [provisioned, allocated, raw] =
            [provisioned, allocated, allocated_raw].map(|it| format_size(it).to_string());
        [value.unwrap_or_else(|| "(no tag)".to_owned()), volumes.to_string(), provisioned, allocated, raw]
    };
    Ok(Report::new(sums, move |sums| {
        print_table(["VALUE", "VOLUMES", "PROVISIONED", "ALLOCATED", "RAW"], sums.into_iter().map(row))
    })
    .remarks("warning", warning))
}
