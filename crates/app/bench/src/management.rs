//! The suite `management`: one instance of the management service in front of a large cluster.
//!
//! The metadata servers and the volumes are real. The hosts are simulated: each is a client that registers its chunk
//! servers, and sends their heartbeats and metric reports and those of its busy volumes every second.

use super::report::{self, Figures, Goal, Line};
use super::{BenchArgs, report_of, suite};
use crate::suite::variable;
use anyhow::{Context as _, Result, bail, ensure};
use cairn_client::{ClientConfig, LocalClient, PATIENCE_MAX};
use cairn_command::context::{Context, block_on_config};
use cairn_command::report::Report;
use cairn_metrics::{Kind, Meter, Source};
use cairn_types::{CsId, HostId, VolumeId};
use cairn_wire::mds::catalog::VolumeChange;
use cairn_wire::mds::services::ServiceRequest;
use cairn_wire::mds::{CsProfile, CsStats, Lineage, Location, MdsRequest, SessionKind, ask};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::sync::oneshot;

const HOSTS: usize = 63;
const SERVERS_PER_HOST: usize = 12;
const BUSY_VOLUMES_PER_HOST: usize = 50;
const VOLUMES: usize = 100_000;
const SUBSCRIBERS: usize = 1000;
const CHANGES: usize = 10;
const RUNTIME_SECONDS: u64 = 20;
const SERVER_CAPACITY: u64 = 4 << 40;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let runtime = args.runtime.unwrap_or(RUNTIME_SECONDS).max(1);
    if !suite::is_in_own_quickstart() {
        let scale = args.scale.to_string();
        let runtime = runtime.to_string();
        let words = ["bench", "--suite", "management", "--scale", &scale, "--runtime", &runtime];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", "768M"], &words);
    }
    let scaled = |full: usize| (full * usize::from(args.scale)).div_ceil(100);
    let api = Api::of_quickstart()?;
    let hosts = scaled(HOSTS);
    let volumes = create_volumes(context, scaled(VOLUMES))?;
    let config =
        ClientConfig { patience: PATIENCE_MAX, ..context.client_config(SessionKind::Client, "simulated host")? };
    // The simulated servers all give this address. They are in a tier of their own, so nothing is sent there.
    let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    let (stop, stopped) = oneshot::channel();
    let simulation = std::thread::Builder::new().spawn(move || simulate(config, hosts, addr, &volumes, stopped))?;
    let lines = api.wait_for(hosts * SERVERS_PER_HOST, scaled(VOLUMES), || simulation.is_finished()).and_then(|size| {
        let runtime = Duration::from_secs(runtime);
        Ok(vec![
            latency_line(&api, "cluster summary, p99", "/cluster", runtime, 20.0, &size)?,
            latency_line(&api, "volume search, p99", "/volumes?search=7&sort=size", runtime / 4, 100.0, &size)?,
            subscribers_line(&api, scaled(SUBSCRIBERS))?,
            memory_line()?,
        ])
    });
    drop(stop);
    simulation.join().ok().context("the simulation panicked")??;
    report_of(&lines?)
}

fn create_volumes(context: &Context, count: usize) -> Result<Vec<VolumeId>> {
    eprintln!("creating {count} volumes");
    context.with_cluster(async |_, cluster| {
        let create = |number: usize| {
            let tags = [("customer", format!("customer-{}", number % 500)), ("class", "standard".to_owned())];
            let change =
                VolumeChange { tags: tags.map(|(key, value)| (key.into(), Some(value))).into(), ..Default::default() };
            let name = format!("vm-{number:06}-disk-0");
            let size = (1 + number as u64 % 64) << 30;
            cairn_admin::volumes::create(cluster, Some(name), size, change)
        };
        Ok(futures::stream::iter(0..count).map(create).buffered(128).try_collect().await?)
    })
}

fn simulate(
    config: ClientConfig,
    hosts: usize,
    addr: SocketAddr,
    volumes: &[VolumeId],
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    block_on_config(config.clone(), async |_| {
        let host = |(number, busy)| simulate_host(config.clone(), number, hosts, addr, busy);
        let all = try_join_all((0..hosts).zip(volumes.chunks(BUSY_VOLUMES_PER_HOST).cycle()).map(host));
        tokio::select! {
            failed = all => failed.map(drop),
            _ = stop => Ok(()),
        }
    })
}

