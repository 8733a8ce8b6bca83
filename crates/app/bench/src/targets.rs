//! The suite `targets`: the CPU that iSCSI and NVMe/TCP cost for each operation, beside NBD in the same run, and iSCSI
//! beside tgt. `qemu-img bench` drives NBD and iSCSI; the NVMe/TCP initiator here sends the same sequence.
//! [`nfs`] is the suite's other part.

mod nfs;
mod nfs_clients;

use super::cpu::Meter;
use super::report::{Goal, Line};
use super::{BenchArgs, Part, SERVER_ROLES, raw_dir, report_of, suite};
use crate::suite::variable;
use anyhow::{Context as _, Result, anyhow, ensure};
use cairn_command::context::Context;
use cairn_command::report::Report;
use cairn_env::Buf;
use cairn_nvme::initiator::{Host, Options, block_command};
use cairn_nvme::proto::Status;
use cairn_nvme::proto::command::nvm;
use cairn_nvme::proto::pdu::Digests;
use cairn_supervisor::{Lifetime, Log, Process};
use cairn_types::format_size;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Size of each volume.
const SIZE_DEFAULT: u64 = 256 << 20;
/// The protocols are measured in turns, and the median of the ratios counts, so that drift hits all alike.
const ROUNDS: usize = 5;
const CPU_RATIO_MAX: f64 = 1.2;
const PATIENCE: Duration = Duration::from_secs(60);
const TGT_NAME: &str = "iqn.2014-08.org.example:tgt";

/// Sequential operations that go round the volume `passes` times.
struct Load {
    name: &'static str,
    is_write: bool,
    size: usize,
    depth: usize,
    passes: u64,
}

const LOADS: [Load; 4] = [
    Load { name: "1M writes", is_write: true, size: 1 << 20, depth: 8, passes: 2 },
    Load { name: "1M reads", is_write: false, size: 1 << 20, depth: 8, passes: 4 },
    Load { name: "4K writes", is_write: true, size: 4096, depth: 32, passes: 1 },
    Load { name: "4K reads", is_write: false, size: 4096, depth: 32, passes: 1 },
];

enum Export {
    /// A URL for QEMU.
    Url(String),
    /// A gateway, a subsystem and a namespace.
    Nvme(SocketAddr, String, u32),
}

/// One run. CPU is in microseconds for each operation.
#[derive(Clone, Copy)]
struct Sample {
    iops: f64,
    gateway_cpu: f64,
    total_cpu: f64,
}

/// Runs the suite, always in a quickstart cluster of its own, whose gateways it uses.
pub fn run(context: &Context, args: &BenchArgs) -> Result<Report> {
    let size = args.size.unwrap_or(SIZE_DEFAULT).next_multiple_of(1 << 20).max(8 << 20);
    if !suite::is_in_own_quickstart() {
        if args.has_part(Part::Blocks) {
            output(Command::new("qemu-img").arg("--version"))
                .context("this suite needs qemu-img, with iSCSI support")?;
        }
        let cs_size = (7 * size + (512 << 20)).to_string();
        let size = size.to_string();
        let scale = args.scale.to_string();
        let words =
            [vec!["bench", "--suite", "targets", "--size", &size, "--scale", &scale], args.part_words()].concat();
        return suite::run_in_quickstart(context, args, &["--no-mount", "--cs-size", &cs_size], &words);
    }
    super::awake::hold();
    let dir = raw_dir(args);
    let mut lines = Vec::new();
    if args.has_part(Part::Blocks) {
        lines.extend(block_lines(&dir, size)?);
    }
    if args.has_part(Part::Nfs) {
        match crate::files::Mount::new(&dir, None) {
            Ok(mount) => lines.extend(nfs::lines(&dir, &mount, size, args.scale.into())?),
            // The whole suite also runs on hosts without FUSE.
            Err(error) if args.has_part(Part::Blocks) => {
                eprintln!("NFS is not measured, for want of a mount: {error:#}")
            }
            Err(error) => return Err(error.context("NFS is measured beside a mount")),
        }
    }
    report_of(&lines)
}

