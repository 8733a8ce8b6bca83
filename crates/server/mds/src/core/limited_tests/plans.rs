//! The leader holds a limited host to the plan of its project.

use super::*;

fn change(volume: VolumeId, settings: Settings, tag: Option<(&str, &str)>) -> MdsRequest {
    let tags = tag.map(|(key, value)| (key.into(), Some(value.into()))).into_iter().collect();
    MdsRequest::Catalog(CatalogRequest::Change { volume, change: VolumeChange { template: None, settings, tags } })
}

fn plain(name: &str) -> MdsRequest {
    let source = VolumeSource::Empty(1 << 20);
    MdsRequest::Catalog(CatalogRequest::Create { name: Some(name.into()), source, change: VolumeChange::default() })
}

#[test]
fn a_host_gets_the_default_template_and_lifts_nothing_unless_its_project_has_its_own_settings() {
    let mut site = Site::new();
    let limit = |iops| Settings { iops_limit: Some(iops), ..Settings::default() };
    site.by_admin(MdsRequest::Catalog(CatalogRequest::TemplateSet {
        name: "plan".into(),
        settings: limit(100),
        create: true,
    }));
    let project =
        Project { name: "own".into(), quota: Some(SIZE), templates: vec!["plan".into()], ..Project::default() };
    site.project(ProjectRequest::Set { project, create: false });
    site.grant("own", Some(Right::Manage));
    site.by_admin(put("projects/terms/own", r#"{"id":"01","own_settings":false}"#, false));
    site.by_admin(put("policy/rule/daily", r#"{"tags":["kept"]}"#, false));

    let volume = volume_of(site.by_client(plain("disk")).unwrap());
    let escapes = [
        change(volume, limit(101), None),
        change(volume, Settings { tier: Some(1), ..Settings::default() }, None),
        change(volume, Settings::default(), Some(("customer", "other"))),
        change(volume, Settings::default(), Some(("kept", ""))),
        create("thin", VolumeSource::Empty(1 << 20), "own"),
    ];
    for request in escapes.clone() {
        let answer = site.by_client(request.clone());
        assert!(
            matches!(&answer, Err(MdsError::Refused(why)) if why.contains("project `own`")),
            "{request:?}: {answer:?}"
        );
    }
    site.by_client(change(volume, limit(50), Some(("os", "debian")))).unwrap();
    assert!(site.read("projects/terms/own").unwrap().is_some() && site.read("projects/terms/secret").is_err());

    site.by_admin(put("projects/terms/own", r#"{"id":"01","own_settings":true}"#, false));
    for request in escapes {
        site.by_client(request).unwrap();
    }
    let stored = format!(r#"{{"volumes":{SIZE},"files":0,"objects":0,"backups":0,"quota":null}}"#);
    site.by_admin(put("projects/stored/own", &stored, false));
    assert!(matches!(site.by_client(plain("more")), Err(MdsError::NoSpace(_))));
}
