//! The calls of a host that manages one project, in a cluster with a foreign volume.

use super::meta_command::{self, World};
use crate::alloc::measured;
use crate::{Seeds, Target, samples, script, seed};
use cairn_meta::MemKv;
use cairn_types::{ClientId, VolumeId};
use cairn_wire::mds::catalog::CatalogRequest;
use cairn_wire::mds::projects::ProjectRequest;
use cairn_wire::mds::services::{ServiceRequest, Transaction, Write};
use cairn_wire::mds::{MdsReply, MdsRequest, VolumeOptions};
use cairn_wire::pass::Claim;

pub const TARGET: Target = Target {
    name: "limited_host",
    covers: "the calls and records of a client host; the volume of another project is neither shown nor changed",
    entry: "cairn_meta::{Meta::apply, HostView::query}",
    run,
    seeds,
    ..meta_command::TARGET
};

const FOREIGN: &str = "vm1";
// The kinds of pieces. A record is its key, a space and its value, so that JSON mutates without a length before it.
const REQUEST: u8 = 0;
const RECORD: u8 = 1;

#[derive(Clone)]
struct Base {
    kv: MemKv,
    session: ClientId,
    own: VolumeId,
}

thread_local! {
    static BASE: Base = base();
}

fn base() -> Base {
    let mut world = World::open(meta_command::good(), 100);
    world.join_limited_host();
    let client = meta_command::LIMITED_SESSION;
    let create = MdsRequest::VolumeCreate { name: "own".into(), size: 1 << 30, options: VolumeOptions::default() };
    let Ok(MdsReply::Volume(own)) = world.call(client.0, create) else { panic!("a volume is made") };
    world.meta.checkpoint();
    Base { kv: world.meta.into_kv(), session: client, own: own.volume }
}

fn request_of(kind: u8, piece: &[u8]) -> Option<MdsRequest> {
    if kind & RECORD == 0 {
        return cairn_wire::decode("request", piece).ok();
    }
    let (key, value) = std::str::from_utf8(piece).ok()?.split_once(' ')?;
    let writes = vec![Write::Put { key: key.to_owned(), value: value.into(), ephemeral: kind & 2 == 0 }];
    Some(MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() })))
}

fn describe_foreign(world: &World) -> [MdsReply; 2] {
    let found = world.meta.query(&MdsRequest::VolumeGet { name: FOREIGN.into() });
    let Ok(MdsReply::Volume(info)) = found else { panic!("I22: the foreign volume is gone") };
    let details = world.meta.query(&MdsRequest::Catalog(CatalogRequest::Details { volumes: vec![info.volume] }));
    [MdsReply::Volume(info), details.expect("it has details")]
}

fn run(bytes: &[u8]) {
    let Base { kv, session, .. } = BASE.with(Clone::clone);
    let mut world = World::open(kv, 200);
    let before = describe_foreign(&world);
    for (kind, piece) in script::pieces(bytes) {
        // The leader refuses these before they reach the state, and logs an open as a command of its own.
        let reaches_state = |request: &MdsRequest| {
            cairn_meta::refusal_for_limited_hosts(request).is_none()
                && !matches!(request, MdsRequest::SessionOpen { .. })
        };
        let Some(request) = request_of(kind, piece).filter(reaches_state) else { continue };
        let answer = if request.is_read() {
            measured(piece.len(), || world.meta.view_of(samples::LIMITED_KEY).query(&request))
        } else {
            world.call(session.0, request)
        };
        let shown = match answer {
            Ok(MdsReply::Volume(info)) => vec![info],
            Ok(MdsReply::Volumes { volumes, .. }) => volumes,
            _ => Vec::new(),
        };
        assert!(shown.iter().all(|info| info.name != FOREIGN), "I22: the foreign volume is shown");
    }
    assert_eq!(describe_foreign(&world), before, "I22: the foreign volume has changed");
    world.meta.check();
}

fn seeds() -> Seeds {
    let volume = BASE.with(|base| base.own);
    let claims = vec![Claim::Frozen { volume, epoch: cairn_types::Epoch(1) }];
    let own = [
        ("passes", MdsRequest::Project(ProjectRequest::Passes { claims })),
        ("rights", MdsRequest::Project(ProjectRequest::Rights { asked: vec![(samples::LIMITED_KEY, volume)] })),
        ("dependents", MdsRequest::Project(ProjectRequest::Dependents { volume })),
        ("own_delete", MdsRequest::VolumeDelete { volume }),
    ];
    let mut seeds = Seeds::new();
    for (name, request) in samples::requests().into_iter().chain(own) {
        seeds.push(seed(name, script::script([(REQUEST, &cairn_wire::encode(&request)[..])])));
    }
    for (name, key, data) in [
        ("served", "served/a", r#"{"volumes":[ID]}"#),
        ("trash", "trash/ID", r#"{"name":"own","deleted_ns":1,"expires_ns":2}"#),
        ("audit", "audit/a", r#"{"text":"root ran a command"}"#),
        ("freeze", "freezes/kvm/own-1", r#"{"progress":"accepted"}"#),
    ] {
        let record = format!(r#"{key} {{"version":1,"data":{data}}}"#).replace("ID", &volume.0.to_string());
        seeds.push(seed(name, script::script([(RECORD, record.as_bytes())])));
    }
    seeds
}
