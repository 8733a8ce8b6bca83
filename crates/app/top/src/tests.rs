//! The screen at its two reference sizes, and at absurd ones.

use crate::Status;
use crate::screen::Screen;
use cairn_telemetry::{Allocatable, Collector, Item, Process, Rates, Scope};
use cairn_types::{ClientId, ClusterId, CsId, MdsId};
use cairn_wire::mds::{
    ChunkCounts, ClusterEvent, ClusterHealth, ClusterStat, CsFlags, CsInfo, CsState, CsStats, Location, MdsInfo,
    SessionInfo, Severity,
};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::KeyCode;

fn stat(disks: u32) -> ClusterStat {
    let addr = "10.0.0.1:2510".parse().unwrap();
    let cs = |n: u32| CsInfo {
        cs: CsId(1025 + n),
        addr,
        location: Location { host_name: format!("node{}", n / 12), ..Location::default() },
        tier: 0,
        state: if n + 1 == disks { CsState::Inactive } else { CsState::Active },
        draining: false,
        stats: CsStats { capacity: 8 << 40, used: 3 << 40, chunks: 49_152, ..CsStats::default() },
        repository: "/cs".to_owned(),
    };
    let client = SessionInfo { client: ClientId(7), host_name: "a\x1b[2Jb".into(), purpose: "mount".into(), leases: 2 };
    let mut servers: Vec<CsInfo> = (0..disks).map(cs).collect();
    servers[0].stats.flags = CsFlags::DAMAGED;
    ClusterStat {
        name: "lab".to_owned(),
        cluster: ClusterId::default(),
        health: ClusterHealth::Degraded,
        capacity: 32 << 40,
        used: 12 << 40,
        inodes: 5,
        volumes: 1,
        chunks: ChunkCounts { total: 10, healthy: 8, standby: 2, ..ChunkCounts::default() },
        damaged: 0,
        mds: (1..=3).map(|id| MdsInfo { mds: MdsId(id), addr, voter: true, repository: String::new() }).collect(),
        leader: Some(MdsId(2)),
        mds_silent: Vec::new(),
        cs: servers,
        clients: vec![client],
        mds_ill: Vec::new(),
        brake: None,
        counting: false,
        stuck: None,
    }
}

fn status(disks: u32) -> Status {
    let stat = stat(disks);
    let mut figures = Collector::default().snapshot(&stat);
    figures.time = 0;
    figures.volumes.push(Item::new(Scope::Volume, 9, "vm1"));
    let read_iops = 123_000.0;
    let read_bytes_per_s = 500e6;
    let read_us_per_s = 123_000.0 * 250.0;
    let window = Rates { read_iops, read_bytes_per_s, read_us_per_s, latency_max_us: 1_200_000, ..Rates::default() };
    let process = Process { build: "0.2.0".into(), direct_io: true, leader_ms: Some(61_000), ..Process::default() };
    let lists =
        [&mut figures.disks[..disks as usize - 1], &mut figures.mds, &mut figures.clients, &mut figures.volumes];
    for item in lists.into_iter().flatten().chain([&mut figures.cluster]) {
        item.age_ms = Some(0);
        item.process = Some(Box::new(process.clone()));
        item.window = Rates { busy: 1.0, queue_depth: 30.75, ..window };
    }
    let event = |number| {
        let code = "MDS-4010".to_owned();
        let text = format!("event {number}");
        ClusterEvent { number, wall_ns: 0, severity: Severity::Warning, code, text }
    };
    let redundancy = "3:2".parse().unwrap();
    let stripes = Default::default();
    let allocatable = Some(Allocatable {
        capacity: 10 << 40,
        free: 6 << 40,
        redundancy,
        stripes,
        compressed: Default::default(),
        arrivals: 0,
        arriving_size: 0,
    });
    Status {
        stat,
        figures,
        allocatable,
        events: (1..=60).map(event).collect(),
        ha: Default::default(),
        drives: Vec::new(),
        quota: None,
    }
}

fn draw(screen: &mut Screen, status: &Status, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(frame, Some(status), None)).unwrap();
    let row = |cells: &[ratatui::buffer::Cell]| cells.iter().map(|cell| cell.symbol()).collect::<String>();
    let rows = terminal.backend().buffer().content.chunks(usize::from(width.max(1))).map(row);
    rows.map(|row| format!("{}\n", row.trim_end())).collect()
}

