//! What a limited hypervisor needs beyond its volumes: peers, machines, requests and metrics.

use super::*;
use cairn_metrics::{Figures, Report};
use cairn_wire::mds::encryption::{Encryption, KeyId};
use cairn_wire::mds::safeguards::trash_name;

const PEER: HostKey = HostKey([8; 32]);

fn own_volume(site: &mut Site) -> VolumeId {
    volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap())
}

fn set_machine(volume: VolumeId, machine: Option<&str>) -> MdsRequest {
    let change = VolumeChange { tags: vec![("vm".into(), machine.map(str::to_owned))], ..VolumeChange::default() };
    MdsRequest::Catalog(CatalogRequest::Change { volume, change })
}

#[track_caller]
fn assert_refused(answer: Answer, part: &str) {
    assert!(matches!(&answer, Err(MdsError::Refused(why)) if why.contains(part)), "{answer:?}");
}

#[test]
fn a_host_learns_the_keys_and_rights_of_its_peers_only_within_its_projects() {
    let mut site = Site::new();
    let own = own_volume(&mut site);
    let encryption = Encryption { key: KeyId([1; 8]), salt: Default::default() };
    let encrypted = volume_of(site.by_admin(create("e", VolumeSource::Encrypted(SIZE, encryption), "own")));
    let grants = [(SECRET.to_owned(), Right::Use)].into();
    site.project(ProjectRequest::Add { hosts: vec![LimitedHost { grants, ..host(PEER, KeyState::Joined) }] });
    let record = format!("{LIMITED_KEYS}{PEER}");
    assert_eq!(site.read(&record), Ok(None));
    site.project(ProjectRequest::Grant { key: PEER, project: "own".into(), right: Some(Right::Read) });
    assert!(site.read(&record).unwrap().is_some());

    let asked = vec![(PEER, own), (PEER, site.foreign), (PEER, encrypted)];
    let request = MdsRequest::Project(ProjectRequest::Rights { asked });
    let rights = |foreign| MdsReply::Project(ProjectReply::Rights(vec![Some(Right::Read), foreign, None]));
    assert_eq!(site.by_client(request.clone()), Ok(rights(None)));
    assert_eq!(site.by_admin(request), rights(Some(Right::Use)));
}

