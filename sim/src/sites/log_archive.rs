//! I21: two agents keep the log archive amid faults, and a scan of the chunk server must give the metadata back at any
//! moment. Design: `docs/design/simulator.md`, "The log archive".

use super::recovery::falsified;
use super::{Role, Sites, Verdict, connect};
use crate::world::{MS, SECOND};
use cairn_archive::{Archive, Found};
use cairn_client::{OnNoSpace, SizeRule, roster};
use cairn_cs::CsCore;
use cairn_env::Buf;
use cairn_env::block::BlockOp;
use cairn_env_real::simulated::Host;
use cairn_mds::MdsCore;
use cairn_meta::{BaseKv, MemKv, Meta};
use cairn_stdx::planted;
use cairn_types::{Duration, VolumeId};
use cairn_wire::auth::ClusterKey;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::{LeaseMode, MdsError, MdsReply, MdsRequest, VolumeOptions, ask};
use cairn_wire::pass::PassKey;
use std::collections::BTreeMap;

pub(super) const DISK_SIZE: u64 = 40 << 20;
const ROUNDS: usize = 10;
/// What a current archive may lack.
const LOSS_MAX: u64 = 15 * SECOND;
/// Time for an agent to take over, and to write a base.
const CATCH_UP: u64 = 45 * SECOND;
const BURST_GAP: u64 = 20 * MS;
const PASS_KEY: PassKey = PassKey(*b"the key that signs all passes...");

/// The state of the leader after an entry.
struct Seen {
    at: u64,
    catalog: Vec<(String, u64)>,
    hash: u64,
}

/// What the metadata server has applied, by index.
#[derive(Default)]
pub(super) struct History(BTreeMap<u64, Seen>);

fn catalog(meta: &Meta) -> Vec<(String, u64)> {
    match meta.query(&MdsRequest::VolumeList { after: String::new(), limit: u32::MAX }) {
        Ok(MdsReply::Volumes { volumes, .. }) => volumes.into_iter().map(|it| (it.name, it.size)).collect(),
        _ => Vec::new(),
    }
}

impl History {
    pub fn observe(&mut self, now: u64, core: &MdsCore) {
        let meta = core.meta();
        self.0.entry(core.applied()).or_insert_with(|| Seen {
            at: now,
            catalog: catalog(meta),
            hash: meta.full_hash(),
        });
    }
}

struct Scene<'a> {
    sites: &'a mut Sites,
    agents: [usize; 2],
    /// Secrets change in this seed, so the archive's state differs from the leader's in those.
    has_secrets: bool,
    /// The keys of the passwords, the present one last.
    passwords: Vec<ClusterKey>,
    changes: u64,
    /// The furthest that a scan has reached in each archive.
    reached: BTreeMap<VolumeId, u64>,
}

