//! What a manager knows: its clusters and users, what the clusters report, and the witness.

use crate::directory::{ADMIN_TOKEN_FILE, Directory, JOIN_TOKEN_FILE, Member, OpenError, Stored, User};
use crate::tunnel::Tunnel;
use cairn_admin::access::Role;
use cairn_admin::{Error, Result};
use cairn_bridge::manager::{
    ClusterSummary, ManagedCluster, ManagedPair, ManagerKey, ManagerOverview, ManagerToken, PairReport, PairSide,
    WitnessEvent,
};
use cairn_env_real::clock::{self, monotonic};
use cairn_listen::Tls;
use cairn_mirror::{SILENCE, Verdict, Witness};
use cairn_types::NameRule;
use cairn_types::{Instant, Timestamp};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const CLUSTERS_MAX: usize = 128;
const USERS_MAX: usize = 1000;
const PAIRS_MAX: usize = 16_384;
/// A cluster whose last summary is older counts as disconnected.
pub(crate) const SUMMARY_AGE_MAX: Duration = Duration::from_secs(15);
/// The user whose token is in the directory.
const ADMIN: &str = "admin";

/// A user of the manager who has presented a token.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub name: String,
    pub role: Role,
}

/// What is known of a cluster since the start.
#[derive(Default)]
struct Live {
    /// With its time and the time of day.
    summary: Option<(ClusterSummary, Instant, Timestamp)>,
    /// One for each management service, the newest last.
    tunnels: Vec<Arc<Tunnel>>,
    /// When its bridge last reported to the witness, and the round trip.
    witness: Option<(Instant, Option<u64>)>,
}

struct State {
    directory: Directory,
    stored: Stored,
    live: BTreeMap<String, Live>,
    witness: Witness,
}

pub struct Manager {
    pub(crate) key: ManagerKey,
    join_digest: String,
    admin_digest: String,
    state: Mutex<State>,
}

fn age(since: Instant) -> Duration {
    monotonic().saturating_since(since)
}

fn check_name(what: &str, name: &str) -> Result<()> {
    NameRule::new(48, "._-@").with_any_start().check(what, name).map_err(Error::Invalid)
}

impl State {
    /// Changes what is stored, on disk first.
    fn change(&mut self, change: impl FnOnce(&mut Stored)) -> Result<()> {
        let mut new = self.stored.clone();
        change(&mut new);
        let failed = |error: OpenError| {
            let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            Error::Refused(format!("could not {error}: {cause}"))
        };
        self.directory.store(&new).map_err(failed)?;
        self.stored = new;
        self.live.retain(|fingerprint, _| self.stored.clusters.contains_key(fingerprint));
        Ok(())
    }

    fn member(&self, fingerprint: &str) -> Result<&Member> {
        let stranger = || Error::Forbidden("this cluster is not registered here; run `cairn msm register`".to_owned());
        self.stored.clusters.get(fingerprint).ok_or_else(stranger)
    }

    fn live(&mut self, fingerprint: &str) -> Result<&mut Live> {
        self.member(fingerprint)?;
        Ok(self.live.entry(fingerprint.to_owned()).or_default())
    }

    fn fingerprint_of(&self, name: &str) -> Result<String> {
        let found = self.stored.clusters.iter().find(|(_, member)| member.name == name);
        found.map(|it| it.0.clone()).ok_or_else(|| Error::NotFound(format!("no cluster `{name}` is registered")))
    }
}