#[test]
fn a_manager_takes_no_volume_from_a_target_a_machine_or_a_peer() {
    let machine = r#"{"enabled":STARTED,"resources":[{"name":"r","kind":{"type":"domain","domain":"own-1"}}]}"#;
    for (key, record, what) in [
        ("iscsi/targets/t", r#"{"started":STARTED,"luns":[{"lun":1,"volume":ID}]}"#, "LUN"),
        ("nvme/subsystems/s", r#"{"running":STARTED,"namespaces":[{"id":1,"volume":ID}]}"#, "namespace"),
        ("ha/state/group/g", machine, "HA resource"),
        ("bridge/export/p/e", r#"{"volume":ID,"layer":null,"is_for_move":false}"#, "exported"),
    ] {
        let mut site = Site::new();
        let volume = own_volume(&mut site);
        site.by_client(set_machine(volume, Some("own-1"))).unwrap();
        let record = record.replace("ID", &volume.0.to_string());
        let shrink = MdsRequest::VolumeResize { volume, size: SIZE / 2, shrink: true };
        site.by_admin(put(key, &record.replace("STARTED", "true"), false));
        assert_refused(site.by_client(shrink.clone()), what);
        site.by_admin(put(key, &record.replace("STARTED", "false"), false));
        assert_eq!(site.by_client(shrink).is_ok(), what != "exported", "{key}");
        assert_eq!(site.by_client(set_machine(volume, None)).is_ok(), what != "HA resource", "{key}");
        assert_refused(site.by_client(MdsRequest::VolumeDelete { volume }), what);
        assert_refused(site.by_client(MdsRequest::VolumeRename { volume, name: trash_name(volume) }), what);
        site.by_admin(put(key, "{}", false));
        site.by_client(MdsRequest::VolumeDelete { volume }).unwrap();
    }
}

#[test]
fn a_host_names_only_the_machines_of_its_project_and_refusals_are_counted() {
    let mut site = Site::new();
    let volume = own_volume(&mut site);
    for machine in [Some("own-100"), Some("own/a/b"), None] {
        site.by_client(set_machine(volume, machine)).unwrap();
    }
    assert_eq!(site.lone.core.calls.denied(), 0);
    for machine in ["own", "own-b-1", "owner/a", "web"] {
        assert_refused(site.by_client(set_machine(volume, Some(machine))), "own-NUMBER");
    }
    assert!(site.read("users/admin").is_err());
    assert_eq!(site.lone.core.calls.denied(), 5);
}

#[test]
fn a_host_only_answers_requests_and_only_under_a_name_that_it_had_first() {
    let mut site = Site::new();
    let named = |key, seconds| {
        let joined = Timestamp::from_secs(seconds);
        ProjectRequest::Add { hosts: vec![LimitedHost { name: "kvm".into(), joined, ..host(key, KeyState::Joined) }] }
    };
    site.project(named(PEER, 2));
    let link = LinkId(LIMITED.0 + 1);
    connect(&mut site.lone, link, NodeId::Client(ClientId(0)), PEER);
    let session = site.lone.open_session(link);
    let writes = |site: &mut Site, key, progress: &str| {
        site.lone.call(link, session, put(key, &format!(r#"{{"progress":{progress}}}"#), true)).is_ok()
    };
    let answers = |site: &mut Site, key| writes(site, key, r#""accepted""#);
    let own = "attach-service-requests/kvm/1";
    assert!(!answers(&mut site, own), "nobody has asked");
    for (key, is_own) in [(own, true), ("freezes/kvm/own-1", true), ("attach-service-requests/other/1", false)] {
        site.by_admin(put(key, "{}", true));
        assert_eq!(answers(&mut site, key), is_own, "{key}");
    }
    for (progress, is_answer) in [(r#"{"done":null}"#, true), (r#""waiting""#, false), (r#"{"waiting":null}"#, false)] {
        assert_eq!(writes(&mut site, own, progress), is_answer, "{progress}");
    }
    assert_eq!(site.read(own), Ok(None));
    for (expelled, is_free) in [("null", false), ("1", true)] {
        let roster = format!(r#"{{"nodes":{{"a":{{"name":"kvm","expelled_ns":{expelled}}}}}}}"#);
        site.by_admin(put(ROSTER, &roster, false));
        assert_eq!(answers(&mut site, own), is_free);
    }
    site.project(named(HostKey([7; 32]), 3));
    assert!(answers(&mut site, own));
    site.project(named(HostKey([6; 32]), 1));
    assert!(!answers(&mut site, own));
}

#[test]
fn the_sessions_of_a_key_and_their_texts_are_bounded() {
    let mut site = Site::new();
    let link = LinkId(LIMITED.0 + 1);
    connect(&mut site.lone, link, NodeId::Client(ClientId(0)), PEER);
    let open = |nonce| MdsRequest::SessionOpen {
        kind: SessionKind::Client,
        host: HostId::default(),
        host_name: "€".repeat(300),
        purpose: "€".repeat(300),
        nonce,
    };
    assert_eq!((0..20).filter(|nonce| site.lone.call(link, ClientId(0), open(*nonce)).is_ok()).count(), 16);
    let MdsReply::Stat(stat) = site.by_admin(MdsRequest::Stat) else { panic!("no summary") };
    assert!(stat.clients.iter().all(|session| session.host_name.len() + session.purpose.len() <= 256));
}

#[test]
fn a_metric_report_keeps_only_what_is_the_hosts_own() {
    let mut site = Site::new();
    let own = (own_volume(&mut site), Figures::default());
    let volumes = vec![(site.foreign, Figures::default()), own.clone()];
    let sent = Report { volumes, gauges: [("network/first/lost/10.0.0.1".to_owned(), 1)].into(), ..Report::default() };
    let report = |source| MdsRequest::Service(ServiceRequest::Report { source, body: sent.encode() });
    for source in [format!("client/{}", site.admin.0), format!("cs/{}", site.cs.0)] {
        assert!(site.by_client(report(source)).is_err());
    }
    site.by_client(report(format!("client/{}", site.session.0))).unwrap();
    let reply = site.by_admin(MdsRequest::Service(ServiceRequest::Reports { after: 0 }));
    let MdsReply::Service(ServiceReply::Reports { reports, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!(reports.len(), 1);
    assert_eq!(Report::decode(&reports[0].body), Ok(Report { volumes: vec![own], ..Report::default() }));
}

#[test]
fn a_receive_brings_no_foreign_id_and_overwrites_no_started_lun() {
    let mut site = Site::new();
    site.grant(SECRET, Some(Right::Read));
    let volume = volume_of(site.by_client(create("v", VolumeSource::Clone(site.snapshot), "own")).unwrap());
    site.grant(SECRET, None);
    let foreign = site.chain().layers[1].snapshot.clone().unwrap();
    let reply = site.by_admin(MdsRequest::Layer(LayerRequest::Chain(ChainOf::Volume(volume))));
    let MdsReply::Layer(LayerReply::Chain(chain)) = reply else { panic!("{reply:?}") };
    let commit = |id| {
        let mut label = foreign.clone();
        label.id.id = id;
        let layer = chain.layers[0].layer;
        MdsRequest::Layer(LayerRequest::ReceiveCommit { layer, size: SIZE, label, volume_name: "v".into(), head: None })
    };
    for id in [site.snapshot.0, site.foreign.0] {
        assert_refused(site.by_client(commit(id)), "may not read");
    }
    let target = format!(r#"{{"started":true,"luns":[{{"lun":1,"volume":{}}}]}}"#, volume.0);
    site.by_admin(put("iscsi/targets/t", &target, false));
    assert_refused(site.by_client(commit(chain.layers[0].layer.0)), "LUN");
}
