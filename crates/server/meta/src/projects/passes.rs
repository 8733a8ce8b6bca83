//! Issues passes, ends them, and checks the receipts of chunk servers.

use super::caller::{Caller, writer_of};
use super::{headers, table, trees};
use crate::command::Answer;
use crate::layers;
use crate::storage::kv::{Kv, Pairs};
use crate::storage::versioned::{DataRole, VERSION, decode_row};
use crate::tx::Tx;
use crate::volume::{chunks, leases};
use cairn_stdx::planted;
use cairn_types::{BLOCK_SIZE_U64, VolumeId};
use cairn_wire::mds::projects::{ProjectReply, ProjectRequest};
use cairn_wire::mds::{HeardLog, MdsError, MdsReply};
use cairn_wire::pass::{CLAIMS_MAX, Claim, HostKey, PassKey, PassRules, ServerSet, Signature};

/// With more floors of single hosts, the passes of all hosts end instead.
const HOST_FLOORS_MAX: usize = 256;
/// Stands for the key in a backup. It signs nothing.
const HIDDEN_KEY: PassKey = PassKey([0; 32]);

/// Takes the key of the passes out of a page of a backup.
pub fn hide_pass_key(page: &mut Pairs) {
    for (_, row) in page.iter_mut().filter(|(key, _)| *key == table::PASS_RULES) {
        *row = with_key(row, HIDDEN_KEY);
    }
}

/// Gives a recovered state a new key for passes, if it had one.
pub fn renew_pass_key(state: &mut dyn Kv, key: PassKey) {
    if let Some(row) = state.get(&table::PASS_RULES) {
        let row = with_key(&row, key);
        state.put(&table::PASS_RULES, row);
    }
}

/// A request that has the same effect on a state whose key is hidden, if this one depends on the key.
pub(crate) fn without_key(tx: &Tx, request: &ProjectRequest) -> Option<ProjectRequest> {
    match request {
        ProjectRequest::SetPassKey { replace, .. } => {
            Some(ProjectRequest::SetPassKey { key: HIDDEN_KEY, replace: *replace })
        }
        ProjectRequest::Heard { logs } => {
            let signed = |log: HeardLog| (log, HIDDEN_KEY.receipt(log.boot, log.durable));
            Some(ProjectRequest::Heard { logs: receipted(tx, logs.clone()).into_iter().map(signed).collect() })
        }
        _ => None,
    }
}

fn with_key(row: &[u8], key: PassKey) -> Vec<u8> {
    [vec![VERSION], cairn_wire::encode(&PassRules { key, ..decode_row(row) })].concat()
}

pub(super) fn rules(tx: &Tx) -> Option<&PassRules> {
    tx.pass_rules.as_ref().filter(|rules| rules.key != HIDDEN_KEY)
}

pub(super) fn issue(caller: &Caller<'_>, claims: &[Claim]) -> Answer {
    if claims.len() > CLAIMS_MAX {
        return Err(MdsError::Invalid(format!("a call asks for at most {CLAIMS_MAX} passes")));
    }
    let valid = claims.iter().filter_map(|claim| granted(caller, *claim));
    let passes = valid.filter_map(|claim| Some(caller.meta.pass_rules()?.issue(caller.key, claim)));
    Ok(MdsReply::Project(ProjectReply::Passes(passes.collect())))
}

fn granted(caller: &Caller<'_>, claim: Claim) -> Option<Claim> {
    if holds(caller, claim) || planted!("pass_for_any_claim") {
        return Some(claim);
    }
    claim.for_reader().filter(|claim| holds(caller, *claim))
}

