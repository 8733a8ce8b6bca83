//! Lays the summary, the tables and the events out on a terminal of any size.

use crate::tables::{self, Table};
use crate::{Status, drives, summary};
use cairn_admin::cluster::health_word;
use cairn_types::Timestamp;
use cairn_types::text::escape;
use cairn_wire::mds::{CsFlags, Severity};
use ratatui::Frame;
use ratatui::crossterm::event::KeyCode;
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

/// From this width on, tables have all their columns.
const WIDE: usize = 160;
/// Space beside a heading for the number of hidden rows.
const NOTE_WIDTH: usize = 9;

/// The sets of chunk server columns that `i` cycles through.
const CS_COLUMNS: [&str; 3] = [
    "CSID STATUS SPACE FREE REPLICAS IOWAIT IOLAT(ms) QDEPTH HOST",
    "CSID STATUS TIER FLAGS BUILD_VERSION UPTIME %CPU MEM HOST",
    "CSID STATUS READ WRITE RD_OPS WR_OPS FSYNCS REPL_RD REPL_WR HOST",
];
const CS_WIDE: [&str; 2] = [
    "CSID STATUS TIER SPACE FREE REPLICAS IOWAIT IOLAT(ms) QDEPTH READ WRITE RD_OPS WR_OPS FLAGS BUILD_VERSION HOST",
    "CSID STATUS READ WRITE RD_OPS WR_OPS FSYNCS RD_LAT WR_LAT SYNC_LAT REPL_RD REPL_WR ERRORS UPTIME %CPU MEM HOST",
];
const DISK_COLUMNS: &str = "CSID IOWAIT READ WRITE RD_OPS WR_OPS RD_LAT WR_LAT QDEPTH FLAGS PATH";
const DISK_WIDE: &str =
    "CSID STATUS IOWAIT READ WRITE RD_OPS WR_OPS FSYNCS RD_LAT WR_LAT SYNC_LAT QDEPTH ERRORS FLAGS PATH";
const CLIENT_COLUMNS: [&str; 2] =
    ["CLID LEASES READ WRITE RD_OPS WR_OPS FSYNCS IOLAT(ms) HOST", "CLID RMW QDEPTH ERRORS %CPU MEM UPTIME PURPOSE"];
const CLIENT_WIDE: &str = "CLID LEASES READ WRITE RD_OPS WR_OPS FSYNCS RMW IOLAT(ms) QDEPTH %CPU MEM HOST PURPOSE";
const VOLUME_COLUMNS: &str = "SIZE READ WRITE RD_OPS WR_OPS FSYNCS IOLAT(ms) QDEPTH VOLUME";

const KEYS: &str = "m:MDS c:CS d:disks u:clients l:volumes e:events i:columns v:more ?:help q:quit";
const HELP: &str = "\
a            All tables. Rates are per second, averaged over 20 seconds.
m c d u l e  Only metadata servers, chunk servers, disks, clients, volumes or
             events. r: HA resources. s: SMART. Arrows, PgUp and PgDn scroll.
i            The next set of columns for chunk servers and clients.
v            More summary lines.

IOLAT(ms)    Average and longest request. RD_LAT and WR_LAT are averages in ms.
IOWAIT       Share of the time in which the disk had a request in progress.
%CTIME       The same for the log of a metadata server.
RMW          Writes of part of a 4 KiB block, which need a read first.
Flag C, D    Checksums are on. The disk is used with direct I/O.
Flag J, c    It has a journal. The journal is clean.";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum View {
    #[default]
    All,
    Mds,
    ChunkServers,
    Disks,
    Clients,
    Volumes,
    Resources,
    Drives,
    Events,
    Help,
}

/// What the user has chosen with keys.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    view: View,
    verbose: bool,
    column_set: usize,
    scroll: usize,
    page: usize,
}

/// A heading and its rows.
struct Section {
    heading: String,
    rows: Vec<Line<'static>>,
    /// The key that shows it alone.
    key: char,
}

impl Section {
    fn of(table: &Table, titles: &'static str, key: char, width: usize) -> Self {
        let table = table.select(titles);
        let spacious = table.lines(2);
        let fits = spacious[0].len() + NOTE_WIDTH <= width
            && spacious.iter().all(|line| Span::raw(line.as_str()).width() <= width);
        let mut lines = if fits { spacious } else { table.lines(1) }.into_iter();
        let heading = lines.next().unwrap_or_default();
        let row =
            |(line, is_troubled): (String, bool)| if is_troubled { Line::from(line).yellow() } else { line.into() };
        Self { heading, rows: lines.zip(table.troubled).map(row).collect(), key }
    }

