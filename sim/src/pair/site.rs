//! A site: a volume with a write cache, the stored records, and shells like the bridge's around the production cores.

use super::checker::{Expectation, Versions};
use super::{BLOCKS, Event, MS, WITNESS, World};
use cairn_env::BufMut;
use cairn_env::block::{BlockOp, BlockReply, BlockResult, Extent};
use cairn_mirror::{
    Checksums, DirtyMap, Effect, IoId, Log, Mirror, Report, Side, Stance, Standing, Token, Verdict, Watch,
};
use cairn_types::{BLOCK_SIZE, BLOCK_SIZE_U64, Instant};
use std::collections::BTreeMap;

const REGION_SIZE: u64 = 2 * BLOCK_SIZE_U64;
pub(super) const WITNESS_NAME: &str = "witness";
const ANSWER_TIME_MAX: u64 = 5000 * MS;

/// What the sites send each other. Except for the first three, it belongs to a link.
#[derive(Debug)]
pub(super) enum Message {
    Generation(u64),
    /// Of a recovered primary. The answer has the generation in which it goes on.
    Rejoin(u64),
    Rejoined(u64),
    Hello {
        generation: u64,
        term: u64,
        standing: Standing,
    },
    Linked(DirtyMap),
    Op(IoId, BlockOp),
    Compare(IoId, u64, cairn_env::Buf),
    Answer(IoId, BlockResult),
    Heartbeat(Instant),
    Alive(Instant),
    Round(u64),
    HasRound(u64),
}

/// The client that holds a primary.
pub(super) struct Holder {
    pub term: u64,
    pub mirror: Mirror,
    /// The link that is up or is being set up, and when that began.
    link: Option<(u64, u64)>,
    /// With the block and the version of a write.
    pub ops: BTreeMap<IoId, (Expectation, BlockOp)>,
    pub is_switching: bool,
}

#[derive(Default)]
pub(super) struct Site {
    pub durable: Versions,
    pub cache: Versions,
    pub side: Option<Side>,
    pub log: Log,
    /// Percent of the true rate at which its clock runs.
    pub clock_rate: u64,
    pub down_until: u64,
    pub holder: Option<Holder>,
    pub watch: Option<Watch>,
    /// Only a secondary has one.
    pub link: Option<u64>,
    /// The side as it was reported, while the secondary outwaits the lease to take over.
    pub promoted: Option<Side>,
    token: Option<Token>,
    /// The report that awaits its verdict: its number, its time, and the side as it was read.
    pub asked: Option<(u64, u64, Side)>,
    next_report: u64,
    /// Recoveries of its metadata that have ended.
    pub resumptions: u64,
}

fn blocks(offset: u64, len: u64) -> std::ops::Range<usize> {
    (offset / BLOCK_SIZE_U64) as usize..((offset + len) / BLOCK_SIZE_U64) as usize
}

pub(super) fn version_in(data: &[u8]) -> u64 {
    u64::from_le_bytes(data[..8].try_into().expect("eight bytes"))
}

pub(super) fn data_of(versions: &[u64]) -> cairn_env::Buf {
    let mut data = BufMut::zeroed(versions.len() * BLOCK_SIZE);
    data.chunks_mut(BLOCK_SIZE).zip(versions).for_each(|(block, it)| block[..8].copy_from_slice(&it.to_le_bytes()));
    data.freeze()
}

impl Site {
    pub(super) fn new(is_home: bool, clock_rate: u64) -> Self {
        let log = Log { dirty: if is_home { DirtyMap::everything() } else { DirtyMap::default() }, ..Log::default() };
        Self { side: Some(Side::new(1, is_home)), log, clock_rate, ..Self::default() }
    }

    pub(super) fn side(&self) -> &Side {
        self.side.as_ref().expect("a site has a side")
    }

    /// True while its last report has had no outcome.
    pub(super) fn is_waiting(&self, time: u64) -> bool {
        self.promoted.is_some() || self.asked.as_ref().is_some_and(|asked| time < asked.1 + ANSWER_TIME_MAX)
    }

    /// Ends the bridge's process.
    pub(super) fn lose_bridge(&mut self) {
        self.watch = None;
        self.link = None;
        self.token = None;
        self.asked = None;
        self.promoted = None;
    }

    pub(super) fn adopt(&mut self, generation: u64) {
        if generation > self.side().generation {
            self.side = Some(self.side().adopted(generation));
            self.log = Log { dirty: self.log.dirty.clone(), ..Log::default() };
            self.holder = None;
            self.lose_bridge();
        }
    }

    fn compare(&self, offset: u64, data: &[u8]) -> BlockReply {
        let extent = |(block, data): (usize, &[u8])| {
            let differs = self.cache[block] != version_in(data);
            Extent { offset: block as u64 * BLOCK_SIZE_U64, len: BLOCK_SIZE_U64, data: differs }
        };
        BlockReply::Extents(blocks(offset, data.len() as u64).zip(data.chunks(BLOCK_SIZE)).map(extent).collect())
    }

