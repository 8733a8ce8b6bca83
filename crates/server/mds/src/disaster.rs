//! Disaster recovery: creates the first repository of a recovered cluster, and reads the state of a surviving server.

use crate::base::{Base, BaseError, ImageMark, Pairs, Records};
use crate::checkpoint::encode_members;
use crate::core::{MdsConfig, MdsCore};
use crate::redb_base::RedbBase;
use crate::repository::{self, Identity, Repository, RepositoryError, log_config};
use cairn_consensus::{Initial, Members, SnapshotMeta};
use cairn_env_real::OfflineDisk;
use cairn_stdx::Rng;
use cairn_types::{Instant, Level, MdsId};
use cairn_wire::{Effects, Event, Now, Process};
use std::path::Path;

/// Pairs written or read at a time.
const STEP: usize = 4096;
/// Bytes read from an image at a time.
const PAGE_BYTES: usize = 1 << 20;
/// Raft terms that a recovery skips, more than can have passed unseen. Callers add them to the term of the backup, or
/// to zero.
pub const TERM_MARGIN: u64 = 1 << 20;

/// Why a state cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum DisasterError {
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error(transparent)]
    Image(#[from] BaseError),
    #[error("{action}: {source}")]
    Io { action: String, source: std::io::Error },
    /// The survivor's log cannot be read.
    #[error("{0}")]
    Log(String),
}

/// Creates the repository of a single server whose state is `pairs`. Its log begins at `index`, so servers that join
/// later receive an image.
///
/// # Errors
/// [`DisasterError`]; the directory then has no `mds.json` and is no repository.
pub fn create(dir: &Path, identity: &Identity, index: u64, term: u64, pairs: &Pairs) -> Result<(), DisasterError> {
    let mut base = RedbBase::open(&dir.join("image.redb"))?;
    let only = (MdsId(identity.id), identity.instance);
    let initial = fill(&mut base, only, index, term, pairs)?;
    drop(base);
    repository::create(dir, identity, &initial)?;
    Ok(())
}

/// Writes a recovered state into the image of a single server, whose id and instance are `only`. Returns the initial
/// content of its log.
///
/// # Errors
/// [`BaseError`] when the image cannot be written.
pub fn fill(
    base: &mut dyn Base,
    only: (MdsId, u64),
    index: u64,
    term: u64,
    pairs: &Pairs,
) -> Result<Initial, BaseError> {
    let members = Members { voters: [only].into(), learners: Default::default() };
    fill_group(base, members, index, term, pairs.chunks(STEP).map(<[_]>::to_vec))
}

/// As [`fill`], for a server of a group whose members all start with this state.
///
/// # Errors
/// [`BaseError`] when the image cannot be written.
pub fn fill_group(
    base: &mut dyn Base,
    members: Members,
    index: u64,
    term: u64,
    pages: impl Iterator<Item = Pairs>,
) -> Result<Initial, BaseError> {
    let mark = ImageMark { index, term, members: encode_members(&members) };
    base.begin_install();
    for page in pages {
        base.install(page.into_iter().map(|(key, value)| (key, Some(value))).collect(), None);
        written(base)?;
    }
    base.install(Records::new(), Some(mark));
    written(base)?;
    Ok(Initial::Image(SnapshotMeta { index, term, members }))
}

fn written(base: &mut dyn Base) -> Result<(), BaseError> {
    loop {
        if let Some(outcome) = base.poll() {
            return outcome;
        }
        std::thread::yield_now();
    }
}

