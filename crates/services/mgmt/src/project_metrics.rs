//! The metrics of projects and their client hosts.

use cairn_admin::Local;
use cairn_admin::projects::{self, Project, Right};
use cairn_telemetry::prometheus::Families;
use cairn_wire::mds::projects::{KeyState, LimitedHost};

#[derive(Default)]
pub(crate) struct ProjectMetrics {
    projects: Vec<Project>,
    hosts: Vec<LimitedHost>,
}

impl ProjectMetrics {
    pub async fn read(local: Local) -> cairn_admin::Result<Self> {
        let projects = projects::list(&local).await?;
        let mut hosts = if projects.is_empty() { Vec::new() } else { projects::hosts(&local).await? };
        hosts.retain(|host| host.state == KeyState::Joined);
        Ok(Self { projects, hosts })
    }

    pub fn add_to(&self, out: &mut Families) {
        let mut gauge = |name: &str, help: &str, value: fn(&Project) -> Option<u64>| {
            let family = out.gauge(name, &["project"], help);
            for project in &self.projects {
                if let Some(value) = value(project) {
                    family.set(vec![project.name.clone()], value as f64);
                }
            }
        };
        gauge("project_volumes", "Volumes of the project, with those in the trash.", |project| Some(project.volumes));
        gauge("project_used_bytes", "Bytes that count against its quota.", |project| Some(project.used()));
        gauge("project_stored_bytes", "Bytes of its volumes, snapshots, files, objects and backups.", |it| it.stored);
        gauge("project_quota_bytes", "Its quota, if it has one.", |project| project.quota);
        let family = out.gauge("project_hosts", &["project", "right"], "Client hosts with that right in the project.");
        for Project { name, .. } in &self.projects {
            for right in [Right::Read, Right::Use, Right::Manage] {
                let count = self.hosts.iter().filter(|host| host.grants.get(name) == Some(&right)).count();
                family.set(vec![name.clone(), right.name().to_owned()], count as f64);
            }
        }
    }
}