fn block_lines(dir: &Path, size: u64) -> Result<Vec<Line>> {
    let iscsi_url = variable("CAIRN_ISCSI")?;
    let nqn = variable("CAIRN_NVME_NQN")?;
    let target_url = iscsi_url.rsplit_once('/').context("read CAIRN_ISCSI")?.0;
    let target = target_url.rsplit_once('/').context("read CAIRN_ISCSI")?.1;
    for (name, replicas) in [("by-nbd", 3), ("by-iscsi", 3), ("by-nvme", 3), ("single", 1)] {
        cairn(&["volume", "create", name, &size.to_string(), "--replicas", &replicas.to_string()])?;
    }
    cairn(&["iscsi", "lun-add", "-t", target, "--volume", "by-iscsi", "--lun", "2"])?;
    cairn(&["iscsi", "lun-add", "-t", target, "--volume", "single", "--lun", "3"])?;
    cairn(&["nvme", "ns-add", &nqn, "by-nvme", "--id", "2"])?;
    let mut serve = Command::new(std::env::current_exe()?);
    let address = free_address()?;
    let _nbd = start(serve.args(["nbd", "serve", "by-nbd", "--listen", &address.to_string()]), address)?;

    let nbd = Export::Url(format!("nbd://{address}/by-nbd"));
    let iscsi = Export::Url(format!("{target_url}/2"));
    let nvme = Export::Nvme((Ipv4Addr::LOCALHOST, variable("CAIRN_NVME_PORT")?.parse()?).into(), nqn, 2);
    let single = Export::Url(format!("{target_url}/3"));
    [&nbd, &iscsi, &nvme, &single].into_iter().try_for_each(|export| fill(export, size))?;
    suite::wait_until_settled();
    let mut lines = Vec::new();
    for load in &LOADS {
        let round = |_| {
            Ok([
                measure(&nbd, "nbd", load, size)?,
                measure(&iscsi, "iscsi", load, size)?,
                measure(&nvme, "nvme", load, size)?,
            ])
        };
        let rounds = (0..ROUNDS).map(round).collect::<Result<Vec<_>>>()?;
        for (index, protocol) in [(1, "iSCSI"), (2, "NVMe/TCP")] {
            lines.push(cpu_line(protocol, load, rounds.iter().map(|round| (round[0], round[index])).collect()));
        }
    }
    match Command::new("tgtd").arg("--version").output() {
        Ok(_) => lines.extend(tgt_lines(&single, dir, size)?),
        Err(_) => eprintln!("tgt is not installed, so iSCSI is not compared with it"),
    }
    Ok(lines)
}

/// The pair of samples, baseline first, with the median ratio.
fn median<T: Copy>(mut pairs: Vec<(T, T)>, figure: fn(&T) -> f64) -> (T, T, f64) {
    let ratio = |(baseline, ours): &(T, T)| figure(ours) / figure(baseline);
    pairs.sort_by(|a, b| ratio(a).total_cmp(&ratio(b)));
    let pair = pairs[pairs.len() / 2];
    (pair.0, pair.1, ratio(&pair))
}

fn cpu_line(protocol: &str, load: &Load, pairs: Vec<(Sample, Sample)>) -> Line {
    let (nbd, ours, ratio) = median(pairs, |sample| sample.gateway_cpu);
    let note = format!(
        "gateway {:.1} and {:.1} us; with all servers {:.1} and {:.1} us; {:.0} and {:.0} op/s",
        ours.gateway_cpu, nbd.gateway_cpu, ours.total_cpu, nbd.total_cpu, ours.iops, nbd.iops
    );
    Line::new(&format!("{protocol} CPU over NBD's: {}", load.name), ratio, "x", Goal::AtMost, CPU_RATIO_MAX, note)
}

/// A volume with one replica, beside tgt with a file in the same directory as the stores.
fn tgt_lines(single: &Export, dir: &Path, size: u64) -> Result<Vec<Line>> {
    let file = dir.join("tgt.img");
    let address = free_address()?;
    std::fs::File::create(&file)?.set_len(size)?;
    let portal = format!("portal={address}");
    let private = |program: &str| {
        let mut command = Command::new(program);
        command.env("TGT_IPC_SOCKET", dir.join("tgt.sock"));
        command
    };
    let _tgtd = start(private("tgtd").args(["-f", "--iscsi", &portal]), address)?;
    let admin = |words: &str, more: &[&std::ffi::OsStr]| {
        output(private("tgtadm").args(["--lld", "iscsi", "--tid", "1"]).args(words.split(' ')).args(more))
    };
    retry(|| admin("--op new --mode target -T", &[TGT_NAME.as_ref()]))?;
    admin("--op new --mode logicalunit --lun 1 -b", &[file.as_ref()])?;
    admin("--op bind --mode target -I 127.0.0.1", &[])?;
    let tgt = Export::Url(format!("iscsi://{address}/{TGT_NAME}/1"));
    fill(&tgt, size)?;
    let line = |load: &Load| {
        let round = |_| Ok((measure(&tgt, "tgt", load, size)?, measure(single, "iscsi", load, size)?));
        let (tgt, ours, ratio) = median((0..ROUNDS).map(round).collect::<Result<_>>()?, |sample| sample.iops);
        let note = format!("{:.0} and {:.0} op/s; one replica of {}", ours.iops, tgt.iops, format_size(size));
        Ok(Line::new(&format!("iSCSI speed over tgt's: {}", load.name), ratio, "x", Goal::AtLeast, 1.0, note))
    };
    LOADS.iter().map(line).collect()
}

