//! What removing a chunk server would mean: `rm-cs --dry-run`, and the list behind a refused `rm-cs -f`.

use crate::context::{Context, unexpected};
use crate::exit;
use crate::quote::escape;
use anyhow::{Result, bail};
use cairn_client::LocalClient;
use cairn_meta::recover::HOLD;
use cairn_types::{CsId, InodeId, VolumeId};
use cairn_wire::mds::{InodeKind, LostChunks, MdsReply, MdsRequest};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// Entries of the tree looked at to name files that would be lost.
const WALK_MAX: usize = 200_000;
/// Entries asked for at once.
const PAGE: u32 = 1000;

/// A volume or file that would be lost, by a name people know.
struct Lost {
    name: String,
    chunks: LostChunks,
}

/// What the cluster says of a removal.
struct Removal {
    chunks: u64,
    lost: Vec<Lost>,
    drain: Option<String>,
    force: Option<String>,
    /// Why it would not become empty, though its copies are made elsewhere.
    hold: Option<String>,
}

async fn examine(client: &LocalClient, cs: CsId) -> Result<Removal> {
    let mut all = Removal { chunks: 0, lost: Vec::new(), drain: None, force: None, hold: None };
    let mut from = (VolumeId(0), 0);
    loop {
        let request = MdsRequest::CsExamine { cs, volume: from.0, index: from.1 };
        let (chunks, lost, next) = match client.call(request).await? {
            MdsReply::CsExamined { chunks, lost, next, drain, force } => {
                all.drain = all.drain.or(drain);
                all.force = force;
                (chunks, lost, next)
            }
            other => return Err(unexpected(&other)),
        };
        all.chunks += chunks;
        for found in lost {
            // A volume may go on in the next piece.
            match all.lost.last_mut().filter(|last| last.chunks.volume == found.volume) {
                Some(last) => {
                    last.chunks.only += found.only;
                    last.chunks.unreachable += found.unreachable;
                }
                None => all.lost.push(Lost { name: String::new(), chunks: found }),
            }
        }
        match next {
            Some(next) => from = next,
            None => break,
        }
    }
    if all.chunks > 0 && is_on_hold(client).await? {
        all.hold = Some(format!(
            "no replica is deleted from {cs} while {HOLD} is 1; check the data, then run `cairn set-config {HOLD}=0`"
        ));
    }
    let is_file = |lost: &&Lost| lost.chunks.name.is_empty();
    let files: BTreeSet<InodeId> = all.lost.iter().filter(is_file).map(|lost| InodeId(lost.chunks.volume.0)).collect();
    let paths = if files.is_empty() { BTreeMap::new() } else { find_paths(client, files).await? };
    for lost in &mut all.lost {
        lost.name = match (lost.chunks.name.as_str(), paths.get(&InodeId(lost.chunks.volume.0))) {
            ("", Some(path)) => path.clone(),
            ("", None) => format!("the file with inode {}", lost.chunks.volume.0),
            (name, _) => format!("volume {name}"),
        };
    }
    Ok(all)
}

async fn is_on_hold(client: &LocalClient) -> Result<bool> {
    match client.call(MdsRequest::ConfigList).await? {
        MdsReply::Pairs(pairs) => Ok(pairs.iter().any(|(key, value)| key == HOLD && value == "1")),
        other => Err(unexpected(&other)),
    }
}

/// Paths of files, as far as a bounded walk finds them.
async fn find_paths(client: &LocalClient, mut wanted: BTreeSet<InodeId>) -> Result<BTreeMap<InodeId, String>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![(InodeId::ROOT, String::new())];
    let mut looked = 0;
    while let Some((directory, path)) = directories.pop() {
        let mut cookie = 0;
        loop {
            let request = MdsRequest::ReadDir { inode: directory, cookie, limit: PAGE, attributes: false };
            // It may have been removed since it was listed.
            let Ok(MdsReply::Entries { entries, end }) = client.call(request).await else { break };
            looked += entries.len();
            for entry in &entries {
                cookie = entry.cookie;
                let name = || format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                if entry.kind == InodeKind::Directory {
                    directories.push((entry.inode, name()));
                } else if wanted.remove(&entry.inode) {
                    found.insert(entry.inode, name());
                }
            }
            if wanted.is_empty() || looked >= WALK_MAX {
                return Ok(found);
            }
            if end || entries.is_empty() {
                break;
            }
        }
    }
    Ok(found)
}

fn describe(lost: &Lost) -> String {
    let LostChunks { only, unreachable, .. } = lost.chunks;
    let mut words = Vec::new();
    if only > 0 {
        words.push(format!("{only} chunks have no other replica"));
    }
    if unreachable > 0 {
        words.push(format!("{unreachable} chunks have no intact replica on a reachable server"));
    }
    format!("{}: {}", lost.name, words.join(", "))
}

