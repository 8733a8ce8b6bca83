//! Arriving layers: who fills each, and how far it has come. Design: `docs/design/arrivals.md`.

use super::{merge, receive, reply, snapshots};
use crate::command::Answer;
use crate::handlers::LayerHandler;
use crate::layers;
use crate::nodes::sessions::{self, Sessions};
use crate::storage::keys;
use crate::storage::versioned::{Layer, decode_row};
use crate::tx::Tx;
use crate::volume::{catalog, details, leases};
use cairn_types::{BLOCK_SIZE_U64, ClientId, Epoch, LayerId, VolumeId};
use cairn_wire::mds::arrivals::{
    ARRIVALS_KEY, Arrival, ArrivalInfo, ArrivalRequest, Plan, Progress, Remedy, Route, SOURCE_SIZE_MAX,
};
use cairn_wire::mds::layers::{LAYERED_SIZE_MAX, LayerReply, LayerRequest, LayerState, Marker, SnapshotLabel};
use cairn_wire::mds::services::Change;
use cairn_wire::mds::{MdsError, MdsReply, Severity};
use std::collections::BTreeSet;

/// Arrivals in one answer, and the layers above each that are examined for it.
const PAGE_ARRIVALS_MAX: usize = 64;
const DESCENDANTS_MAX: usize = 4096;
/// Arrivals at a time. The health of the cluster reads them all.
const ARRIVALS_MAX: usize = 1024;
const ERROR_CHARS_MAX: usize = 500;

pub(crate) fn key(id: LayerId) -> Vec<u8> {
    keys::one(keys::ARRIVAL, id.0).to_vec()
}

/// The record, without a filler whose session has ended.
fn arrival(tx: &Tx, sessions: &Sessions, id: LayerId) -> Result<Arrival, MdsError> {
    let mut arrival: Arrival = tx.row(&key(id)).ok_or_else(|| MdsError::NotFound(format!("arrival {}", id.0)))?;
    if arrival.filler.take_if(|filler| !sessions::session_alive(sessions, *filler)).is_some() {
        arrival.server = None;
        arrival.progress.rate = 0;
    }
    Ok(arrival)
}

pub(super) fn is_filler(tx: &Tx, sessions: &Sessions, client: ClientId, id: LayerId) -> bool {
    arrival(tx, sessions, id).is_ok_and(|arrival| arrival.filler == Some(client))
}

pub(crate) fn is_arriving(tx: &Tx, id: LayerId) -> bool {
    tx.kv().contains(&key(id))
}

/// True when some source fails, or was given up.
pub(crate) fn is_any_stranded(tx: &Tx) -> bool {
    let rows = tx.kv().scan_table(keys::ARRIVAL, ARRIVALS_MAX);
    rows.iter()
        .map(|(_, row)| decode_row::<Arrival>(row))
        .any(|it| it.error.is_some() || it.plan.remedy == Remedy::Fail)
}

pub(super) fn route(tx: &Tx, sessions: &Sessions, id: LayerId) -> Option<Route> {
    let layer = layers::layer(tx, id).ok()?;
    let Arrival { plan, server, .. } = arrival(tx, sessions, id).ok()?;
    Some(Route { cursor: layer.state.cursor()?, marker: layer.marker, server, is_lost: plan.remedy == Remedy::Fail })
}

pub(super) fn list(tx: &Tx, sessions: &Sessions, after: LayerId) -> Result<Vec<ArrivalInfo>, MdsError> {
    let rows = tx.kv().scan(&key(LayerId(after.0.saturating_add(1))), &[keys::ARRIVAL + 1], PAGE_ARRIVALS_MAX);
    let info = |id: LayerId| {
        let layer = layers::layer(tx, id)?;
        Ok(ArrivalInfo {
            layer: id,
            volume: layer.volume,
            name: layers::layer_name(tx, &layer),
            cursor: layer.state.cursor().expect("only an arriving layer has such a record"),
            size: layer.span,
            readers: readers(tx, id),
            arrival: arrival(tx, sessions, id)?,
        })
    };
    rows.iter().map(|(key, _)| info(LayerId(keys::number(key, 1)))).collect()
}

fn readers(tx: &Tx, id: LayerId) -> Vec<VolumeId> {
    let mut found = vec![id];
    let mut next = 0;
    while let Some(&id) = found.get(next).filter(|_| found.len() < DESCENDANTS_MAX) {
        found.extend(layers::children(tx, id, DESCENDANTS_MAX - found.len()));
        next += 1;
    }
    let volumes = found.into_iter().filter_map(|id| Some(layers::layer(tx, id).ok()?.volume));
    volumes.collect::<BTreeSet<_>>().into_iter().collect()
}