    fn resume(&mut self, generation: u64) {
        let (side, log) = self.side().resumed(generation);
        self.side = Some(side);
        self.log = log;
        self.holder = None;
        self.resumptions += 1;
        self.lose_bridge();
    }

    fn apply(&mut self, op: &BlockOp) -> BlockResult {
        match op {
            BlockOp::Read { offset, len } => {
                return Ok(BlockReply::Data([data_of(&self.cache[blocks(*offset, u64::from(*len))])].into()));
            }
            BlockOp::Extents { offset, len } => {
                let data = self.cache[blocks(*offset, *len)].iter().any(|version| *version != 0);
                return Ok(BlockReply::Extents(vec![Extent { offset: *offset, len: *len, data }]));
            }
            BlockOp::Write { offset, data, fua } => {
                for (block, data) in blocks(*offset, data.len() as u64).zip(data.chunks(BLOCK_SIZE)) {
                    self.cache[block] = version_in(data);
                    self.durable[block] = if *fua { self.cache[block] } else { self.durable[block] };
                }
            }
            BlockOp::Discard { offset, len } => self.cache[blocks(*offset, *len)].fill(0),
            BlockOp::Flush => self.durable = self.cache,
            other => unreachable!("nobody submits {other:?}"),
        }
        Ok(BlockReply::Done)
    }
}

impl World {
    pub(super) fn clock(&self, site: usize) -> Instant {
        Instant(self.now / 100 * self.sites[site].clock_rate)
    }

    /// Gives the holder of a site an event, and carries out the effects.
    pub(super) fn with_holder(&mut self, site: usize, event: impl FnOnce(&mut Holder, Instant)) {
        let now = self.clock(site);
        let Some(mut holder) = self.sites[site].holder.take() else { return };
        event(&mut holder, now);
        while let Some(effect) = holder.mirror.next_effect() {
            let term = holder.term;
            let link = holder.link.map_or(0, |it| it.0);
            match effect {
                Effect::Local(id, op) => self.after(1, 30, Event::Disk { site, term, id, op }),
                Effect::Save(log) => self.after(1, 60, Event::Saved { site, term, log }),
                Effect::Remote(id, op) => self.send(site, link, Message::Op(id, op)),
                Effect::Compare(id, offset, data) => self.send(site, link, Message::Compare(id, offset, data)),
                Effect::Heartbeat(sent) => self.send(site, link, Message::Heartbeat(sent)),
                Effect::Announce(round, _) => self.send(site, link, Message::Round(round)),
                Effect::Disconnect(_) => holder.link = None,
                Effect::Done(id, result) => {
                    let (expected, op) = holder.ops.remove(&id).expect("it was submitted");
                    self.answered(site, expected, op, result)
                }
            }
        }
        self.sites[site].holder = Some(holder);
    }

    fn is_held_in(&self, site: usize, term: u64) -> bool {
        self.sites[site].holder.as_ref().is_some_and(|holder| holder.term == term)
    }

    pub(super) fn disk_done(&mut self, site: usize, term: u64, id: IoId, op: &BlockOp) {
        if self.is_held_in(site, term) {
            let result = self.sites[site].apply(op);
            self.with_holder(site, |holder, now| holder.mirror.local_done(now, id, result));
        }
    }

    pub(super) fn log_saved(&mut self, site: usize, term: u64, log: Log) {
        if self.is_held_in(site, term) {
            self.sites[site].log = log;
            self.with_holder(site, |holder, now| holder.mirror.saved(now));
        }
    }

    pub(super) fn tick(&mut self, site: usize) {
        let now = self.clock(site);
        let time = self.now;
        let number = self.number();
        let has_bridge = self.has_bridge(site);
        let may_hold = self.may_hold(site);
        self.attest(site);
        self.take_over(site);
        if self.sites[site].side().is_recovered {
            self.excuse(site, time);
        }
        let it = &mut self.sites[site];
        let side = it.side().clone();
        if !side.is_primary() && has_bridge {
            it.watch.get_or_insert_with(|| Watch::new(now));
        } else if side.may_serve() && it.holder.is_none() && may_hold {
            let mut mirror = Mirror::new(now, BLOCKS as u64 * BLOCK_SIZE_U64, REGION_SIZE, it.log.clone());
            mirror.set_checksums(if self.has_checksums { Checksums::Always } else { Checksums::AfterFirstCopy });
            it.holder = Some(Holder { term: number, mirror, link: None, ops: BTreeMap::new(), is_switching: false });
        }
        self.with_holder(site, |holder, now| holder.mirror.tick(now));
        if let Some(holder) = self.sites[site].holder.as_mut().filter(|holder| !holder.mirror.is_linked())
            && holder.link.is_none_or(|(_, begun)| time > begun + 2000 * MS)
        {
            holder.link = Some((number, time));
            let hello =
                Message::Hello { generation: side.generation, term: holder.term, standing: holder.mirror.standing() };
            self.send(site, number, hello);
        }
        let it = &mut self.sites[site];
        if !has_bridge || time < it.next_report || it.is_waiting(time) {
            return;
        }
        it.next_report = time + 500 * MS;
        let reports = if side.is_primary() {
            vec![(
                site,
                Report::new(side.generation, side.vouching(it.token), Stance::Primary { revoked: it.log.revoked() }),
            )]
        } else {
            self.report_group(site)
        };
        for (site, _) in &reports {
            let it = &mut self.sites[*site];
            it.asked = Some((number, time, it.side().clone()));
            it.next_report = time + 500 * MS;
        }
        if !reports.is_empty() {
            self.carry(site % 2, WITNESS, Event::Report { site, number, reports: reports.clone() });
        }
        for (site, report) in reports {
            self.send(site, number, Message::Generation(report.generation));
        }
        if side.is_primary() && side.is_recovered {
            self.send(site, number, Message::Rejoin(side.generation));
        }
    }