async fn join(client: &LocalClient, location: &Location, addr: SocketAddr, disk: usize) -> Result<CsId> {
    let store = cairn_env_real::random_bytes();
    let repository = format!("/srv/cairn/cs{disk}");
    let server =
        CsProfile { cs: None, store, addr, location: location.clone(), tier: 3, capacity: SERVER_CAPACITY, repository };
    let joined = client.ask(ask::CsJoin { server, lineage: Lineage { boot: 1, ..Lineage::default() } }).await?;
    joined.map_err(|reason| anyhow::anyhow!("a chunk server was rejected: {reason}"))
}

/// The figures after another second with reads and writes of various latencies.
fn busy_second(meter: &mut Meter, second: u64) -> cairn_metrics::Figures {
    let at = |ns| cairn_types::Instant(second * 1_000_000_000 + ns);
    for step in 0..8 {
        let began = at(step * 100_000_000);
        meter.begin(began);
        meter.end(
            began + Duration::from_micros(100 << step),
            began,
            [Kind::Read, Kind::Write][step as usize % 2],
            Some(4096),
        );
    }
    meter.sample(at(1_000_000_000))
}

async fn simulate_host(
    mut config: ClientConfig,
    number: usize,
    hosts: usize,
    addr: SocketAddr,
    busy: &[VolumeId],
) -> Result<()> {
    config.host = HostId(cairn_env_real::random_bytes());
    config.host_name = format!("host{number:02}");
    let host = config.host;
    let host_name = config.host_name.clone();
    let rack = format!("rack{}", number / 16);
    let location = Location { host, host_name, rack, ..Location::default() };
    // Hosts do not report in step.
    tokio::time::sleep(Duration::from_secs(1) * number as u32 / hosts as u32).await;
    let client = LocalClient::connect(config).await?;
    let servers = try_join_all((0..SERVERS_PER_HOST).map(|disk| join(&client, &location, addr, disk))).await?;
    let mut meter = Meter::new(cairn_types::Instant(0));
    let mut ticks = tokio::time::interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    for second in 0.. {
        ticks.tick().await;
        let figures = busy_second(&mut meter, second);
        let report = |source: Source, volumes| {
            let body = cairn_metrics::Report { figures: figures.clone(), volumes, ..Default::default() }.encode();
            MdsRequest::Service(ServiceRequest::Report { source: source.to_string(), body })
        };
        let volumes = busy.iter().map(|volume| (*volume, figures.clone())).collect();
        let mut requests = vec![report(Source::Client(client.session().unwrap_or_default()), volumes)];
        for &cs in &servers {
            let stats = CsStats {
                capacity: SERVER_CAPACITY,
                used: SERVER_CAPACITY / 2,
                reads: 4 * second,
                ..CsStats::default()
            };
            requests.push(MdsRequest::CsHeartbeat { cs, boot: 1, stats, done: vec![], damaged: vec![], failed: None });
            requests.push(report(Source::Cs(cs), Vec::new()));
        }
        try_join_all(requests.into_iter().map(|request| client.call(request))).await.context("report")?;
    }
    Ok(())
}

/// The instance that quickstart has started.
struct Api {
    agent: ureq::Agent,
    url: String,
    authorization: String,
}

impl Api {
    fn of_quickstart() -> Result<Self> {
        let agent = ureq::Agent::config_builder().proxy(None).timeout_global(Some(TIMEOUT)).build().new_agent();
        Ok(Self {
            agent,
            url: variable("CAIRN_API")?,
            authorization: format!("Bearer {}", variable("CAIRN_API_TOKEN")?),
        })
    }

    fn get(&self, path: &str) -> Result<String> {
        let request = self.agent.get(format!("{}/api/v1{path}", self.url)).header("authorization", &self.authorization);
        Ok(request.call().with_context(|| format!("GET {path}"))?.into_body().read_to_string()?)
    }

    fn create_volume(&self, name: &str) -> Result<()> {
        let request =
            self.agent.post(format!("{}/api/v1/volumes", self.url)).header("authorization", &self.authorization);
        request.content_type("application/json").send(json!({"name": name, "size": 1 << 30}).to_string())?;
        Ok(())
    }