/// The state of a stopped server, up to the last entry it knew as committed, and its term. Its directory stays as it
/// is: the image is copied into `scratch`, and what opening the log writes stays in memory. `without_log` takes the
/// image as it stands, which lacks the changes since its last checkpoint: the log may be damaged.
///
/// # Errors
/// [`DisasterError`] when image or log cannot be read.
pub fn read(dir: &Path, scratch: &Path, without_log: bool) -> Result<(Identity, u64, Pairs), DisasterError> {
    let repository = Repository::open_to_read(dir)?;
    let identity = repository.identity.clone();
    let copy = scratch.join(format!(".image-of-a-survivor.{}", std::process::id()));
    let read = || {
        copy_image(dir, &copy)
            .and_then(|base| if without_log { read_image(&base) } else { read_all(dir, &identity, base) })
    };
    let state = crate::redb_base::contain(read).unwrap_or_else(|error| Err(error.into()));
    let _ = std::fs::remove_file(&copy);
    let (term, pairs) = state?;
    Ok((identity, term, pairs))
}

fn io(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> DisasterError {
    let action = format!("{action} {}", path.display());
    move |source| DisasterError::Io { action, source }
}

fn copy_image(dir: &Path, copy: &Path) -> Result<RedbBase, DisasterError> {
    let image = dir.join("image.redb");
    if image.exists() {
        std::fs::copy(&image, copy).map_err(io("copy", &image))?;
    }
    Ok(RedbBase::open(copy)?)
}

fn read_image(base: &RedbBase) -> Result<(u64, Pairs), DisasterError> {
    let mut reader = base.reader();
    let mark = reader.mark();
    let mut pairs = Pairs::new();
    if mark.index == 0 {
        return Err(DisasterError::Log("the metadata image is empty: there is nothing to read without the log".into()));
    }
    loop {
        let page = reader.next_pairs(PAGE_BYTES)?;
        if page.is_empty() {
            return Ok((mark.term, pairs));
        }
        pairs.extend(page);
    }
}

fn read_all(dir: &Path, identity: &Identity, base: RedbBase) -> Result<(u64, Pairs), DisasterError> {
    let log = dir.join("log");
    let mut disk = OfflineDisk::open(&log).map_err(io("open", &log))?;
    let config = MdsConfig {
        id: MdsId(identity.id),
        level: Level::CURRENT,
        cluster: identity.cluster_id().unwrap_or_default(),
        cluster_name: identity.cluster_name.clone(),
        addr: identity.addr,
        repository: dir.display().to_string(),
        servers: identity.servers(),
        moved: Vec::new(),
        bootstrap: false,
        log: log_config(identity),
        checkpoint_bytes: usize::MAX,
    };
    let mut core = MdsCore::new(config, base, Rng::new(1));
    let mut effects = Effects::default();
    // The clock never advances, so the server starts no election and only applies committed entries.
    let now = Now { mono: Instant(0), wall_ns: 0 };
    core.step(now, Event::Start, &mut effects);
    let mut applied = None;
    loop {
        if let Some(reason) = effects.fatal.take() {
            return Err(DisasterError::Log(format!(
                "{reason}. With --without-log the state is taken as it was at the last checkpoint, without the changes since"
            )));
        }
        let requests = std::mem::take(&mut effects.disk);
        // Committed entries are handed out in portions, one a turn.
        if requests.is_empty() && applied.replace(core.applied()) == Some(core.applied()) {
            break;
        }
        for (index, request) in requests {
            core.step(now, Event::Disk(index, disk.run(request)), &mut effects);
        }
        core.step(now, Event::Turn, &mut effects);
    }
    let status = core.consensus().status();
    if status.state_lost {
        let text = "the metadata image is lost or damaged, and the log alone is not enough; read another survivor, or a backup";
        return Err(DisasterError::Log(text.to_owned()));
    }
    if core.applied() < status.committed {
        let applied = core.applied();
        let committed = status.committed;
        return Err(DisasterError::Log(format!("the log ends at {applied} and {committed} was committed")));
    }
    let mut meta = core.into_meta();
    meta.checkpoint();
    let mut pairs = Pairs::new();
    loop {
        let page = meta.image_page(pairs.last().map(|(key, _)| key.as_slice()), STEP);
        if page.is_empty() {
            return Ok((status.term, pairs));
        }
        pairs.extend(page);
    }
}