/// Writes the whole volume, as soon as its gateway serves it.
fn fill(export: &Export, size: u64) -> Result<()> {
    retry(|| measure(export, "", &LOADS[0], size)).map(drop)
}

fn measure(export: &Export, role: &str, load: &Load, size: u64) -> Result<Sample> {
    let count = load.passes * size / load.size as u64;
    let gateway = Meter::of_servers(&[role]);
    let servers = Meter::of_servers(&SERVER_ROLES);
    let seconds = match export {
        Export::Url(url) => drive_qemu(url, load, count)?,
        Export::Nvme(address, nqn, namespace) => {
            let options = Options { digests: Digests::default(), ..Options::new(*address, nqn, 1) };
            drive_nvme(&options, *namespace, load, count, size)?
        }
    };
    let gateway_cpu = gateway.used_us() / count as f64;
    let server_cpu = servers.used_us() / count as f64;
    Ok(Sample { iops: count as f64 / seconds, gateway_cpu, total_cpu: gateway_cpu + server_cpu })
}

/// Returns the seconds that the operations took. QEMU flushes once after its writes.
fn drive_qemu(url: &str, load: &Load, count: u64) -> Result<f64> {
    let mut command = Command::new("qemu-img");
    command.args(format!("bench -f raw -t none -c {count} -d {} -s {}", load.depth, load.size).split(' '));
    let text = output(command.args(load.is_write.then_some(["-w", "--pattern=90"]).iter().flatten()).arg(url))?;
    let seconds = text.split_once("completed in ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
    seconds.ok_or_else(|| anyhow!("qemu-img printed no time: {text}"))
}

fn drive_nvme(options: &Options, namespace: u32, load: &Load, count: u64, size: u64) -> Result<f64> {
    let mut host = Host::connect(options)?;
    let mut queue = host.io_queue()?;
    let (opcode, data) =
        if load.is_write { (nvm::WRITE, Buf::copy_from(&vec![90; load.size])) } else { (nvm::READ, Buf::default()) };
    let begun = Instant::now();
    let depth = count.min(load.depth as u64);
    for index in 0..count + depth {
        if index >= depth {
            let status = queue.receive()?.status;
            ensure!(status == Status::SUCCESS, "an NVMe command failed with {status:?}");
        }
        if index < count {
            let first = index * load.size as u64 % size / 512;
            queue.submit(block_command(opcode, namespace, first, load.size / 512), data.clone(), load.size);
            // One command for each system call, as QEMU sends them: batches would flatter the gateway.
            queue.send()?;
        }
    }
    let seconds = begun.elapsed().as_secs_f64();
    queue.call(cairn_nvme::proto::Command::new(nvm::FLUSH, namespace), &[], 0)?;
    Ok(seconds)
}

pub(super) fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("run {program}"))?;
    ensure!(output.status.success(), "{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn cairn(words: &[&str]) -> Result<String> {
    output(Command::new(std::env::current_exe()?).args(words))
}

pub(super) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?)
}

/// Starts a server and waits until it listens.
fn start(command: &mut Command, address: SocketAddr) -> Result<Process> {
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let mut daemon = Process::start(command, Lifetime::KilledWithThread, Log::Hidden)?;
    let ended = retry(|| match daemon.poll(cairn_env_real::clock::monotonic()) {
        None => TcpStream::connect(address).map(|_| None).with_context(|| format!("{command:?} does not listen")),
        ended => Ok(ended),
    })?;
    ended.map_or(Ok(daemon), |status| Err(anyhow!("{command:?} ended with {status}")))
}

fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match attempt() {
            Err(_) if begun.elapsed() < PATIENCE => std::thread::sleep(Duration::from_millis(200)),
            outcome => return outcome,
        }
    }
}
