//! The suite `s3`: request rates beside those of MinIO in the same run, a large object, and a large bucket.

use super::report::{Goal, Line};
use super::{BenchArgs, report_of, suite};
use crate::suite::variable;
use anyhow::{Context as _, Result, bail, ensure};
use cairn_command::context::Context;
use cairn_command::exit::usage;
use cairn_command::report::Report;
use cairn_objects::now_ms;
use cairn_s3::signer::Signer;
use cairn_supervisor::{Lifetime, Log, Process, pause};
use cairn_types::format_size;
use std::io::Read;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

const CONNECTIONS: usize = 16;
/// Fill the large bucket between the measurements. With more of them, more PUTs share a commit.
const CONNECTIONS_FILLING: usize = 128;
const SIZE_DEFAULT: u64 = 5 << 30;
/// Objects in the large bucket at the default size.
const OBJECTS_DEFAULT: u64 = 1_000_000;
/// The rate of PUTs in it is compared with that at so many objects.
const KEYS_FEW: u64 = 10_000;
/// The large bucket has no fewer, whatever the scale.
pub(super) const KEYS_MIN: u32 = 1000;
/// Each measurement of a rate writes at most this many bytes.
const WRITTEN_MAX: u64 = 1 << 30;

struct Server {
    host: String,
    signer: Signer,
}

struct Client<'a>(&'a Server, ureq::Agent);

impl Server {
    fn connect(&self) -> Client<'_> {
        Client(self, ureq::Agent::config_builder().proxy(None).build().new_agent())
    }

    /// Runs `request` for the numbers up to `count`, or until `time` is over. Returns how many ended, and their rate.
    fn load(
        &self,
        connections: usize,
        count: u64,
        time: Duration,
        request: impl Fn(&Client<'_>, u64) -> Result<()> + Sync,
    ) -> Result<(u64, f64)> {
        let next = AtomicU64::new(0);
        let begun = Instant::now();
        let work = || {
            let client = self.connect();
            let numbers = std::iter::from_fn(|| (begun.elapsed() < time).then(|| next.fetch_add(1, Ordering::Relaxed)));
            numbers.take_while(|n| *n < count).try_for_each(|n| request(&client, n))
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..connections).map(|_| scope.spawn(work)).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a connection does not panic"))
        })?;
        let done = next.into_inner().min(count);
        Ok((done, done as f64 / begun.elapsed().as_secs_f64()))
    }

    /// The rates of PUT and GET.
    fn rates(&self, bucket: &str, size: u64, time: Duration, written_max: u64) -> Result<[f64; 2]> {
        let body = vec![0x5a_u8; size as usize];
        let put = |client: &Client<'_>, n: u64| client.put(&format!("/{bucket}/{size}-{n}"), size, &body[..]);
        let (written, put_rate) = self.load(CONNECTIONS, written_max / size, time, put)?;
        let get = |client: &Client<'_>, n: u64| {
            ensure!(client.get(&format!("/{bucket}/{size}-{}", n % written))? == size, "an object has a wrong size");
            Ok(())
        };
        Ok([put_rate, self.load(CONNECTIONS, u64::MAX, time, get)?.1])
    }
}

impl Client<'_> {
    /// Returns the length of the response.
    fn send(&self, method: &str, target: &str, headers: &[(&str, &str)], body: impl ureq::AsSendBody) -> Result<u64> {
        let Server { host, signer } = self.0;
        let request = ureq::http::Request::builder().method(method).uri(format!("http://{host}{target}"));
        let signed = signer.sign(method, host, target, headers, now_ms());
        let request = signed.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = self.1.run(request.body(body)?).with_context(|| format!("{method} {target} at {host}"))?;
        Ok(std::io::copy(&mut response.into_body().into_reader(), &mut std::io::sink())?)
    }

    fn put(&self, target: &str, size: u64, body: impl ureq::AsSendBody) -> Result<()> {
        self.send("PUT", target, &[("content-length", &size.to_string())], body).map(drop)
    }

    fn get(&self, target: &str) -> Result<u64> {
        self.send("GET", target, &[], ())
    }
}

/// MinIO on four directories. It is stopped when this is dropped.
pub(super) struct Minio {
    server: Server,
    _process: Process,
}