/// Refuses to drop a server with data that is nowhere else in reach, with the list of it.
pub fn check(context: &Context, cs: CsId) -> Result<()> {
    let removal = context.block_on(async |client| examine(&client, cs).await)?;
    removal.lost.iter().for_each(|lost| eprintln!("{}", describe(lost)));
    if let Some(why) = removal.force {
        let at_stake = match (removal.lost.is_empty(), removal.chunks) {
            (_, 0) => "it holds no data".to_owned(),
            (true, chunks) => {
                format!("{chunks} chunks would be degraded until they are rebuilt, and none would be lost")
            }
            (false, _) => "the data above would be lost".to_owned(),
        };
        bail!("refused: {why}. If it failed now, {at_stake}");
    }
    if removal.lost.is_empty() {
        return Ok(());
    }
    bail!(
        "refused: dropping {cs} may lose the data listed above. Bring {cs} or the unreachable servers back if at all \
         possible; otherwise `cairn rm-cs -f --lose-data {}` declares the data lost, and it stays unreadable until \
         it is deleted",
        cs.0
    )
}

/// Why a server cannot be emptied as things stand, if so.
pub async fn against_drain(client: &LocalClient, cs: CsId) -> Result<Option<String>> {
    let removal = examine(client, cs).await?;
    Ok(removal.drain.or(removal.hold))
}

/// Tells what is given up with a server that is dropped whatever is lost: nobody can ask for it afterwards.
pub fn tell_given_up(context: &Context, cs: CsId) -> Result<()> {
    let removal = context.block_on(async |client| examine(&client, cs).await)?;
    if removal.force.is_none() && !removal.lost.is_empty() {
        eprintln!("declared lost with {cs}; the lost data of these is unreadable until it is deleted:");
        removal.lost.iter().for_each(|lost| eprintln!("{}", describe(lost)));
    }
    Ok(())
}

/// Refuses to empty a server whose data have nowhere to go: that would never end.
pub fn check_drain(context: &Context, cs: CsId) -> Result<()> {
    let removal = context.block_on(async |client| examine(&client, cs).await)?;
    if let Some(why) = &removal.drain {
        bail!("refused: {why}");
    }
    awaiting(&removal, cs).for_each(|line| eprintln!("{line}"));
    Ok(())
}

/// What a drain will wait for, line by line. Only a server that does not answer may be dropped by force.
fn awaiting(removal: &Removal, cs: CsId) -> impl Iterator<Item = String> {
    let lost = removal.lost.iter().filter(|_| removal.force.is_none());
    let line = move |lost| format!("{cs} is unreachable and cannot be drained until it is back: {}", describe(lost));
    lost.map(line).chain(removal.hold.clone())
}

/// Shows what a removal would mean; the exit code is that of the real one.
pub fn show(context: &Context, cs: CsId, force: bool, lose_data: bool) -> Result<i32> {
    let removal = context.block_on(async |client| examine(&client, cs).await)?;
    let against = match force {
        true if !removal.lost.is_empty() && !lose_data => {
            removal.force.clone().or_else(|| Some("data would be lost".to_owned()))
        }
        true => removal.force.clone(),
        false => removal.drain.clone(),
    };
    let code = if against.is_some() { exit::FAILED } else { exit::DONE };
    if context.json() {
        let lost: Vec<_> = removal
            .lost
            .iter()
            .map(|lost| {
                let LostChunks { volume, only, unreachable, .. } = &lost.chunks;
                json!({"name": lost.name, "id": volume.0, "only_copy": only, "others_unreachable": unreachable})
            })
            .collect();
        let value = json!({"cs": cs.0, "force": force, "chunks": removal.chunks, "lost": lost, "refused": against});
        println!("{}", serde_json::to_string_pretty(&value)?);
        return Ok(code);
    }
    let lost: u64 = removal.lost.iter().map(|lost| lost.chunks.only + lost.chunks.unreachable).sum();
    match force {
        true => {
            println!(
                "{cs} would be dropped at once; {} chunks would be rebuilt from other replicas",
                removal.chunks - lost
            )
        }
        false => {
            println!(
                "{} chunks would be moved from {cs} to other servers; it is dropped when none is left",
                removal.chunks
            )
        }
    }
    if force {
        removal.lost.iter().for_each(|lost| println!("lost: {}", escape(&describe(lost))));
    } else {
        awaiting(&removal, cs).for_each(|line| println!("{}", escape(&line)));
    }
    match against {
        Some(why) => println!("it would be refused: {}", escape(&why)),
        None => println!("it would not be refused; nothing was changed"),
    }
    Ok(code)
}
