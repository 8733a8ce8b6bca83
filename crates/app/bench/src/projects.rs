//! The suite `projects`: the 4 KiB I/O of a client host, as a share of that of an administrator's host.
//!
//! Both run in one process, in short turns. They swap their two volumes several times, so that neither drift nor the
//! placement of a volume favors one of them.

use super::load::{self, Direction, Shape};
use super::report::{Goal, Line};
use super::{BenchArgs, report_of, suite};
use anyhow::{Context as _, Result, ensure};
use cairn_admin::{Local, projects, volumes};
use cairn_client::{ClientConfig, LocalClient};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env_real::trust::{NodeKey, Trust};
use cairn_export::Volume;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::projects::{KeyState, LimitedHost, ProjectRequest, Right};
use cairn_wire::mds::{MdsRequest, SessionKind};
use cairn_wire::pass::HostKey;
use std::time::Duration;

const PROJECT: &str = "bench";
const SPAN: u64 = 128 << 20;
const SWAPS: usize = 6;
const TURN_TIME: Duration = Duration::from_millis(50);
const RUNTIME_DEFAULT: u64 = 60;
/// At depth 1 the median latency counts, and otherwise the rate.
const CASES: [(&str, Direction, u32); 4] = [
    ("client: 4K read latency", Direction::Read, 1),
    ("client: 4K write latency", Direction::Write, 1),
    ("client: 4K random reads", Direction::Read, 32),
    ("client: 4K random writes", Direction::Write, 32),
];

/// The figures of the administrator and of the client.
type Round = [f64; 2];

/// Runs the suite, always in a quickstart cluster of its own.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let seconds = args.runtime.unwrap_or(RUNTIME_DEFAULT);
    if !suite::is_in_own_quickstart() {
        let words = ["bench", "--suite", "projects", "--runtime", &seconds.to_string()];
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", "1G"], &words);
    }
    super::awake::hold();
    let turn_count = Duration::from_secs(seconds).div_duration_f64(TURN_TIME) as usize;
    let round_count = (turn_count / (2 * SWAPS * CASES.len())).max(1);
    let config = context.client_config(SessionKind::Client, "bench")?;
    report_of(&context.with_local(async |local| measure(local, &config, round_count).await)?)
}

async fn measure(local: &Local, config: &ClientConfig, round_count: usize) -> Result<Vec<Line>> {
    projects::create(local, PROJECT, projects::ProjectUpdate { own_settings: Some(true), ..Default::default() })
        .await?;
    let mut ids = Vec::new();
    for name in ["first", "second"].map(str::to_owned) {
        ids.push(volumes::create(&local.cluster, Some(name.clone()), SPAN, Default::default()).await?);
        projects::assign(local, Some(PROJECT), &[name], &[], false).await?;
    }
    let clients = [LocalClient::connect(config.clone()).await?, join(local, config).await?];
    let clusters = clients.each_ref().map(cairn_export::attach);
    let mut rounds: [Vec<Round>; CASES.len()] = Default::default();
    for swap in 0..SWAPS {
        let mut opened = Vec::new();
        for (cluster, id) in clusters.iter().zip(&ids) {
            opened.push(cluster.open(ChainOf::Volume(*id), false).await?);
        }
        if swap == 0 {
            for volume in &opened {
                load::fill(volume, SPAN).await?;
            }
            tokio::task::spawn_blocking(suite::wait_until_settled).await?;
        }
        for ((_, direction, depth), rounds) in CASES.into_iter().zip(&mut rounds) {
            let shape = Shape { duration: TURN_TIME, ..Shape::random(direction, depth) };
            rounds.extend(take_turns(&opened, &shape, round_count).await?);
        }
        for volume in opened {
            volume.close().await?;
        }
        ids.reverse();
    }
    for client in clients {
        client.close().await?;
    }
    Ok(CASES.iter().zip(&rounds).map(|((name, _, depth), rounds)| line(name, *depth, rounds)).collect())
}

/// A client with a key of its own, which may use the project.
async fn join(local: &Local, config: &ClientConfig) -> Result<LocalClient> {
    let key = NodeKey::generate();
    let host = LimitedHost {
        key: HostKey::parse(key.fingerprint()).context("read a fingerprint")?,
        state: KeyState::Joined,
        name: PROJECT.to_owned(),
        host: config.host,
        joined: cairn_env_real::clock::wall(),
        grants: [(PROJECT.to_owned(), Right::Use)].into(),
    };
    local.client.call(MdsRequest::Project(ProjectRequest::Add { hosts: vec![host] })).await?;
    let trust = Trust::temporary(key, cairn_client::roster::read(&local.client).await?);
    let client = LocalClient::connect(ClientConfig { key: trust.cluster_key().clone(), ..config.clone() }).await?;
    ensure!(client.trust().is_limited(), "the client has full access");
    Ok(client)
}

async fn take_turns(volumes: &[Volume], shape: &Shape, round_count: usize) -> Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for number in 0..=round_count {
        let mut round = Round::default();
        for index in [number % 2, 1 - number % 2] {
            let figures = load::drive(&volumes[index], shape, SPAN).await?;
            round[index] = if shape.depth == 1 { figures.p50_us } else { figures.iops };
        }
        rounds.push(round);
    }
    // The first round only warms up.
    Ok(rounds.split_off(1))
}

fn line(name: &str, depth: u32, rounds: &[Round]) -> Line {
    let quartiles = |figure: fn(&Round) -> f64| {
        let mut figures: Vec<f64> = rounds.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        [1, 2, 3].map(|quartile| figures[figures.len() * quartile / 4])
    };
    let base = quartiles(|round| round[0])[1];
    let [low, median, high] = quartiles(|round| 100.0 * round[1] / round[0]);
    let count = rounds.len();
    let note = |unit| {
        format!("of an administrator's {base:.0} {unit}; half of {count} rounds between {low:.1} and {high:.1} %")
    };
    if depth == 1 {
        Line::new(name, median, "%", Goal::AtMost, 103.0, note("µs"))
    } else {
        Line::new(name, median, "%", Goal::AtLeast, 97.0, note("op/s"))
    }
}