impl Minio {
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.server.host)
    }

    pub fn start(dir: &Path, signer: Signer) -> Result<Self> {
        let host = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let mut command = Command::new("minio");
        command.args(["server", "--quiet", "--address", &host, "--certs-dir"]).arg(dir.join("minio-certs"));
        command.arg(dir.join("minio{1...4}")).stdout(Stdio::null());
        command.envs([("MINIO_ROOT_USER", &signer.access_key), ("MINIO_ROOT_PASSWORD", &signer.secret_key)]);
        // The last lets it use directories on the root file system.
        command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off"), ("MINIO_CI_CD", "on")]);
        let process =
            Process::start(&mut command, Lifetime::KilledWithThread, Log::Inherited).context("start minio")?;
        let minio = Self { server: Server { host, signer }, _process: process };
        let begun = Instant::now();
        while TcpStream::connect(&minio.server.host).is_err() || minio.server.connect().put("/rates", 0, "").is_err() {
            ensure!(begun.elapsed() < Duration::from_secs(60), "minio does not answer");
            pause(Duration::from_millis(100));
        }
        Ok(minio)
    }
}

/// The most memory that a process of quickstart has had, in MB.
pub(super) fn peak_memory(dir: &Path, label: &str) -> Result<f64> {
    let pids = std::fs::read_to_string(dir.join("pids"))?;
    let pid = pids.lines().find_map(|line| line.strip_prefix(label)?.strip_prefix(' '));
    let pid = pid.with_context(|| format!("the process {label} does not run"))?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    Ok(peak.context("no VmHWM")?.parse::<f64>()? * 1024.0 / 1e6)
}

fn stream_line(cairn: &Server, dir: &Path, size: u64) -> Result<Line> {
    let client = cairn.connect();
    let begun = Instant::now();
    client.put("/rates/large", size, ureq::SendBody::from_reader(&mut std::io::repeat(0x5a).take(size)))?;
    let written = begun.elapsed();
    ensure!(client.get("/rates/large")? == size, "the large object has a wrong size");
    let [put, get] = [written, begun.elapsed() - written].map(|time| size as f64 / 1e6 / time.as_secs_f64());
    client.send("DELETE", "/rates/large", &[], ())?;
    let name = format!("gateway memory, object of {}", format_size(size));
    Ok(Line::new(
        &name,
        peak_memory(dir, "s3")?,
        "MB",
        Goal::AtMost,
        300.0,
        format!("PUT {put:.0} MB/s, GET {get:.0} MB/s"),
    ))
}

/// Compares a bucket whose default is `AES256` with a plain one. They take turns, so that a drift affects both alike.
fn encryption_lines(cairn: &Server, time: Duration) -> Result<Vec<Line>> {
    const DEFAULT: &str = "<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>\
        AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>";
    const BUCKETS: [&str; 2] = ["plain", "encrypted"];
    let client = cairn.connect();
    let mut lines = Vec::new();
    BUCKETS.iter().try_for_each(|bucket| client.put(&format!("/{bucket}"), 0, ""))?;
    client.put("/encrypted?encryption", DEFAULT.len() as u64, DEFAULT)?;
    for (size, name) in [(4 << 10, "4 KiB"), (1 << 20, "1 MiB")] {
        let mut means = [[0.0; 2]; 2];
        for turn in [0, 1, 1, 0] {
            let rates = cairn.rates(BUCKETS[turn], size, time / 2, WRITTEN_MAX / 4)?;
            means[turn].iter_mut().zip(rates).for_each(|(mean, rate)| *mean += rate / 2.0);
        }
        for ((method, plain), encrypted) in ["PUT", "GET"].into_iter().zip(means[0]).zip(means[1]) {
            let name = format!("{name} {method}, AES256 / plain");
            let note = format!("{encrypted:.0}/s; plain {plain:.0}/s");
            lines.push(Line::new(&name, encrypted / plain, "x", Goal::AtLeast, 0.8, note));
        }
    }
    Ok(lines)
}

