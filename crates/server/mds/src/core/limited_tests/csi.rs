//! The records of the CSI driver.

use super::*;

const PUBLICATION: &str = "csi/publication/v";

fn site_with_volume() -> Site {
    let mut site = Site::new();
    site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap();
    site
}

fn publication(session: impl std::fmt::Display, fencing: bool) -> String {
    format!(r#"{{"nodes":{{"n":{{"read_only":false,"shared":false,"session":{session},"fencing":{fencing}}}}}}}"#)
}

fn delete(key: &str) -> MdsRequest {
    let writes = vec![Write::Delete { key: key.into() }];
    MdsRequest::Service(ServiceRequest::Commit(Transaction { writes, ..Transaction::default() }))
}

#[test]
fn a_record_of_the_driver_belongs_to_the_project_that_it_names() {
    let mut site = site_with_volume();
    let published = publication("null", false);
    for (key, data, is_own) in [
        (PUBLICATION, published.as_str(), true),
        ("csi/publication/secret", published.as_str(), false),
        ("csi/publication/dir:/secret", published.as_str(), false),
        ("csi/directory//secret", r#"{"request":"1"}"#, false),
        ("csi/snapshot/a", r#"{"volume":"v","was_in_use":true}"#, true),
        ("csi/snapshot/b", r#"{"volume":"secret"}"#, false),
        ("csi/group-snapshot/a", r#"{"volumes":{"v":true,"deleted":false}}"#, true),
        ("csi/group-snapshot/b", r#"{"volumes":{"v":true,"secret":false}}"#, false),
        ("csi/client-node/own/m", r#"{"keys":[]}"#, true),
        ("csi/client-node/own/n", r#"{"keys":["01"]}"#, true),
        ("csi/client-node/secret/n", r#"{"keys":[]}"#, false),
    ] {
        let write = put(key, data, key.contains("-node/"));
        assert_eq!(site.by_client(write.clone()).is_ok(), is_own, "{key}");
        site.by_admin(write);
        assert_eq!(site.read(key).unwrap().is_some(), is_own, "{key}");
        assert_eq!(site.by_client(delete(key)).is_ok(), is_own, "{key}");
    }
    assert!(site.by_client(put("csi/snapshot/b", r#"{"volume":"v"}"#, false)).is_err(), "the name is taken");
    assert!(site.by_client(put(PUBLICATION, r#"{"nodes":{"n":{}}}"#, false)).is_err(), "it is malformed");
}

#[test]
fn a_published_volume_keeps_its_name() {
    let mut site = Site::new();
    let volume = volume_of(site.by_client(create("v", VolumeSource::Empty(SIZE), "own")).unwrap());
    let rename = MdsRequest::VolumeRename { volume, name: "w".into() };
    site.by_client(put(PUBLICATION, &publication("null", false), false)).unwrap();
    for request in [rename.clone(), MdsRequest::VolumeDelete { volume }] {
        assert!(matches!(site.by_client(request), Err(MdsError::Refused(_))));
    }
    site.by_client(delete(PUBLICATION)).unwrap();
    site.by_client(rename).unwrap();
}

#[test]
fn the_records_of_a_key_can_be_swept_and_are_charged() {
    let mut site = site_with_volume();
    assert!(site.by_client(put("audit/a/running", "{}", false)).is_err());
    assert!(site.by_client(put(&format!("audit/{}", "a".repeat(1018)), "{}", false)).is_err());
    let charge_rows =
        |site: &Site| site.rows().iter().filter(|(key, _)| matches!(key[..], [b'|', b'C' | b'T', ..])).count();
    site.by_client(put("audit/a", "{}", false)).unwrap();
    assert_eq!(charge_rows(&site), 2);
    site.by_admin(delete("audit/a"));
    assert_eq!(charge_rows(&site), 0);
}

#[test]
fn a_node_only_enters_its_own_session() {
    let mut site = site_with_volume();
    site.by_client(put(PUBLICATION, &publication("null", true), false)).unwrap();
    site.grant("own", Some(Right::Use));
    let own = site.session.0;
    for (session, fencing, is_allowed) in
        [(site.admin.0, true, false), (own + 1000, true, false), (own, false, false), (own, true, true)]
    {
        let answer = site.by_client(put(PUBLICATION, &publication(session, fencing), false));
        assert_eq!(answer.is_ok(), is_allowed, "{session} {fencing}");
    }
    assert!(site.by_client(delete(PUBLICATION)).is_err());
    assert!(site.by_client(put(PUBLICATION, &publication("null", true), false)).is_err());

    let mut stale = put(PUBLICATION, &publication(own, false), false);
    let MdsRequest::Service(ServiceRequest::Commit(transaction)) = &mut stale else { unreachable!() };
    transaction.conditions.push((PUBLICATION.into(), 1));
    assert!(matches!(site.by_client(stale), Ok(MdsReply::Service(ServiceReply::Conflict { .. }))));
}

#[test]
fn a_controller_does_not_unpublish_a_node_that_it_cannot_fence() {
    let mut site = site_with_volume();
    site.by_admin(put(PUBLICATION, &publication(site.admin.0, false), false));
    site.by_client(put(PUBLICATION, &publication(site.admin.0, true), false)).unwrap();
    assert!(matches!(site.by_client(delete(PUBLICATION)), Err(MdsError::Refused(_))));
    site.by_admin(MdsRequest::SessionClose);
    site.by_client(delete(PUBLICATION)).unwrap();
}

#[test]
fn a_host_reports_duties_only_as_itself() {
    let mut site = Site::new();
    let duties = r#"[{"failures_total":7,"name":"csi-node","reason":null,"state":"failing"}]"#;
    let report = format!(r#"{{"duties":{duties},"host":"node1","service":"csi"}}"#);
    for honest in [report.clone(), report.replace(duties, "[]")] {
        site.by_client(put("duties/a", &honest, true)).unwrap();
        let stored = site.read("duties/a").unwrap().unwrap();
        assert!(stored.contains(&honest.replace("node1", "client:0909090909090909/node1")), "{stored}");
    }
    for forged in [
        report.replace(r#""csi""#, r#""agent""#),
        report.replace("csi-node", "ha of the agent on node2"),
        report.replace('7', &u64::MAX.to_string()),
    ] {
        assert!(matches!(site.by_client(put("duties/a", &forged, true)), Err(MdsError::Refused(_))), "{forged}");
    }
}