fn check_plan(plan: &Plan) -> Result<(), MdsError> {
    if plan.source.len() > SOURCE_SIZE_MAX {
        return Err(MdsError::Invalid(format!("the description of a source has at most {SOURCE_SIZE_MAX} bytes")));
    }
    Ok(())
}

fn clipped(error: Option<String>) -> Option<String> {
    error.map(|text| text.chars().take(ERROR_CHARS_MAX).collect())
}

impl LayerHandler<'_> {
    pub(super) fn arrival_call(&mut self, client: ClientId, request: ArrivalRequest) -> Answer {
        match request {
            ArrivalRequest::Begin { volume, base, size, marker, snapshot, plan } => {
                return self.begin_arrival(volume, base, size, marker, snapshot, plan);
            }
            ArrivalRequest::List { .. } | ArrivalRequest::Route { .. } => {
                return super::query::layer_query(
                    self.tx,
                    &self.sessions,
                    &self.fleet,
                    &LayerRequest::Arrival(request),
                );
            }
            ArrivalRequest::Claim { layer, plan } => {
                let old = arrival(self.tx, &self.sessions, layer)?;
                if old.plan != plan || old.filler.is_some_and(|filler| filler != client) {
                    return Err(MdsError::Refused("the arrival has another filler or another plan".into()));
                }
                self.tx.put_row(&key(layer), &Arrival { filler: Some(client), server: None, ..old });
            }
            ArrivalRequest::Report { layer, epoch, cursor, server, progress, error } => {
                let old = self.filled_by(client, layer)?;
                self.advance_cursor(client, layer, epoch, cursor)?;
                self.tx.put_row(&key(layer), &Arrival { server, progress, error: clipped(error), ..old });
            }
            ArrivalRequest::Release { layer, error } => {
                let old = self.filled_by(client, layer)?;
                self.offer_arrival(layer, Arrival { error: clipped(error).or(old.error), ..old });
            }
            ArrivalRequest::Finish { layer, epoch } => self.finish_arrival(client, layer, epoch)?,
            ArrivalRequest::Direct { layer, plan } => self.direct_arrival(layer, plan)?,
        }
        Ok(MdsReply::Done)
    }

    pub(super) fn clear_abandoned_arrivals(&mut self) {
        for (key, row) in self.tx.kv().scan_table(keys::ARRIVAL, ARRIVALS_MAX) {
            let old: Arrival = decode_row(&row);
            if old.filler.is_some_and(|filler| !sessions::session_alive(&self.sessions, filler)) {
                let error = old.error.or_else(|| Some("the agent or bridge that copied it has ended".to_owned()));
                self.offer_arrival(LayerId(keys::number(&key, 1)), Arrival { error, ..old });
            }
        }
    }

    fn filled_by(&self, client: ClientId, id: LayerId) -> Result<Arrival, MdsError> {
        let arrival = arrival(self.tx, &self.sessions, id)?;
        if arrival.filler == Some(client) { Ok(arrival) } else { Err(merge::changed()) }
    }

    /// Stores a record without its filler, and tells those who could become it.
    fn offer_arrival(&mut self, id: LayerId, arrival: Arrival) {
        let progress = Progress { rate: 0, ..arrival.progress };
        self.tx.put_row(&key(id), &Arrival { filler: None, server: None, progress, ..arrival });
        self.tx.note(Change::Key(ARRIVALS_KEY.to_owned()));
        self.tx.note(Change::Volume(layers::layer(self.tx, id).expect("an arrival has its layer").volume));
    }

    fn begin_arrival(
        &mut self,
        volume: VolumeId,
        base: Option<LayerId>,
        size: u64,
        marker: Marker,
        name: Option<String>,
        plan: Plan,
    ) -> Answer {
        catalog::check_size(size)?;
        receive::check_marker(&marker)?;
        check_plan(&plan)?;
        if size > LAYERED_SIZE_MAX {
            return Err(MdsError::Invalid("a volume that arrives has at most 1 PiB".into()));
        }
        if self.tx.kv().scan_table(keys::ARRIVAL, ARRIVALS_MAX).len() == ARRIVALS_MAX {
            return Err(MdsError::Refused(format!(
                "{ARRIVALS_MAX} volumes are arriving already; wait for some of them"
            )));
        }
        let inode = catalog::block_volume(self.tx, volume)?;
        let (marker, span) = match base {
            Some(base) => {
                let parent = snapshots::frozen_snapshot(self.tx, base)?;
                if parent.volume != volume {
                    return Err(MdsError::Invalid("the base is a snapshot of another volume".into()));
                }
                (parent.marker, parent.span.max(size))
            }
            None => {
                let head = layers::head(self.tx, volume).map(|(_, head)| head);
                let data = layers::data_inode(self.tx, &self.sessions, layers::head_data(self.tx, volume));
                if data.chunks > 0 || name.is_some() || head.as_ref().is_some_and(|head| head.parent.is_some()) {
                    return Err(MdsError::Refused("without a base, only an empty volume can arrive".into()));
                }
                (head.map_or(marker, |head| head.marker), size)
            }
        };
        match &name {
            Some(name) => snapshots::check_snapshot_name(self.tx, volume, name)?,
            None if size != inode.size => return Err(MdsError::Invalid("the volume has another size".into())),
            None => self.check_head_may_go(volume)?,
        }
        let data = self.create_data(inode.policy);
        let id = LayerId(data.0);
        let state = LayerState::Arriving { cursor: 0 };
        let created = self.tx.globals.wall_ns;
        let label =
            |name| SnapshotLabel { name, id: details::global_id(self.tx, id.0), created_ns: created.as_nanos() };
        let layer =
            Layer { data, volume, marker, parent: base, state, size, span, snapshot: name.map(label), job: None };
        self.set_layer(id, Some(&layer));
        let progress = Progress::default();
        self.offer_arrival(id, Arrival { plan, filler: None, server: None, progress, error: None, created });
        if layer.snapshot.is_none() {
            self.replace_head(volume, id);
        }
        reply(LayerReply::Layers(vec![super::query::layer_info(self.tx, &self.sessions, id, layer)]))
    }

    fn advance_cursor(&mut self, client: ClientId, id: LayerId, epoch: Epoch, cursor: u64) -> Result<(), MdsError> {
        let layer = layers::layer(self.tx, id)?;
        leases::held_inode(self.tx, client, layer.data, epoch, true)?;
        if Some(cursor) < layer.state.cursor() || cursor > layer.span || !cursor.is_multiple_of(BLOCK_SIZE_U64) {
            return Err(MdsError::Invalid("a cursor only advances, by whole blocks within its layer".into()));
        }
        self.set_layer(id, Some(&Layer { state: LayerState::Arriving { cursor }, ..layer }));
        Ok(())
    }

    fn finish_arrival(&mut self, client: ClientId, id: LayerId, epoch: Epoch) -> Result<(), MdsError> {
        self.filled_by(client, id)?;
        let layer = layers::layer(self.tx, id)?;
        merge::check_released(self.tx, &self.sessions, layer.data, epoch)?;
        if layer.state.cursor() != Some(layer.span) {
            return Err(MdsError::Invalid("the cursor is not at the end".into()));
        }
        let text = format!("{} has arrived, and needs its source no longer", layers::layer_name(self.tx, &layer));
        self.tx.event(Severity::Info, "MDS-6007", text);
        self.set_layer(id, Some(&Layer { state: LayerState::Frozen, ..layer }));
        self.stripes().seal_if_encoded(layer.volume);
        self.reconsider(Some(id), false);
        self.reconsider(layer.parent, false);
        Ok(())
    }

    fn direct_arrival(&mut self, id: LayerId, plan: Plan) -> Result<(), MdsError> {
        check_plan(&plan)?;
        let old = arrival(self.tx, &self.sessions, id)?;
        if plan.remedy != old.plan.remedy && plan.remedy != Remedy::Wait {
            let name = layers::layer_name(self.tx, &layers::layer(self.tx, id)?);
            let what = if plan.remedy == Remedy::Salvage { "the damaged blocks of the source" } else { "the source" };
            self.tx.event(Severity::Warning, "MDS-6008", format!("an operator has given up {what} of {name}"));
        }
        self.offer_arrival(id, Arrival { plan, error: None, ..old });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_types::Timestamp;
    use cairn_wire::mds::arrivals::Server;

    #[test]
    fn a_stored_arrival_is_read() {
        let row = [&[1, 1, b's', 2, 2, 1, 7, 1, 0, 10, 0, 0, 1, 80][..], &[9; 16], &[3, 1, 4, 5, 0, 6]].concat();
        let expected = Arrival {
            plan: Plan { source: "s".to_owned(), bandwidth_limit: 2, remedy: Remedy::Fail },
            filler: Some(ClientId(7)),
            server: Some(Server { address: ([10, 0, 0, 1], 80).into(), ticket: [9; 16] }),
            progress: Progress { done: 3, total: Some(4), rate: 5 },
            error: None,
            created: Timestamp::from_nanos(6),
        };
        assert_eq!(decode_row::<Arrival>(&row), expected);
    }
}