    pub(super) fn judged(&mut self, number: u64, reports: &[(usize, Report)], verdicts: &[Verdict]) {
        let asked = |it: &(usize, Report)| Some((it.0, self.sites[it.0].asked.take_if(|asked| asked.0 == number)?.2));
        let sides: Vec<(usize, Side)> = reports.iter().filter_map(asked).collect();
        if sides.len() < reports.len() {
            return;
        }
        let (site, report) = reports[0];
        let verdict = verdicts[0];
        let Stance::Primary { revoked } = report.stance else { return self.group_judged(&sides, verdicts) };
        self.sites[site].token = Some(verdict.token);
        self.sites[site].adopt(verdict.generation);
        self.with_holder(site, |holder, now| {
            if verdict.is_granted && holder.mirror.wanted_revocation().is_some_and(|it| it.0 == revoked) {
                holder.mirror.revoked(now, revoked);
            }
        });
    }

    pub(super) fn receive(&mut self, site: usize, link: u64, message: Message) {
        if matches!(message, Message::Hello { .. } | Message::Op(..)) && !self.has_storage(site) {
            // A link never loses one message and carries the next.
            self.sites[site].link.take_if(|own| *own == link);
            return;
        }
        let now = self.clock(site);
        let it = &mut self.sites[site];
        let own = it.side().clone();
        let mut is_heard = || it.watch.as_mut().is_some_and(|watch| watch.heard(now));
        let reply = match message {
            Message::Generation(generation) => return it.adopt(generation),
            Message::Rejoin(generation) => {
                let Some(side) = own.rejoined(generation) else { return };
                it.adopt(side.generation);
                Message::Rejoined(side.generation)
            }
            Message::Rejoined(generation) if own.is_recovered && generation == own.generation + 2 => {
                return it.resume(generation);
            }
            Message::Rejoined(_) => return,
            Message::Hello { generation, term, standing } => {
                if own.linked(generation, term).is_none() || !own.may_revoke(standing) || !is_heard() {
                    return;
                }
                if own.is_recovered {
                    it.resume(generation);
                    it.watch = Some(Watch::new(now));
                }
                it.side = it.side().linked(generation, term);
                it.link = Some(link);
                Message::Linked(it.log.dirty.clone())
            }
            Message::Op(..) | Message::Compare(..) | Message::Heartbeat(_) | Message::Round(_)
                if it.link != Some(link) =>
            {
                return;
            }
            Message::Heartbeat(sent) if is_heard() => Message::Alive(sent),
            Message::Heartbeat(_) => return,
            Message::Op(id, op) => Message::Answer(id, it.apply(&op)),
            Message::Compare(id, offset, data) => Message::Answer(id, Ok(it.compare(offset, &data))),
            Message::Round(round) => {
                it.side =
                    Some(Side { round: Some(round), witness: Some(WITNESS_NAME.to_owned()), ..it.side().clone() });
                it.log = Log::default();
                self.checkers[site / 2].follows(site % 2);
                Message::HasRound(round)
            }
            answer => return self.receive_answer(site, link, answer),
        };
        self.send(site, link, reply);
    }

    fn receive_answer(&mut self, site: usize, link: u64, answer: Message) {
        self.with_holder(site, |Holder { mirror, link: own, .. }, now| match answer {
            _ if own.is_none_or(|own| own.0 != link) => {}
            Message::Linked(dirty) => mirror.linked(now, &dirty, Some(WITNESS_NAME.to_owned())),
            Message::Answer(id, result) => mirror.remote_done(now, id, result),
            Message::Alive(sent) => mirror.heartbeat_answered(now, sent),
            Message::HasRound(round) => mirror.announced(round),
            other => unreachable!("{other:?} is no answer"),
        });
    }
}