impl Scene<'_> {
    /// Creates, grows, renames and deletes volumes, and fills the ring with values.
    fn work(&mut self, steps: u64) -> Verdict {
        for _ in 0..steps {
            self.changes += 1;
            let number = self.changes;
            let name = format!("v{}", self.sites.rng.below(6));
            let kind = self.sites.rng.below(3);
            let value = vec![number as u8; self.sites.rng.below(24 << 10) as usize];
            let change = async move |sites: Vec<cairn_bridge::Site>| {
                let client = &sites[0].local.client;
                let request = match client.ask(ask::VolumeGet { name: name.clone() }).await {
                    Ok(it) if kind == 0 => MdsRequest::VolumeDelete { volume: it.volume },
                    Ok(it) if kind == 1 => {
                        MdsRequest::VolumeRename { volume: it.volume, name: format!("v{}", number % 6) }
                    }
                    Ok(it) => MdsRequest::VolumeResize { volume: it.volume, size: it.size + 4096, shrink: false },
                    Err(_) => MdsRequest::VolumeCreate { name, size: number << 12, options: VolumeOptions::default() },
                };
                // A call may fail amid faults. The history has what was done.
                let _ = client.call(request).await;
                let _ = client
                    .call(MdsRequest::KvPut { key: vec![b'a' + (number % 4) as u8], value, expected: None })
                    .await;
                Ok(())
            };
            self.sites.check("a change", change)?;
            let pause = self.sites.rng.range(MS, 600 * MS);
            self.watch_for(pause)?;
        }
        Ok(())
    }

    /// Lets time pass, and now and then scans between writes that follow each other closely, as those of a base do.
    fn watch_for(&mut self, length: u64) -> Verdict {
        let end = self.sites.world.now() + length;
        self.sites.world.wake_driver(length, 0);
        let cs = self.sites.servers[0].nodes[1];
        let mut last = (None, 0);
        while self.sites.world.now() < end && self.sites.verdict().is_ok() {
            self.sites.step();
            let writes = self.sites.world.inspect(cs, |core: &mut CsCore| core.store().stats().tail_entries);
            let now = self.sites.world.now();
            if writes != last.0 {
                if now < last.1 + BURST_GAP && self.sites.rng.chance(1, 4) {
                    self.examine()?;
                }
                last = (writes, now);
            }
        }
        Ok(())
    }

    fn change_secrets(&mut self) -> Verdict {
        let new = ClusterKey::from_bytes([self.passwords.len() as u8; 32]);
        self.passwords.push(new.clone());
        self.sites.check("a new password", async move |sites| {
            let client = &sites[0].local.client;
            let trust = client.trust();
            client.call(MdsRequest::Project(ProjectRequest::SetPassKey { key: PASS_KEY, replace: true })).await?;
            roster::update(client, |roster| {
                roster.renew_secret(trust.cluster_key());
                roster.enroll_password(trust.cluster_key(), &new).expect("the host opens the secret");
                roster.generation += 1;
                Ok::<_, MdsError>(None)
            })
            .await?;
            Ok(())
        })
    }

    /// Writes until the cluster takes no more.
    fn fill(&mut self) -> Verdict {
        self.sites.check("filling the cluster", async |sites| {
            let client = &sites[0].local.client;
            let options = VolumeOptions { chunk_size: Some(DISK_SIZE.next_power_of_two()), ..VolumeOptions::default() };
            let info = client.ask(ask::VolumeCreate { name: "ballast".to_owned(), size: DISK_SIZE, options }).await?;
            let volume = client.open(info.volume, LeaseMode::Exclusive, SizeRule::Fixed).await.expect("it is new");
            let mut offset = 0;
            for size in [1 << 20, 64 << 10, 4096] {
                let data = Buf::copy_from(&vec![7; size]);
                while volume.run(BlockOp::Write { offset, data: data.clone(), fua: true }).await.is_ok() {
                    offset += size as u64;
                }
            }
            volume.release_with(|| ());
            Ok(())
        })
    }

    fn inject_fault(&mut self) {
        let length = self.sites.rng.range(SECOND, 25 * SECOND);
        let agent = self.agents[self.sites.rng.below(2) as usize];
        let [mds, cs] = self.sites.servers[0].nodes;
        match self.sites.rng.below(7) {
            0 => self.sites.kill_for(agent, length),
            1 => self.sites.freeze_for(agent, length),
            2 => self.agents.into_iter().for_each(|agent| self.sites.kill_for(agent, length + 15 * SECOND)),
            3 => self.sites.cut_power_of_servers(0, SECOND),
            kind => {
                self.sites.world.power_cut(if kind == 4 { cs } else { mds });
                self.sites.later(SECOND, super::Repair::StartServers(0));
            }
        }
    }

    /// Somebody else reads the state, so the next base has to wait for its turn.
    fn delay_bases(&mut self) {
        let site = self.sites.clients.borrow()[0].clone();
        self.sites.processes[0].machine.spawn(Box::pin(async move {
            let _ = site.cluster.call(MdsRequest::StatePage { token: 1, page: 0 }).await;
        }));
    }

    fn scan(&mut self) -> Verdict<(Vec<Vec<u8>>, u64)> {
        let cs = self.sites.servers[0].nodes[1];
        self.sites.run_until(SECOND, |sites| sites.world.nodes[cs.0].disks[0].is_idle());
        self.sites.servers[0].scan_archive(&self.sites.world).map_err(falsified)
    }

    /// Checks what a recovery would get now, and returns the state of a current archive.
    fn examine(&mut self) -> Verdict<Option<(u64, MemKv)>> {
        let (frames, needs) = self.scan()?;
        let found = Found::new(&frames, needs);
        let archives = found.archives();
        let mut current = None;
        for archive in &archives {
            let state = self.replay(archive)?;
            if archive.is_current {
                self.check_loss(archive, &state)?;
                current = Some((found.end().index, state));
            }
        }
        for (id, reached) in &self.reached {
            let now = archives.iter().find(|archive| archive.id == *id).map(|archive| archive.reach.index);
            if now < Some(*reached) {
                return Err(falsified(format!("archive {id} reached entry {reached}, and now {now:?}")));
            }
        }
        self.reached.extend(archives.iter().map(|archive| (archive.id, archive.reach.index)));
        Ok(current)
    }

    fn replay(&self, archive: &Archive<'_>) -> Verdict<MemKv> {
        let index = archive.reach.index;
        // The archive may end before the last change of the password.
        let opened = self.passwords.iter().rev().find_map(|key| archive.replay(key, None).ok());
        let state = opened.ok_or_else(|| falsified(format!("no password gives the state at {index}")))?;
        let pairs = state.scan(&[0], &[u8::MAX], usize::MAX);
        if pairs.iter().any(|(_, value)| value.windows(32).any(|bytes| bytes == PASS_KEY.0)) {
            return Err(falsified("the archive has the key of the passes".to_owned()));
        }
        let meta = Meta::open(MemKv::from_iter(pairs));
        let Some(seen) = self.sites.history.as_ref().and_then(|history| history.0.get(&index)) else {
            return Ok(state);
        };
        self.sites.shared.commands.set(self.sites.shared.commands.get() + 1);
        if catalog(&meta) != seen.catalog || (!self.has_secrets && meta.full_hash() != seen.hash) {
            let detail =
                format!("at {index} the archive has {:?}, and the leader had {:?}", catalog(&meta), seen.catalog);
            return Err(falsified(detail));
        }
        Ok(state)
    }

    /// A chunk server that is down hears of no lag.
    fn check_loss(&mut self, archive: &Archive<'_>, state: &MemKv) -> Verdict {
        let archived = catalog(&Meta::open(MemKv::from_iter(state.scan(&[0], &[u8::MAX], usize::MAX))));
        let history = &self.sites.history.as_ref().expect("the scene keeps it").0;
        let lacked = history.range(archive.reach.index + 1..).find(|(_, seen)| seen.catalog != archived);
        let since = lacked.map(|(_, seen)| seen.at.max(self.sites.servers[0].started_at));
        match since.filter(|_| self.sites.servers[0].is_running(&self.sites.world)) {
            Some(since) if self.sites.world.now() > since + LOSS_MAX => {
                Err(falsified(format!("an archive that ends at {} passes for current", archive.reach.index)))
            }
            _ => Ok(()),
        }
    }

    /// Once all is repaired, the archive must have everything, and open with the last password alone.
    fn settle(&mut self) -> Verdict<(u64, MemKv)> {
        let healed = self.sites.repairs.iter().map(|(at, _)| *at).max().unwrap_or(0);
        self.sites.run_for(healed.saturating_sub(self.sites.world.now()) + CATCH_UP);
        let (end, state) = self.examine()?.ok_or_else(|| falsified("the archive does not catch up".to_owned()))?;
        let (frames, needs) = self.scan()?;
        let found = Found::new(&frames, needs);
        let newest = found.archives().remove(0);
        let opens = Vec::from_iter(self.passwords.iter().map(|key| newest.replay(key, None).is_ok()));
        if opens.iter().position(|opens| *opens) != Some(opens.len() - 1) {
            return Err(falsified(format!("these passwords open the archive: {opens:?}")));
        }
        Ok((end, state))
    }

    fn run_rounds(&mut self, has_faults: bool) -> Verdict {
        for _ in 0..ROUNDS {
            if self.sites.rng.chance(1, 3) {
                self.delay_bases();
            }
            for _ in 0..4 {
                let steps = self.sites.rng.range(1, 8);
                self.work(steps)?;
                self.examine()?;
            }
            if has_faults {
                self.inject_fault();
            }
            self.examine()?;
        }
        Ok(())
    }
}