    fn events(status: &Status) -> Self {
        let rows = status.events.iter().rev().map(|event| {
            let (word, color) = match event.severity {
                Severity::Info => ("INF", Color::Reset),
                Severity::Warning => ("WRN", Color::Yellow),
                Severity::Error => ("ERR", Color::Red),
            };
            let time = Timestamp::from_nanos(event.wall_ns).to_rfc3339();
            let code = escape(&event.code);
            let text = escape(&event.text);
            Line::from(format!("{} {} {word} {code:<8} {text}", &time[5..10], &time[11..19])).fg(color)
        });
        Self { heading: "TIME (UTC)     SEV CODE     MESSAGE".to_owned(), rows: rows.collect(), key: 'e' }
    }

    fn help() -> Self {
        let flags = CsFlags::KNOWN.map(|(_, letter, what)| format!("Flag {letter}       Fault: {what}."));
        let rows = HELP.lines().map(str::to_owned).chain(flags).map(Line::from).collect();
        Self { heading: "HELP".to_owned(), rows, key: '?' }
    }

    /// The heading as a bar, with `note` at its right end if there is space.
    fn bar(&self, note: &str, width: usize) -> Line<'static> {
        let note = if self.heading.len() + 1 + note.len() <= width { note } else { "" };
        Line::from(format!("{:<pad$}{note}", self.heading, pad = width.saturating_sub(note.len()))).reversed()
    }
}

/// Deals `available` rows out in turns, so that a long table does not displace the others.
fn share(wanted: &[usize], mut available: usize) -> Vec<usize> {
    let mut shares = vec![0; wanted.len()];
    while available > 0 && shares != wanted {
        for (share, wanted) in shares.iter_mut().zip(wanted) {
            if *share < *wanted && available > 0 {
                *share += 1;
                available -= 1;
            }
        }
    }
    shares
}

fn title(status: &Status) -> Line<'static> {
    let health = health_word(&status.stat);
    let color = match health {
        "healthy" => Color::Green,
        "blocked" | "failed" => Color::Red,
        _ => Color::Yellow,
    };
    let leader = status.stat.leader.map(|leader| format!("Connected to {leader}   ")).unwrap_or_default();
    let time = Timestamp::from_secs(status.figures.time).to_rfc3339();
    let name = format!("{leader}Cluster {}: ", escape(&status.stat.name));
    let time = format!("   {} UTC", &time[11..19]);
    Line::from(vec![name.into(), Span::styled(health, Style::new().fg(color).bold()), time.into()])
}

fn summary_line(text: &str) -> Line<'static> {
    let color = [("[ERR]", Color::Red), ("[WARN]", Color::Yellow)].into_iter().find(|(word, _)| text.contains(word));
    Line::from(escape(text).into_owned()).fg(color.map_or(Color::Reset, |(_, color)| color))
}

impl Screen {
    /// Takes a key. Returns false when it asks to quit.
    pub fn press(&mut self, key: KeyCode) -> bool {
        let mut show = |view: View| (self.view, self.scroll) = (if self.view == view { View::All } else { view }, 0);
        match key {
            KeyCode::Char(letter) => match letter.to_ascii_lowercase() {
                'q' => return false,
                'a' => show(View::All),
                'm' => show(View::Mds),
                'c' => show(View::ChunkServers),
                'd' => show(View::Disks),
                'u' => show(View::Clients),
                'l' => show(View::Volumes),
                'r' => show(View::Resources),
                's' => show(View::Drives),
                'e' => show(View::Events),
                'h' | '?' => show(View::Help),
                'v' => self.verbose = !self.verbose,
                'i' => self.column_set = (self.column_set + 1) % 6,
                _ => {}
            },
            KeyCode::Esc => show(View::All),
            KeyCode::Up => self.scroll = self.scroll.saturating_sub(1),
            KeyCode::Down => self.scroll = self.scroll.saturating_add(1),
            KeyCode::PageUp => self.scroll = self.scroll.saturating_sub(self.page),
            KeyCode::PageDown => self.scroll = self.scroll.saturating_add(self.page),
            KeyCode::Home => self.scroll = 0,
            KeyCode::End => self.scroll = usize::MAX,
            _ => {}
        }
        true
    }

