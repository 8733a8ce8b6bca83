//! The suite `security`: what TLS and encryption at rest cost over TCP, beside a plain volume in the same cluster.

use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, raw_dir, report_of, suite};
use anyhow::Result;
use cairn_admin::keys::{self, SecretSource};
use cairn_admin::{Local, nodes, volumes};
use cairn_client::{ClientConfig, LocalClient, roster};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env_real::trust::{Roster, Trust};
use cairn_export::{Cluster, Volume};
use cairn_types::VolumeId;
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::SessionKind;
use cairn_wire::mds::layers::ChainOf;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

/// Keeps the clients off the Unix sockets.
const LINKS: &str = "CAIRN_LINKS";
const SPAN_DEFAULT: u64 = 256 << 20;
/// The three volumes are measured in turns, and the median of the ratios counts, so that drift hits all alike.
const ROUNDS: u32 = 11;

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let span = args.size.unwrap_or(SPAN_DEFAULT).max(16 << 20) >> 20 << 20;
    let seconds = args.runtime.unwrap_or(4).max(1);
    if !suite::is_in_own_quickstart() {
        let size = span.to_string();
        let runtime = seconds.to_string();
        let store = (4 * span + (512 << 20)).to_string();
        let words = ["bench", "--suite", "security", "--size", &size, "--runtime", &runtime];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", &store], &words);
    }
    if std::env::var(LINKS).as_deref() != Ok("tcp") {
        let mut again = Command::new(std::env::current_exe()?);
        cairn_command::json::release();
        return Err(again.args(std::env::args_os().skip(1)).env(LINKS, "tcp").exec().into());
    }
    switch_tls_off(context)?;
    super::awake::hold();
    let lines = context.with_local(async |local| {
        let secured = connect_with_tls(context).await?;
        let volumes = open_volumes(local, &cairn_export::attach(&secured), span, args).await?;
        tokio::task::spawn_blocking(suite::wait_until_settled).await?;
        let mut lines: Vec<Line> = Vec::new();
        for (name, shape, target) in [
            ("4K random reads", Shape::random(Direction::Read, 32), 80.0),
            ("4K random writes", Shape::random(Direction::Write, 32), 80.0),
            ("1M reads", Shape::sequential(Direction::Read, 1 << 20, 8), 65.0),
            ("1M writes", Shape::sequential(Direction::Write, 1 << 20, 8), 65.0),
        ] {
            let shape = Shape { duration: Duration::from_secs(seconds) / ROUNDS, ..shape };
            lines.extend(compare(&volumes, name, &shape, target, span).await?);
        }
        for volume in volumes {
            volume.close().await?;
        }
        secured.close().await?;
        lines.sort_by_key(|line| !line.name.starts_with("TLS"));
        Ok(lines)
    })?;
    report_of(&lines)
}

/// Returns when the servers accept plain links. They go on accepting TLS.
fn switch_tls_off(context: &Context) -> Result<()> {
    context.with_local(async |local| Ok(nodes::set_tls(local, false).await?))?;
    std::thread::sleep(3 * roster::PERIOD);
    Ok(())
}

/// A client that has no cluster files, and so never learns that TLS is off.
async fn connect_with_tls(context: &Context) -> Result<LocalClient> {
    let config = context.client_config(SessionKind::Client, "bench with TLS")?;
    let key = ClusterKey::from_hex(&config.key.to_hex()).expect("a key has 64 digits");
    let trust = Trust::of(&key)?;
    trust.learn(&Roster { tls: true, ..Roster::default() });
    Ok(LocalClient::connect(ClientConfig { key, ..config }).await?)
}

/// A plain volume, one that is used over TLS, and an encrypted one, all filled.
async fn open_volumes(local: &Local, secured: &Cluster, span: u64, args: &BenchArgs) -> Result<[Volume; 3]> {
    let secret = std::path::absolute(raw_dir(args).join("bench.secret"))?;
    std::fs::write(&secret, cairn_env_real::random_bytes::<32>())?;
    keys::create(local, "bench", &SecretSource::File(secret)).await?;
    let create = async |name: &str| volumes::create(&local.cluster, Some(name.into()), span, Default::default()).await;
    let encrypted = volumes::create_encrypted(local, Some("at-rest".into()), span, "bench", Default::default()).await?;
    let open = async |cluster: &Cluster, id: VolumeId| {
        let volume = cluster.open(ChainOf::Volume(id), false).await?;
        load::fill(&volume, span).await.map(|()| volume)
    };
    let plain = open(&local.cluster, create("plain").await?).await?;
    Ok([plain, open(secured, create("tls").await?).await?, open(&local.cluster, encrypted).await?])
}

async fn compare(volumes: &[Volume; 3], name: &str, shape: &Shape, target: f64, span: u64) -> Result<[Line; 2]> {
    let mut rounds = Vec::new();
    for round in 0..=ROUNDS as usize {
        let mut rates = [0.0; 3];
        for index in (0..3).map(|turn| (turn + round) % 3) {
            rates[index] = load::drive(&volumes[index], shape, span).await?.iops;
        }
        rounds.push(rates);
    }
    let sorted = |figure: &dyn Fn(&[f64; 3]) -> f64| {
        // The first round only warms up.
        let mut figures: Vec<f64> = rounds[1..].iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quartile| figures[figures.len() * quartile / 4])
    };
    let plain = sorted(&|rates| rates[0])[1];
    Ok([(1, "TLS"), (2, "encryption at rest")].map(|(index, what)| {
        let [low, median, high] = sorted(&|rates| 100.0 * rates[index] / rates[0]);
        let note = format!("of {plain:.0} op/s without; half of {ROUNDS} rounds between {low:.0} and {high:.0} %");
        Line::new(&format!("{what}: {name}"), median, "%", Goal::AtLeast, target, note)
    }))
}
