//! The agent: the duties that each host runs for its cluster. Design: `docs/design/services.md`.
//!
//! The duties share one thread and one session. High availability has a thread and a session of its own, so that no
//! other duty can delay its lease. Start at [`Agent::run`].

mod ha;
mod jobs;

use cairn_admin::arrivals;
use cairn_admin::attachments::{self, Executor};
use cairn_client::cluster::{config_dir, host_name};
use cairn_client::{ClientConfig, LocalClient};
use cairn_hosts::services::Kind;
use cairn_service::{Handle, Local, duty};
use cairn_types::HostId;
use cairn_wire::mds::MdsError;
use futures::future::LocalBoxFuture;
use std::net::IpAddr;
use std::time::Duration;

const REVOCATION_POLL: Duration = Duration::from_secs(1);

/// What an agent needs from the program that runs it.
pub struct Options {
    /// The name of the cluster.
    pub cluster: String,
    /// The id of this host.
    pub host_id: HostId,
    /// The settings of the agent's client.
    pub client: ClientConfig,
    /// Gives the address of this host that leads to the cluster.
    pub route: Box<dyn Fn() -> Option<IpAddr>>,
    /// Gives this executable as a command for the same cluster.
    pub command: Box<dyn Fn() -> std::io::Result<std::process::Command>>,
    /// Does the tasks about disks on a host without systemd.
    pub disk_worker: cairn_hosts::disk_tasks::Worker,
    /// Stops, starts and upgrades the cluster from a host without systemd.
    pub maintenance_helper: cairn_hosts::maintenance::Helper,
}

/// Why an agent has ended without being told to.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// One of its sessions was revoked.
    #[error(transparent)]
    Revoked(#[from] MdsError),
    /// The thread of high availability did not start, or has panicked.
    #[error("run the thread of high availability")]
    Thread(#[source] std::io::Error),
}

/// The agent of one cluster on this host.
pub struct Agent {
    options: Options,
    host: cairn_hosts::agent::Agent,
    ha: cairn_ha::host::Host,
}

impl Agent {
    /// Call it before connecting. It begins the work that needs no cluster, such as stopping the resources that a
    /// killed agent has left.
    pub fn new(options: Options) -> Self {
        let ha = cairn_ha::host::Host::new(&config_dir(), &options.cluster);
        ha.stop_leftovers();
        let host = cairn_hosts::agent::Agent::new(&options.cluster, options.host_id.to_string())
            .with_disk_worker(options.disk_worker.clone())
            .with_maintenance_helper(options.maintenance_helper.clone());
        Self { options, host, ha }
    }

    /// Runs all duties. After `stop` it stops the HA resources of this host, and returns the output of `stop`. Its jobs
    /// go back to the queue when the caller closes the session.
    ///
    /// # Errors
    /// [`RunError`].
    pub async fn run<T>(self, client: &LocalClient, stop: impl Future<Output = T>) -> Result<T, RunError> {
        let ha = self.ha.clone();
        let config = self.options.client.clone();
        tokio::select! {
            biased;
            stopped = ha::run(ha, config, stop) => stopped,
            error = revoked(client) => Err(error.into()),
            () = self.run_duties(client) => unreachable!("a duty never ends"),
        }
    }

    fn run_duties(self, client: &LocalClient) -> LocalBoxFuture<'static, ()> {
        let local = Local { client: client.clone(), cluster: cairn_export::attach(client) };
        let Self { options: Options { cluster, host_id, client: config, route, command, .. }, host, .. } = self;
        Box::pin(async move {
            let handle = Handle::attach(&local.client, &local.cluster);
            let name = host_name();
            let backups = cairn_hosts::procedures::site::state_dir().join("backup");
            let alerts = cairn_alerts::Alerts::new(&handle);
            let forget = async |kind: Kind| alerts.forget_stopped(&host_name(), Some(kind.template())).await;
            let open = |origin| arrivals::nbd::open(&origin).or_else(|| cairn_backup::arrivals::open(&local, &origin));
            tokio::select! {
                biased;
                never = arrivals::run(&local, &*route, &open) => never,
                never = cairn_ha::host::end_holds(&local) => never,
                () = cairn_hardware::survey::answer(handle.clone(), host_id) => {}
                () = cairn_admin::trash::run_expiry(handle.clone()) => {}
                never = cairn_admin::recovered::forget_overtaken(handle.clone()) => never,
                () = cairn_admin::billing::VOLUMES.run(&local) => {}
                () = cairn_customers::usage::PROJECTS.run(&local) => {}
                () = cairn_admin::syslog::run(&local, handle.clone(), &cluster) => {}
                never = cairn_admin::freeze::serve(handle.clone(), name.clone()) => never,
                never = cairn_nfs::run_reaper(handle.clone()) => never,
                () = host.run(&local, &*route, forget) => {}
                never = attachments::serve(&handle, &name, Executor::Agent, &*command) => never,
                never = cairn_bridge::manager::attest(cairn_bridge::Site::new(&local)) => never,
                never = cairn_backup::run(local.clone(), config) => never,
                never = cairn_backup::metadata_duty::run(&local, &backups) => never,
                never = cairn_archive::run(&local, &*route) => never,
                () = jobs::run(&local.cluster) => {}
                never = duty::publish(handle.store(), "agent") => never,
            }
        })
    }
}

/// Waits until the session of a client is revoked.
async fn revoked(client: &LocalClient) -> MdsError {
    loop {
        match client.revoked() {
            Some(session) => return MdsError::SessionRevoked(session),
            None => cairn_env_real::runtime::poll_pause(REVOCATION_POLL).await,
        }
    }
}