    fn section(&self, view: View, status: &Status, width: usize) -> Section {
        let pick = |narrow: &[&'static str], wide: &[&'static str]| {
            let sets = if width >= WIDE { wide } else { narrow };
            sets[self.column_set % sets.len()]
        };
        let (table, titles, key) = match view {
            View::Mds => (tables::metadata_servers(status), tables::MDS, 'm'),
            View::All | View::ChunkServers => (tables::chunk_servers(status), pick(&CS_COLUMNS, &CS_WIDE), 'c'),
            View::Disks => (tables::chunk_servers(status), pick(&[DISK_COLUMNS], &[DISK_WIDE]), 'd'),
            View::Clients => (tables::clients(status), pick(&CLIENT_COLUMNS, &[CLIENT_WIDE]), 'u'),
            View::Volumes => (tables::volumes(status), VOLUME_COLUMNS, 'l'),
            View::Resources => (crate::ha::resources(&status.ha.groups), crate::ha::RESOURCES, 'r'),
            View::Drives => (drives::table(&status.drives), pick(&[drives::COLUMNS], &[drives::WIDE]), 's'),
            View::Events => return Section::events(status),
            View::Help => return Section::help(),
        };
        Section::of(&table, titles, key, width)
    }

    fn overview(&self, status: &Status, width: usize, height: usize) -> Vec<Line<'static>> {
        let is_tall = height >= 30;
        let mut views = vec![View::Mds, View::ChunkServers, View::Clients, View::Volumes, View::Events];
        views.retain(|view| *view != View::Volumes || (is_tall && !status.figures.volumes.is_empty()));
        if !status.ha.groups.is_empty() {
            views.insert(2, View::Resources);
        }
        views.truncate(height / 2);
        let sections: Vec<Section> = views.iter().map(|view| self.section(*view, status, width)).collect();
        let available = height - sections.len() * (1 + usize::from(is_tall));
        // Events get two rows at first, and then whatever the tables leave.
        let wanted = |it: &Section| if it.key == 'e' { it.rows.len().min(2) } else { it.rows.len() };
        let mut shares = share(&sections.iter().map(wanted).collect::<Vec<_>>(), available);
        let left = available - shares.iter().sum::<usize>();
        shares.last_mut().into_iter().for_each(|last| *last += left);
        let mut lines = Vec::new();
        for (section, share) in sections.iter().zip(shares) {
            let hidden = section.rows.len().saturating_sub(share);
            let note =
                if hidden > 0 && section.key != 'e' { format!("+{hidden} ({})", section.key) } else { String::new() };
            lines.extend(is_tall.then(Line::default));
            lines.push(section.bar(&note, width));
            lines.extend(section.rows.iter().take(share).cloned());
        }
        lines
    }

    fn single(&mut self, status: &Status, width: usize, height: usize) -> Vec<Line<'static>> {
        let section = self.section(self.view, status, width);
        let total = section.rows.len();
        self.page = height.saturating_sub(1);
        self.scroll = self.scroll.min(total.saturating_sub(self.page));
        let note = if total > self.page { format!("{}/{total}", self.scroll + self.page) } else { String::new() };
        let bar = section.bar(&note, width);
        [bar].into_iter().chain(section.rows.into_iter().skip(self.scroll).take(self.page)).collect()
    }

    /// Draws `status`, below a line with the `problem` that keeps it from being updated.
    pub fn draw(&mut self, frame: &mut Frame<'_>, status: Option<&Status>, problem: Option<&str>) {
        let width = usize::from(frame.area().width);
        let height = usize::from(frame.area().height).saturating_sub(1);
        let mut lines: Vec<Line<'_>> = problem.iter().map(|text| summary_line(text).red().bold()).collect();
        match status {
            Some(status) => {
                lines.push(title(status));
                lines.extend(summary::lines(status, self.verbose).iter().map(|text| summary_line(text)));
                let rest = height.saturating_sub(lines.len());
                lines.extend(match self.view {
                    View::All => self.overview(status, width, rest),
                    _ => self.single(status, width, rest),
                });
            }
            None => lines.push("Connecting...".into()),
        }
        lines.resize(height, Line::default());
        lines.push(Line::from(KEYS).dim());
        frame.render_widget(Paragraph::new(lines), frame.area());
    }
}