fn bucket_lines(cairn: &Server, count: u64) -> Result<[Line; 2]> {
    let key = |n: u64| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let fill = |connections: usize, from: u64, to: u64| {
        let put = |client: &Client<'_>, n: u64| client.put(&format!("/many/{}", key(from + n)), 16, "sixteen bytes...");
        cairn.load(connections, to - from, Duration::MAX, put).map(|(_, rate)| rate)
    };
    // The late sample is long, so that it includes the sweeps of the index.
    let client = cairn.connect();
    let few = KEYS_FEW.min(count / 10);
    let sample = count / 4;
    client.put("/many", 0, "")?;
    fill(CONNECTIONS_FILLING, 0, few)?;
    let early = fill(CONNECTIONS, few, 2 * few)?;
    fill(CONNECTIONS_FILLING, 2 * few, count)?;
    let late = fill(CONNECTIONS, count, count + sample)?;
    let time_page = |n: u32| {
        let begun = Instant::now();
        // These keys lie in the lower half, so that pages are full.
        client.get(&format!("/many?list-type=2&start-after={:02x}", n * 6)).map(|_| begun.elapsed().as_secs_f64() * 1e3)
    };
    let mut times = (0..21).map(time_page).collect::<Result<Vec<f64>>>()?;
    times.sort_by(f64::total_cmp);
    let page_note = format!("median of 21; longest {:.0} ms", times[20]);
    let put_note = format!("{late:.0}/s and {early:.0}/s");
    Ok([
        Line::new(&format!("page of 1,000 among {count} keys"), times[10], "ms", Goal::AtMost, 50.0, page_note),
        Line::new(&format!("PUT at {count} keys / at {few}"), late / early, "x", Goal::AtLeast, 0.8, put_note),
    ])
}

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let size = args.size.unwrap_or(SIZE_DEFAULT);
    let seconds = args.runtime.unwrap_or(5).max(1);
    if !(16 << 20..=SIZE_DEFAULT).contains(&size) {
        return Err(usage("--size takes 16M to 5G in this suite"));
    }
    let keys = args.keys.map_or(OBJECTS_DEFAULT * size / SIZE_DEFAULT, u64::from) * u64::from(args.scale) / 100;
    let keys = keys.max(KEYS_MIN.into());
    if !suite::is_in_own_quickstart() {
        if Command::new("minio").arg("--version").output().is_err() {
            bail!("this suite compares with MinIO; put `minio` on the PATH");
        }
        let space = (size.max(2 << 30) + (2 << 30)).next_multiple_of(1 << 20);
        let [space, size, seconds, keys] = [space, size, seconds, keys].map(|it| it.to_string());
        let words = ["bench", "--suite", "s3", "--size", &size, "--runtime", &seconds, "--keys", &keys];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", &space], &words);
    }
    let signer = Signer { access_key: variable("CAIRN_S3_ACCESS_KEY")?, secret_key: variable("CAIRN_S3_SECRET_KEY")? };
    let cairn = Server { host: variable("CAIRN_S3")?.replace("http://", ""), signer: signer.clone() };
    let dir = PathBuf::from(variable("CAIRN_QUICKSTART_DIR")?);
    let time = Duration::from_secs(seconds);
    super::awake::hold();
    suite::wait_until_settled();
    cairn.connect().put("/rates", 0, "")?;
    let mut lines = vec![stream_line(&cairn, &dir, size)?];
    let minio = Minio::start(&dir, signer)?;
    for (size, name, target) in [(4 << 10, "4 KiB", 2.0), (1 << 20, "1 MiB", 1.0)] {
        let ours = cairn.rates("rates", size, time, WRITTEN_MAX)?;
        let theirs = minio.server.rates("rates", size, time, WRITTEN_MAX)?;
        for ((method, ours), theirs) in ["PUT", "GET"].into_iter().zip(ours).zip(theirs) {
            let note = format!("{ours:.0}/s; MinIO {theirs:.0}/s; {CONNECTIONS} connections");
            lines.push(Line::new(&format!("{name} {method} / MinIO"), ours / theirs, "x", Goal::AtLeast, target, note));
        }
    }
    drop(minio);
    lines.extend(encryption_lines(&cairn, time)?);
    lines.extend(bucket_lines(&cairn, keys)?);
    report_of(&lines)
}
