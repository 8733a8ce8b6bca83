//! Chooses the old state on which a recovery builds: the newest of a backup, a surviving server and the log archive.

use super::RecoverArgs;
use super::scan::Scanned;
use crate::context::Context;
use crate::exit;
use anyhow::{Context as _, Result, bail};
use cairn_archive::{Found, Reach, ReplayError};
use cairn_env_real::trust::files;
use cairn_mds::backup_file;
use cairn_mds::disaster::{self, TERM_MARGIN};
use cairn_meta::{BaseKv, MemKv, Meta, Pairs};
use cairn_types::{ClusterId, Level};
use cairn_wire::auth::ClusterKey;
use serde::Serialize;
use std::path::Path;

/// Where the old state comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Origin {
    Backup,
    MetadataServer,
    LogArchive,
}

pub(super) struct OldState {
    pub origin: Origin,
    /// True for an archive of which nothing shows a later change.
    pub is_current: bool,
    pub pairs: Pairs,
    cluster: Option<ClusterId>,
    reach: Reach,
}

pub(super) struct Source {
    pub old: Option<OldState>,
    /// The highest term and index that are known, also from what was not chosen.
    pub end: Reach,
}

/// Each recovery begins a range of terms. Within one, the index tells which state is newer.
fn age(reach: Reach) -> (u64, u64) {
    (reach.term / TERM_MARGIN, reach.index)
}

pub(super) fn choose(context: &Context, args: &RecoverArgs, key: &ClusterKey, scanned: &Scanned) -> Result<Source> {
    let given = read_given(args, context.name()?)?;
    let found = Found::new(&scanned.archive.frames, scanned.archive.needs);
    let mut end = found.end();
    end.term = end.term.max(given.as_ref().map_or(0, |given| given.reach.term));
    let cluster = scanned.listings.first().map(|listing| listing.cluster);
    let archives = found.archives();
    let chosen = match args.from_archive {
        _ if args.without_archive => None,
        Some(id) => {
            let named = archives.iter().find(|archive| archive.id.0 == id);
            Some(named.with_context(|| format!("the chunk servers have no complete log archive {id}"))?)
        }
        // A backup of another cluster must be refused, not passed over.
        None => archives.first().filter(|newest| {
            given.as_ref().is_none_or(|given| given.cluster == cluster && age(given.reach) <= age(newest.reach))
        }),
    };
    let Some(archive) = chosen else {
        if !archives.is_empty() && !args.without_archive {
            eprintln!("note: the log archive is older than the state that was given, and is not used");
        } else if archives.is_empty() && !scanned.archive.frames.is_empty() {
            eprintln!("warning: these chunk servers have only a part of the log archive, which cannot be used");
        }
        return Ok(Source { old: given, end });
    };
    if given.is_some() {
        eprintln!("note: the log archive is newer than the state that was given; --without-archive uses that instead");
    }
    for other in archives.iter().filter(|other| other.id != archive.id) {
        eprintln!("note: there is another log archive, which `--from-archive {}` would use", other.id.0);
    }
    let copy = files::read_roster(context.files()?.dir())?;
    let state = archive.replay(key, copy.as_ref()).map_err(|error| {
        let code = if error == ReplayError::Locked { exit::REFUSED } else { exit::FAILED };
        exit::Ended { reason: format!("{error}. Nothing was changed; --without-archive recovers without it"), code }
    })?;
    let pairs = state.scan(&[0], &[u8::MAX], usize::MAX);
    let is_current = archive.is_current;
    let old = OldState { origin: Origin::LogArchive, is_current, pairs, cluster, reach: archive.reach };
    Ok(Source { old: Some(old), end })
}

/// The state that the operator has named.
fn read_given(args: &RecoverArgs, name: &str) -> Result<Option<OldState>> {
    let (origin, of, cluster, reach, pairs) = if let Some(path) = &args.from_backup {
        let file = std::fs::File::open(path).with_context(|| format!("open {}", path.display()))?;
        let (header, pairs) = backup_file::read(std::io::BufReader::new(file))
            .with_context(|| format!("read the backup {}", path.display()))?;
        (Origin::Backup, header.name, Some(header.cluster), Reach { term: header.term, index: header.index }, pairs)
    } else if let Some(dir) = &args.from_mds {
        let absolute = std::path::absolute(&args.repository)?;
        let scratch = absolute.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/"));
        let (identity, term, pairs) = disaster::read(dir, scratch, args.without_log)
            .with_context(|| format!("read the metadata server in {}", dir.display()))?;
        let index = Meta::open_at(Box::new(MemKv::from_iter(pairs.iter().cloned())), Level::CURRENT).applied_index();
        (Origin::MetadataServer, identity.cluster_name.clone(), identity.cluster_id(), Reach { term, index }, pairs)
    } else {
        return Ok(None);
    };
    if of != name {
        bail!("the backup belongs to cluster {of}, not {name}");
    }
    Ok(Some(OldState { origin, is_current: false, pairs, cluster, reach }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_wire::mds::{MdsReply, MdsRequest};

    #[test]
    fn a_stored_archive_of_version_1_is_replayed_with_the_last_password() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fixtures/log-archive-1.scan");
        let scanned = super::super::scan::decode(&std::fs::read(file).unwrap(), "quickstart").unwrap();
        let found = Found::new(&scanned.archive.frames, scanned.archive.needs);
        let archive = found.archives().remove(0);
        let replay = |password| archive.replay(&ClusterKey::derive("quickstart", password).unwrap(), None);
        assert_eq!(replay("another password").err(), Some(ReplayError::Locked));
        let meta = Meta::open_at(Box::new(replay("the password of the fixture").unwrap()), Level::CURRENT);
        let listed = meta.query(&MdsRequest::VolumeList { after: String::new(), limit: 9 });
        let Ok(MdsReply::Volumes { volumes, .. }) = listed else { panic!("{listed:?}") };
        assert!(archive.is_current && volumes.iter().any(|it| it.name == "renamed" && it.size == 3 << 20));
    }
}
