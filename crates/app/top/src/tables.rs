//! The tables of servers, disks, clients and volumes, as text. Rates are averages over the last 20 seconds.

use crate::Status;
use crate::format::{bytes, count, millis, percent, uptime};
use cairn_admin::cluster::{mds_label, mds_word, state_word};
use cairn_telemetry::{Item, Process, Rates};
use cairn_types::text::escape;
use cairn_wire::mds::{CsInfo, CsState};
use ratatui::text::Span;

/// A table. Names and states are aligned to the left, and figures to the right.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The titles of the columns.
    pub titles: Vec<&'static str>,
    /// The cells of each row, with control characters escaped.
    pub rows: Vec<Vec<String>>,
    /// For each row, whether it needs attention.
    pub troubled: Vec<bool>,
}

type Column<'a, T> = (&'static str, &'a dyn Fn(&T) -> String);

impl Table {
    pub(crate) fn new<T>(things: &[T], columns: &[Column<'_, T>], is_troubled: impl Fn(&T) -> bool) -> Self {
        let row = |thing: &T| columns.iter().map(|(_, cell)| escape(&cell(thing)).into_owned()).collect();
        Self {
            titles: columns.iter().map(|(title, _)| *title).collect(),
            rows: things.iter().map(row).collect(),
            troubled: things.iter().map(is_troubled).collect(),
        }
    }

    /// Only the columns with these titles, which are separated by spaces, in this order.
    #[must_use]
    pub fn select(&self, titles: &str) -> Self {
        let columns: Vec<usize> =
            titles.split(' ').filter_map(|it| self.titles.iter().position(|own| *own == it)).collect();
        Self {
            titles: columns.iter().map(|at| self.titles[*at]).collect(),
            rows: self.rows.iter().map(|row| columns.iter().map(|at| row[*at].clone()).collect()).collect(),
            troubled: self.troubled.clone(),
        }
    }

    /// The titles and the rows as lines, with `gap` spaces between columns.
    pub fn lines(&self, gap: usize) -> Vec<String> {
        let width = |text: &str| Span::raw(text).width();
        let widest = |at: usize| self.rows.iter().map(|row| width(&row[at])).fold(self.titles[at].len(), usize::max);
        let widths: Vec<usize> = (0..self.titles.len()).map(widest).collect();
        let line = |cells: Vec<&str>| {
            let pad = |(at, cell): (usize, &&str)| {
                let padding = " ".repeat(widths[at] - width(cell));
                let is_text = ["STATUS", "FLAGS", "HOST", "PURPOSE", "PATH", "VOLUME"].contains(&self.titles[at])
                    || crate::ha::TEXT_COLUMNS.contains(&self.titles[at])
                    || crate::drives::TEXT_COLUMNS.contains(&self.titles[at]);
                if is_text { format!("{cell}{padding}") } else { format!("{padding}{cell}") }
            };
            cells.iter().enumerate().map(pad).collect::<Vec<_>>().join(&" ".repeat(gap)).trim_end().to_owned()
        };
        let rows = self.rows.iter().map(|row| row.iter().map(String::as_str).collect());
        [self.titles.clone()].into_iter().chain(rows).map(line).collect()
    }
}

/// A dash where nothing was reported.
fn rate(item: &Item, cell: impl Fn(&Rates) -> String) -> String {
    if item.age_ms.is_some() { cell(&item.window) } else { "-".to_owned() }
}

fn process(item: &Item, cell: impl Fn(&Process) -> String) -> String {
    item.process.as_deref().map_or("-".to_owned(), cell)
}

fn latency(us: Option<f64>) -> String {
    us.map_or("-".to_owned(), millis)
}

/// The columns that all kinds of thing have.
fn figures(items: &[&Item]) -> Table {
    let iolat = |rates: &Rates| match rates.latency_us() {
        Some(average) => format!("{}/{}", millis(average), millis(rates.latency_max_us as f64)),
        None => "-".to_owned(),
    };
    let columns: &[Column<'_, &Item>] = &[
        ("READ", &|it| rate(it, |r| bytes(r.read_bytes_per_s))),
        ("WRITE", &|it| rate(it, |r| bytes(r.write_bytes_per_s))),
        ("RD_OPS", &|it| rate(it, |r| count(r.read_iops))),
        ("WR_OPS", &|it| rate(it, |r| count(r.write_iops))),
        ("COMMITS", &|it| rate(it, |r| count(r.write_iops))),
        ("FSYNCS", &|it| rate(it, |r| count(r.flush_iops))),
        ("RMW", &|it| rate(it, |r| count(r.unaligned_writes_per_s))),
        ("ERRORS", &|it| rate(it, |r| count(r.errors_per_s))),
        ("IOLAT(ms)", &|it| rate(it, iolat)),
        ("RD_LAT", &|it| latency(it.window.read_latency_us())),
        ("WR_LAT", &|it| latency(it.window.write_latency_us())),
        ("SYNC_LAT", &|it| latency(it.window.flush_latency_us())),
        ("IOWAIT", &|it| rate(it, |r| percent(r.busy))),
        ("%CTIME", &|it| rate(it, |r| percent(r.busy))),
        ("QDEPTH", &|it| rate(it, |r| format!("{:.1}", r.queue_depth))),
        ("REPL_RD", &|it| rate(it, |r| bytes(r.repair_read_bytes_per_s))),
        ("REPL_WR", &|it| rate(it, |r| bytes(r.repair_write_bytes_per_s))),
        ("%CPU", &|it| rate(it, |r| percent(r.cpu))),
        ("MEM", &|it| process(it, |p| bytes(p.memory_bytes as f64))),
        ("UPTIME", &|it| process(it, |p| uptime(p.uptime_ms))),
        ("BUILD_VERSION", &|it| process(it, |p| p.build.clone())),
    ];
    Table::new(items, columns, |_| false)
}

/// A table of things and their items: its own columns, and then those of [`figures`].
fn table<'a, T>(
    things: &[(T, &'a Item)],
    own: &[Column<'_, (T, &'a Item)>],
    is_troubled: impl Fn(&T) -> bool,
) -> Table {
    let mut table = Table::new(things, own, |(thing, _)| is_troubled(thing));
    let shared = figures(&things.iter().map(|(_, item)| *item).collect::<Vec<_>>());
    table.titles.extend(shared.titles);
    table.rows.iter_mut().zip(shared.rows).for_each(|(row, more)| row.extend(more));
    table
}

/// The columns of the metadata servers.
pub const MDS: &str = "MDSID STATUS %CTIME COMMITS %CPU MEM UPTIME HOST";

/// All columns of the metadata servers; `M` marks the leader.
pub fn metadata_servers(Status { stat, figures, .. }: &Status) -> Table {
    let servers: Vec<_> = stat.mds.iter().zip(&figures.mds).collect();
    table(
        &servers,
        &[
            ("MDSID", &|(it, _)| format!("{}{}", if stat.leader == Some(it.mds) { "M " } else { "" }, it.mds.0)),
            ("STATUS", &|(it, _)| mds_label(stat, it).to_owned()),
            ("HOST", &|(it, _)| it.addr.to_string()),
        ],
        |it| !matches!(mds_word(stat, it), "leader" | "follower"),
    )
}

/// `C`, since checksums are always on; `D` for direct I/O; `J` for a journal, `c` if it is clean; and the faults.
fn flags(cs: &CsInfo, item: &Item) -> String {
    let is_direct = item.process.as_ref().is_some_and(|process| process.direct_io);
    let journal = match item.process.as_ref().and_then(|process| process.journal_bytes) {
        Some(0) => "Jc",
        Some(_) => "J",
        None => "",
    };
    format!("C{}{journal}{}", if is_direct { "D" } else { "" }, cs.stats.flags)
}

/// All columns of the chunk servers. Those that need attention come first.
pub fn chunk_servers(Status { stat, figures, .. }: &Status) -> Table {
    let is_troubled = |cs: &&CsInfo| cs.state != CsState::Active || cs.stats.flags.0 != 0;
    let mut servers: Vec<_> = stat.cs.iter().filter(|cs| cs.state != CsState::Dropped).zip(&figures.disks).collect();
    servers.sort_by_key(|(cs, _)| !is_troubled(cs));
    table(
        &servers,
        &[
            ("CSID", &|(it, _)| it.cs.0.to_string()),
            ("STATUS", &|(it, _)| state_word(it.state).to_owned()),
            ("TIER", &|(it, _)| it.tier.to_string()),
            ("SPACE", &|(it, _)| bytes(it.stats.capacity as f64)),
            ("FREE", &|(it, _)| bytes(it.stats.capacity.saturating_sub(it.stats.used) as f64)),
            ("REPLICAS", &|(it, _)| it.stats.chunks.to_string()),
            ("FLAGS", &|(it, item)| flags(it, item)),
            ("HOST", &|(it, _)| it.location.host_name.clone()),
            ("PATH", &|(it, _)| format!("{}:{}", it.location.host_name, it.repository)),
        ],
        is_troubled,
    )
}

/// All columns of the clients, the busiest first.
pub fn clients(Status { stat, figures, .. }: &Status) -> Table {
    let mut clients: Vec<_> = stat.clients.iter().zip(&figures.clients).collect();
    clients.sort_by(|(a, x), (b, y)| y.window.iops().total_cmp(&x.window.iops()).then(b.leases.cmp(&a.leases)));
    table(
        &clients,
        &[
            ("CLID", &|(it, _)| it.client.0.to_string()),
            ("LEASES", &|(it, _)| it.leases.to_string()),
            ("HOST", &|(it, _)| it.host_name.clone()),
            ("PURPOSE", &|(it, _)| it.purpose.clone()),
        ],
        |_| false,
    )
}

/// All columns of the volumes that are in use, the busiest first.
pub fn volumes(status: &Status) -> Table {
    let volumes: Vec<_> = status.figures.volumes.iter().map(|item| ((), item)).collect();
    table(
        &volumes,
        &[("SIZE", &|((), it)| bytes(it.capacity_bytes.unwrap_or(0) as f64)), ("VOLUME", &|((), it)| it.name.clone())],
        |()| false,
    )
}