    /// Waits until the instance shows the whole cluster, and describes that.
    fn wait_for(&self, servers: usize, volumes: usize, has_failed: impl Fn() -> bool) -> Result<String> {
        let begun = Instant::now();
        loop {
            let summary: Value = self.get("/cluster")?.parse()?;
            let hosts = &summary["counts"]["hosts"];
            let up = &summary["counts"]["servers_up"];
            let known = &summary["volumes"];
            let size = format!("{hosts} hosts, {up} chunk servers, {known} volumes");
            // Quickstart has four servers and a volume of its own.
            if up.as_u64() >= Some(servers as u64 + 4) && known.as_u64() > Some(volumes as u64) {
                return Ok(size);
            }
            ensure!(begun.elapsed() < TIMEOUT && !has_failed(), "the cluster has only {size}");
            std::thread::sleep(Duration::from_millis(250));
        }
    }

    async fn subscribe(&self) -> Result<Lines<BufReader<TcpStream>>> {
        let mut socket = TcpStream::connect(self.url.trim_start_matches("http://")).await?;
        let head = "GET /api/v1/events/stream?topic=volumes HTTP/1.1\r\nHost: cairn";
        socket.write_all(format!("{head}\r\nAuthorization: {}\r\n\r\n", self.authorization).as_bytes()).await?;
        let mut lines = BufReader::new(socket).lines();
        read_until(&mut lines, ": connected").await?;
        Ok(lines)
    }
}

async fn read_until(lines: &mut Lines<BufReader<TcpStream>>, wanted: &str) -> Result<()> {
    while let Some(line) = tokio::time::timeout(TIMEOUT, lines.next_line()).await?? {
        if line.contains(wanted) {
            return Ok(());
        }
    }
    bail!("a stream ended before `{wanted}`")
}

/// Requests are spread over the time, so that those that refresh the cached summary are among them.
fn latency_line(api: &Api, name: &str, path: &str, runtime: Duration, target_ms: f64, size: &str) -> Result<Line> {
    let mut latency = report::histogram()?;
    let begun = Instant::now();
    while begun.elapsed() < runtime {
        let sent = Instant::now();
        api.get(path)?;
        latency.saturating_record(sent.elapsed().as_nanos() as u64);
        std::thread::sleep(Duration::from_millis(20));
    }
    let figures = Figures::new(&latency, latency.len(), begun.elapsed(), 0);
    let note = format!("{size}; {} requests, median {:.1} ms", figures.operations, figures.p50_us / 1000.0);
    Ok(Line::new(name, figures.p99_us / 1000.0, "ms", Goal::AtMost, target_ms, note))
}

fn subscribers_line(api: &Api, count: usize) -> Result<Line> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut streams: Vec<_> =
            futures::stream::iter(0..count).map(|_| api.subscribe()).buffered(64).try_collect().await?;
        let mut slowest = Duration::ZERO;
        for change in 0..CHANGES {
            let name = format!("announced-{change}");
            let sent = Instant::now();
            api.create_volume(&name)?;
            try_join_all(streams.iter_mut().map(|stream| read_until(stream, &name))).await?;
            slowest = slowest.max(sent.elapsed());
        }
        let note = format!("{count} subscribers; from the request to the last of them, slowest of {CHANGES} changes");
        Ok(Line::new(
            "all subscribers hear of a change",
            slowest.as_secs_f64() * 1000.0,
            "ms",
            Goal::AtMost,
            1000.0,
            note,
        ))
    })
}

fn memory_line() -> Result<Line> {
    let pids = std::fs::read_to_string(std::path::Path::new(&std::env::var("CAIRN_QUICKSTART_DIR")?).join("pids"))?;
    let pid = pids.lines().find_map(|line| line.strip_prefix("mgmt ")).context("find the management service")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<f64>().ok());
    let megabytes = kib.context("read the peak memory")? * 1024.0 / 1e6;
    Ok(Line::new(
        "memory of the instance",
        megabytes,
        "MB",
        Goal::AtMost,
        200.0,
        "peak resident size of the whole run".into(),
    ))
}