impl Sites {
    pub(super) fn run_log_archive(&mut self, seed: u64, has_faults: bool) -> Verdict {
        planted::set_small_limits(planted::available());
        self.history = Some(History::default());
        self.set_up(Duration::ZERO)?;
        let agents = [self.processes.len(), self.processes.len() + 1];
        let mds = self.servers[0].client_config("").mds[0].ip();
        for (name, address) in [("beside-metadata", Some(mds)), ("apart", None)] {
            self.add((name, Some(0), Role::Service), move |_, config| async move {
                let config = cairn_client::ClientConfig { on_no_space: OnNoSpace::Wait, ..config };
                cairn_archive::run(&connect(&config).await, &move || address).await
            });
        }
        let passwords = vec![self.servers[0].client_config("").key];
        let has_secrets = seed % 4 == 1;
        let mut scene = Scene { sites: self, agents, has_secrets, passwords, changes: 0, reached: BTreeMap::new() };
        scene.work(8)?;
        scene.settle()?;
        if has_secrets {
            scene.change_secrets()?;
        } else if seed % 4 == 2 {
            scene.fill()?;
        }
        scene.run_rounds(has_faults)?;
        let (end, state) = scene.settle()?;
        let mds = scene.sites.servers[0].nodes[0];
        let before = scene.sites.world.inspect(mds, |core: &mut MdsCore| catalog(core.meta()));
        if seed % 4 == 2 {
            return Ok(());
        }
        scene.sites.servers[0].last_index = end;
        scene.sites.recover(state)?;
        let after = scene.sites.world.inspect(mds, |core: &mut MdsCore| catalog(core.meta()));
        if after != before {
            return Err(falsified(format!("the volumes were {before:?}, and are recovered as {after:?}")));
        }
        // The recovered cluster starts a second archive, beside the first.
        scene.work(8)?;
        scene.settle().map(drop)
    }
}