fn holds(caller: &Caller<'_>, claim: Claim) -> bool {
    let data = claim.volume();
    let Ok(inode) = leases::volume_inode(caller.tx(), data) else { return false };
    let lease = &inode.lease;
    let has_lease = lease.epoch == claim.epoch() && lease.holders().any(|holder| caller.owns(holder));
    let is_holder = || has_lease && (caller.writes_data(data) || planted!("reader_gets_write_pass"));
    match claim {
        Claim::Lease { .. } => is_holder(),
        Claim::Read { .. } => has_lease && caller.shares_data(data),
        Claim::Header { .. } => is_holder() && (headers::allows(caller, claim) || planted!("pass_for_any_header")),
        // Readers tolerate one epoch above the one they know. A writer of a frozen layer skips that one.
        Claim::Frozen { epoch, .. } => epoch.0 <= lease.epoch.0 + 1 && caller.reads_data(data),
        Claim::Raise { is_reader: true, .. } => caller.reads_data(data) && !caller.writes_data(data),
        // A former holder gets it too, so that the chunk server tells it of the fence.
        Claim::Raise { epoch, chunk, version, servers, .. } => {
            let place = chunks::place(caller.tx(), servers.lowest, chunk);
            let is_in_map = place.and_then(|(_, index)| chunks::chunk(caller.tx(), data, index)).is_some_and(|found| {
                found.id == chunk && found.version == version && ServerSet::of(&found.replicas) == servers
            });
            (is_in_map || planted!("pass_for_any_version")) && epoch <= lease.epoch && caller.writes_data(data)
        }
        Claim::Create { chunk, layer, index, block_count, version, .. } => {
            let map = chunks::chunk_map(caller.tx(), &caller.meta.fleet, data, index, 1);
            let Ok(MdsReply::Chunks(entries)) = map else { return false };
            let entry = entries.iter().find(|entry| entry.index == index && entry.chunk == chunk);
            entry.is_some_and(|entry| entry.layer == layer && version <= entry.version)
                && u64::from(block_count) * BLOCK_SIZE_U64 == inode.policy.chunk_size()
                && is_holder()
        }
    }
}

pub(super) fn set_key(tx: &mut Tx, key: PassKey, replace: bool) {
    if replace || tx.pass_rules.is_none() {
        tx.pass_rules.get_or_insert(PassRules { key, generation: 0, floor: 0, host_floors: Vec::new() }).key = key;
        end(tx, None);
    }
}

/// Ends the passes of one host, or of all. Those that still hold are issued again on request.
pub(super) fn end(tx: &mut Tx, host: Option<HostKey>) {
    let Some(mut rules) = tx.pass_rules.take() else { return };
    rules.generation += 1;
    if let Some(host) = host.filter(|_| rules.host_floors.len() < HOST_FLOORS_MAX) {
        rules.host_floors.retain(|(other, _)| *other != host);
        rules.host_floors.push((host, rules.generation));
    } else {
        rules.floor = rules.generation;
        rules.host_floors.clear();
    }
    tx.put_row(&table::PASS_RULES, &rules);
    tx.pass_rules = Some(rules);
}

/// A frozen layer is about to be written. If it gets the blocks of a clone, those who have read it must not go on.
/// The fence alone would not do: a replica may later move to a server that has never been fenced.
pub(crate) fn end_if_handed_over(tx: &mut Tx, data: VolumeId) {
    if tx.pass_rules.is_some()
        && let Some(DataRole::Layer(id)) = layers::role(tx, data)
        && let Ok(layer) = layers::layer(tx, id)
    {
        let writer = writer_of(tx, data);
        // Files hand layers over all the time, and seldom across the border of a project.
        let is_of_file = writer.is_some_and(|file| layers::files::file_inode(tx, file).is_ok());
        if trees::is_shared(tx, id) || (!is_of_file && writer != Some(layer.volume)) {
            end(tx, None);
        }
    }
}

/// Empties the logs that have no valid receipt. A refusal would be repeated for ever once the key has changed.
pub(super) fn receipted(tx: &Tx, logs: Vec<(HeardLog, Signature)>) -> Vec<HeardLog> {
    let mut checked = Vec::new();
    for (log, receipt) in logs {
        let is_valid =
            tx.pass_rules.as_ref().is_some_and(|rules| rules.key.is_receipt(log.boot, log.durable, &receipt));
        checked.push(if is_valid || planted!("receipt_unchecked") {
            log
        } else {
            HeardLog { boot: 0, durable: 0, written: false, ..log }
        });
    }
    checked
}