fn after(keys: &str, status: &Status, size: (u16, u16)) -> String {
    let mut screen = Screen::default();
    assert!(keys.chars().all(|key| screen.press(KeyCode::Char(key))));
    draw(&mut screen, status, size.0, size.1)
}

fn has_row(screen: &str, words: &str) -> bool {
    screen.lines().any(|line| line.split_whitespace().collect::<Vec<_>>().join(" ").starts_with(words))
}

#[test]
fn a_small_terminal_shows_every_section_and_the_servers_in_trouble() {
    let screen = after("", &status(756), (80, 24));
    assert_eq!(screen, include_str!("80x24.txt"), "\n{screen}");
}

#[test]
fn a_large_terminal_shows_more_columns_and_the_volumes() {
    let screen = after("", &status(4), (200, 50));
    for row in [
        "CSID STATUS TIER SPACE FREE REPLICAS IOWAIT IOLAT(ms) QDEPTH READ WRITE RD_OPS WR_OPS FLAGS BUILD_VERSION HOST",
        "1025 active 0 8T 5T 49152 100% 0.25/1200 30.8 477M 0 123k 0 CDh 0.2.0 node0",
        "0 477M 0 123k 0 0 0.25/1200 30.8 vm1",
        "01-01 00:00:00 WRN MDS-4010 event 45",
    ] {
        assert!(has_row(&screen, row), "{row} in\n{screen}");
    }
}

#[test]
fn keys_choose_tables_columns_and_summary_lines() {
    let status = status(4);
    for (keys, row) in [
        ("v", "Repl IO: read"),
        ("V", "Tiers: 0: 12T of 32T used"),
        ("d", "1026 100% 477M 0 123k 0 0.25 - 30.8 CD node0:/cs"),
        ("dd", "MDSID"),
        ("i", "1025 active 0 CDh 0.2.0"),
        ("i", "CLID RMW"),
        ("ii", "CSID STATUS READ"),
        ("l", "SIZE READ"),
        ("?", "Flag R"),
    ] {
        let screen = after(keys, &status, (80, 24));
        assert!(has_row(&screen, row), "{row} after {keys} in\n{screen}");
    }
    assert!(!Screen::default().press(KeyCode::Char('q')));
}

#[test]
fn a_long_table_scrolls_to_its_end_and_no_further() {
    let mut screen = Screen::default();
    let status = status(756);
    for key in [KeyCode::Char('c'), KeyCode::End, KeyCode::Down] {
        screen.press(key);
    }
    assert!(has_row(&draw(&mut screen, &status, 80, 24), "1779 active"));
    screen.press(KeyCode::Up);
    assert!(!has_row(&draw(&mut screen, &status, 80, 24), "1779 active"));
}

#[test]
fn any_size_can_be_drawn() {
    let status = status(4);
    for keys in ["", "v", "d", "e"] {
        for size in [(0, 0), (1, 1), (5, 8), (80, 2), (80, 9), (20, 37), (300, 100)] {
            assert!(after(keys, &status, size).lines().count() <= usize::from(size.1));
        }
    }
}

#[test]
fn ha_resources_get_a_section_once_there_are_any() {
    let mut status = status(4);
    assert!(!has_row(&after("", &status, (80, 24)), "RESOURCE"));
    status.ha = cairn_ha::status::example("fenced", "failed");
    for keys in ["", "r"] {
        let screen = after(keys, &status, (80, 24));
        assert!(has_row(&screen, "web web failed node1 script web"), "{screen}");
    }
}

#[test]
fn a_smart_warning_is_in_the_summary_and_the_drives_have_a_table() {
    let drive = cairn_hardware::health::Drive {
        host: "node1".into(),
        name: "sda".into(),
        health: "warning",
        temperature: Some(31),
        ..Default::default()
    };
    let status = Status { drives: vec![drive], ..status(4) };
    let mut screen = Screen::default();
    screen.press(KeyCode::Char('s'));
    let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
    terminal.draw(|frame| screen.draw(frame, Some(&status), None)).unwrap();
    let text = terminal.backend().to_string();
    for part in ["[WARN] SMART warning: sda on node1", "DISK  SMART  TEMP  CAPACITY", "sda   Warn    31C"] {
        assert!(text.contains(part), "{part}:\n{text}");
    }
}