impl Manager {
    /// Opens or creates its directory.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(dir: &Path, group: Option<&str>) -> Result<Self, OpenError> {
        group.map_or(Ok(()), |it| check_name("group", it)).map_err(|error| OpenError::Refused(error.to_string()))?;
        let mut directory = Directory::open(dir)?;
        let stored = directory.load(group)?;
        let key = directory.key()?;
        let join_digest = directory.token(JOIN_TOKEN_FILE, &key.fingerprint())?;
        let admin_digest = directory.token(ADMIN_TOKEN_FILE, &key.fingerprint())?;
        directory
            .note("the witness has started; it decides nothing for a volume until both sides have reported".into());
        let witness = Witness::new(u64::from_le_bytes(cairn_env_real::random_bytes()));
        let state = Mutex::new(State { directory, stored, live: BTreeMap::new(), witness });
        Ok(Self { key, join_digest, admin_digest, state })
    }

    /// Its self-signed certificate, which is created for these host names if there is none.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn certificate(&self, names: Vec<String>) -> Result<Tls, OpenError> {
        self.state().directory.certificate(names)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The user whose token has a secret with this digest.
    pub(crate) fn caller(&self, digest: &str) -> Option<Caller> {
        if digest == self.admin_digest {
            return Some(Caller { name: ADMIN.to_owned(), role: Role::Admin });
        }
        let state = self.state();
        let found = state.stored.users.iter().find(|(_, user)| user.sha256 == digest);
        found.map(|(name, user)| Caller { name: name.clone(), role: user.role })
    }

    pub(crate) fn users(&self) -> Vec<(String, Role)> {
        let stored: Vec<_> = self.state().stored.users.iter().map(|(name, user)| (name.clone(), user.role)).collect();
        [vec![(ADMIN.to_owned(), Role::Admin)], stored].concat()
    }

    /// Returns the new user's token.
    pub(crate) fn create_user(&self, name: String, role: Role) -> Result<String> {
        check_name("user", &name)?;
        let mut state = self.state();
        let token = ManagerToken::generate(&self.key.fingerprint());
        if name == ADMIN || state.stored.users.contains_key(&name) {
            return Err(Error::Exists(format!("user `{name}` exists")));
        }
        if state.stored.users.len() >= USERS_MAX {
            return Err(Error::Refused(format!("a manager has at most {USERS_MAX} users")));
        }
        let user = User { role, sha256: ManagerToken::digest(&token.secret) };
        state.change(|stored| drop(stored.users.insert(name, user))).map(|()| token.text())
    }

    pub(crate) fn delete_user(&self, name: &str) -> Result<()> {
        let mut state = self.state();
        match name {
            ADMIN => {
                Err(Error::Refused(format!("to replace its token, delete the file {ADMIN_TOKEN_FILE} and restart")))
            }
            _ if !state.stored.users.contains_key(name) => Err(Error::NotFound(format!("there is no user `{name}`"))),
            _ => state.change(|stored| drop(stored.users.remove(name))),
        }
    }

    /// Returns the name of the group.
    pub(crate) fn register(&self, fingerprint: &str, secret: &str, member: Member) -> Result<String> {
        if ManagerToken::digest(secret) != self.join_digest {
            return Err(Error::Forbidden(format!("the token is wrong; use the one in its file {JOIN_TOKEN_FILE}")));
        }
        if !cairn_wire::auth::is_cluster_name(&member.name) || member.cluster_id.len() > 64 {
            return Err(Error::Invalid("the name or the id of the cluster is malformed".to_owned()));
        }
        let mut state = self.state();
        let name = member.name.clone();
        if state.fingerprint_of(&name).is_ok_and(|other| other != fingerprint) {
            return Err(Error::Exists(format!("another cluster is registered as {name}; choose another --name")));
        }
        if state.member(fingerprint).is_err() && state.stored.clusters.len() >= CLUSTERS_MAX {
            return Err(Error::Refused(format!("a manager has at most {CLUSTERS_MAX} clusters")));
        }
        state.change(|stored| drop(stored.clusters.insert(fingerprint.to_owned(), member)))?;
        state.directory.note(format!("cluster {name} has registered"));
        Ok(state.stored.group.clone())
    }

    pub(crate) fn check_member(&self, fingerprint: &str) -> Result<()> {
        self.state().member(fingerprint).map(drop)
    }

    pub(crate) fn unregister(&self, fingerprint: &str) -> Result<()> {
        let mut state = self.state();
        let Ok(name) = state.member(fingerprint).map(|member| member.name.clone()) else { return Ok(()) };
        state.change(|stored| drop(stored.clusters.remove(fingerprint)))?;
        state.directory.note(format!("cluster {name} is no longer registered"));
        Ok(())
    }

    pub(crate) fn forget(&self, name: &str) -> Result<()> {
        let fingerprint = self.state().fingerprint_of(name)?;
        self.unregister(&fingerprint)
    }

    /// Judges the reports of a cluster. `round_trip_us` is present if they come from its bridge.
    pub(crate) fn judge(
        &self,
        own: &str,
        reports: &[PairReport],
        round_trip_us: Option<Option<u64>>,
    ) -> Result<Vec<Verdict>> {
        let mut state = self.state();
        let now = monotonic();
        let name = state.member(own)?.name.clone();
        if let Some(round_trip_us) = round_trip_us
            && state.live(own)?.witness.replace((now, round_trip_us)).is_none()
        {
            state.directory.note(format!("cluster {name} is connected to the witness"));
        }
        // The key that the connection has proven is a part of the name, so only the two sides can speak for a pair.
        let pair_of = |it: &PairReport| {
            let (home, away) = if it.report.is_home() { (own, it.peer.as_str()) } else { (it.peer.as_str(), own) };
            ManagerToken::digest(&format!("{home:?}{away:?}{:?}", it.pair))
        };
        let mut verdicts = Vec::new();
        for group in reports.chunk_by(|a, b| a.group.is_some() && a.group == b.group) {
            let pairs: Vec<String> = group.iter().map(pair_of).collect();
            if state.witness.count_with(&pairs) > PAIRS_MAX {
                return Err(Error::Refused(format!("a witness has at most {PAIRS_MAX} mirrors")));
            }
            let named: Vec<_> = pairs.iter().zip(group).map(|(pair, it)| (pair.as_str(), it.report)).collect();
            for (it, (verdict, news)) in group.iter().zip(state.witness.judge(now, &named)) {
                if let Some(news) = news {
                    let volume = it.volume.chars().take(255).collect::<String>();
                    let generation = verdict.generation;
                    state.directory.note(format!("volume {volume} of cluster {name}, generation {generation}: {news}"));
                }
                verdicts.push(verdict);
            }
        }
        Ok(verdicts)
    }

    pub(crate) fn upkeep(&self) {
        let State { directory, stored, live, witness } = &mut *self.state();
        witness.expire(monotonic());
        for (fingerprint, member) in &stored.clusters {
            if live.get_mut(fingerprint).is_some_and(|it| it.witness.take_if(|last| age(last.0) > SILENCE).is_some()) {
                directory.note(format!("cluster {} no longer reports to the witness", member.name));
            }
        }
    }

    pub(crate) fn witness_log(&self) -> Vec<WitnessEvent> {
        self.state().directory.log.iter().cloned().collect()
    }

    pub(crate) fn note_summary(&self, fingerprint: &str, summary: ClusterSummary) -> Result<()> {
        self.state().live(fingerprint)?.summary = Some((summary, monotonic(), clock::wall()));
        Ok(())
    }

    /// Adds or removes the tunnel of a management service.
    pub(crate) fn set_tunnel(&self, fingerprint: &str, tunnel: &Arc<Tunnel>, is_open: bool) -> Result<()> {
        let mut state = self.state();
        let tunnels = &mut state.live(fingerprint)?.tunnels;
        tunnels.retain(|other| !Arc::ptr_eq(other, tunnel));
        tunnels.extend(is_open.then(|| Arc::clone(tunnel)));
        Ok(())
    }

    pub(crate) fn tunnel(&self, cluster: &str) -> Result<Option<Arc<Tunnel>>> {
        let mut state = self.state();
        let fingerprint = state.fingerprint_of(cluster)?;
        Ok(state.live(&fingerprint)?.tunnels.last().cloned())
    }

    pub(crate) fn overview(&self) -> ManagerOverview {
        let state = self.state();
        let none = Live::default();
        let mut clusters = Vec::new();
        let mut pairs = BTreeMap::<String, Vec<PairSide>>::new();
        for (fingerprint, Member { name, cluster_id }) in &state.stored.clusters {
            let live = state.live.get(fingerprint).unwrap_or(&none);
            let connected =
                !live.tunnels.is_empty() && live.summary.as_ref().is_some_and(|it| age(it.1) < SUMMARY_AGE_MAX);
            let mut summary = live.summary.as_ref().map(|it| it.0.clone());
            for mut side in summary.as_mut().map(|it| std::mem::take(&mut it.sides)).unwrap_or_default() {
                side.cluster.clone_from(name);
                if !connected {
                    side.state = "unknown".to_owned();
                    side.automatic_failover = false;
                }
                pairs.entry(side.global_id.clone()).or_default().push(side);
            }
            clusters.push(ManagedCluster {
                name: name.clone(),
                cluster_id: cluster_id.clone(),
                connected,
                seen_ns: live.summary.as_ref().map(|(_, _, received_at)| received_at.as_nanos()),
                witness_connected: live.witness.is_some(),
                witness_round_trip_us: live.witness.and_then(|it| it.1),
                summary,
            });
        }
        clusters.sort_by(|a, b| a.name.cmp(&b.name));
        let pair = |(global_id, mut sides): (String, Vec<PairSide>)| {
            sides.sort_by_key(|side| (side.state == "unknown", side.role != "primary"));
            ManagedPair { global_id, sides }
        };
        ManagerOverview { group: state.stored.group.clone(), clusters, pairs: pairs.into_iter().map(pair).collect() }
    }
}
