//! `ListSnapshots`. It lists the snapshots of both kinds of volume, whoever has taken them.

use super::Controller;
use super::snapshots::{described, of_block_volume};
use crate::error::if_found;
use crate::proto::{ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, SnapshotEntry};
use crate::{Error, Result, names};
use cairn_admin::{directories, directory_snapshots, locks, trash, volumes};
use cairn_types::{GlobalId, Timestamp};
use std::collections::BTreeMap;
use tonic::Code;

/// A token is this and the last id of the previous page, so it stays valid when that snapshot is deleted.
const TOKEN_PREFIX: &str = "after:";

impl Controller {
    pub(super) async fn list_snapshots(&self, request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse> {
        let all = match request.snapshot_id.rsplit_once('@') {
            Some((volume, _)) => self.snapshots_of(volume).await?,
            None if !request.snapshot_id.is_empty() => Vec::new(),
            None if request.source_volume_id.is_empty() => self.all_snapshots().await?,
            None => self.snapshots_of(&request.source_volume_id).await?,
        };
        let (snapshots, next_token) = page(all, &request)?;
        let mut entries = Vec::new();
        for mut snapshot in snapshots {
            if names::directory(&snapshot.source_volume_id).is_some() {
                snapshot.size_bytes = self.restore_size(&snapshot.snapshot_id).await? as i64;
            }
            entries.push(SnapshotEntry { snapshot: Some(snapshot) });
        }
        Ok(ListSnapshotsResponse { entries, next_token })
    }

    /// The snapshots of a volume, also after its claim is deleted. Those of a file volume have no size yet.
    async fn snapshots_of(&self, volume: &str) -> Result<Vec<Snapshot>> {
        if let Some(path) = names::directory(volume) {
            let all = self.directory_snapshots(path).await?;
            return Ok(all
                .iter()
                .map(|it| described(volume, &it.name, Timestamp::from_nanos(it.created_ns), 0))
                .collect());
        }
        let cluster = &self.local.cluster;
        let Some(info) = if_found(cluster.volume(volume).await)?.filter(|info| !trash::contains(info)) else {
            return Ok(Vec::new());
        };
        let all = if_found(cluster.snapshots(Some(info.volume)).await)?.unwrap_or_default();
        Ok(all.iter().map(|it| of_block_volume(volume, it)).collect())
    }

    /// One that the driver has taken keeps the id that it got then. A static volume may have another handle in that.
    async fn all_snapshots(&self) -> Result<Vec<Snapshot>> {
        let cluster = self.local.client.cluster().unwrap_or_default();
        let handles = self.handles().await?;
        let (infos, details) = volumes::list(&self.local.cluster).await?;
        let listed = infos.iter().zip(&details).filter(|(info, _)| volumes::is_listed(info));
        let global_ids: BTreeMap<_, _> = listed
            .map(|(info, it)| (info.volume, locks::global_id(GlobalId { cluster, id: info.volume.0 }, &it.tags)))
            .collect();
        let mut all = Vec::new();
        for it in self.local.cluster.snapshots(None).await? {
            let Some(global_id) = global_ids.get(&it.volume) else { continue };
            let is_its = |handle: &&String| **handle == it.volume_name || **handle == it.volume.0.to_string();
            all.push(of_block_volume(handles.get(&it.label.name).filter(is_its).unwrap_or(global_id), &it));
        }
        for it in directory_snapshots::list(&self.local, None).await? {
            let path_of = |handle: &str| directories::normalized(names::directory(handle)?).ok();
            let handle = handles.get(&it.name).filter(|handle| path_of(handle).as_ref() == Some(&it.path));
            let volume = handle.cloned().unwrap_or_else(|| format!("{}{}", names::DIRECTORY_PREFIX, it.path));
            all.push(described(&volume, &it.name, Timestamp::from_nanos(it.created_ns), 0));
        }
        Ok(all)
    }
}

/// The snapshots that a request asks for, by id, and the token of the next page.
fn page(mut all: Vec<Snapshot>, request: &ListSnapshotsRequest) -> Result<(Vec<Snapshot>, String)> {
    let limit = usize::try_from(request.max_entries).map_err(|_| Error::invalid("max_entries cannot be negative"))?;
    let after = match request.starting_token.as_str() {
        "" => "",
        token => token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| Error::new(Code::Aborted, "the token is invalid"))?,
    };
    let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
    all.retain(|it| {
        it.snapshot_id.as_str() > after
            && fits(&request.snapshot_id, &it.snapshot_id)
            && fits(&request.source_volume_id, &it.source_volume_id)
    });
    all.sort_by(|one, other| one.snapshot_id.cmp(&other.snapshot_id));
    if limit == 0 || all.len() <= limit {
        return Ok((all, String::new()));
    }
    all.truncate(limit);
    let token = format!("{TOKEN_PREFIX}{}", all[limit - 1].snapshot_id);
    Ok((all, token))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(request: &ListSnapshotsRequest) -> Result<(String, String), Code> {
        let all =
            [("b", "1"), ("a", "2"), ("a", "1")].map(|(volume, name)| described(volume, name, Timestamp::EPOCH, 0));
        let (snapshots, token) = page(all.into(), request).map_err(|error| error.code())?;
        Ok((Vec::from_iter(snapshots.into_iter().map(|it| it.snapshot_id)).join(" "), token))
    }

    #[test]
    fn snapshots_are_filtered_and_listed_in_pages() {
        for (max_entries, token, volume, id, expected) in [
            (0, "", "", "", Ok(("a@1 a@2 b@1", ""))),
            (2, "", "", "", Ok(("a@1 a@2", "after:a@2"))),
            (1, "after:a@2", "", "", Ok(("b@1", ""))),
            (0, "after:a@1-deleted", "a", "", Ok(("a@2", ""))),
            (0, "", "", "a@2", Ok(("a@2", ""))),
            (0, "", "b", "a@2", Ok(("", ""))),
            (0, "7", "", "", Err(Code::Aborted)),
            (-1, "", "", "", Err(Code::InvalidArgument)),
        ] {
            let starting_token = token.into();
            let source_volume_id = volume.into();
            let snapshot_id = id.into();
            let request = ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id };
            assert_eq!(ids(&request), expected.map(|(ids, token)| (ids.to_owned(), token.to_owned())), "{request:?}");
        }
    }
}
