//! `cairn bridge`, and the commands that it runs for members.

use crate::context::{Context, block_on_config};
use crate::exit::usage;
use crate::invocation::Invocation;
use crate::verbs::job::JobVerb;
use crate::{Cli, Verb};
use anyhow::{Context as _, Result};
use cairn_admin::access::Role;
use cairn_admin::audit::{Audit, AuditRequest, Outcome};
use cairn_admin::volumes::check_not_internal;
use cairn_admin::{Error, Local, backup_jobs};
use cairn_bridge::daemon::{HostOptions, Options, Router, Runner};
use cairn_bridge::{CommandOutput, PORT_DEFAULT, RouteRequest, RouteResponse};
use cairn_client::{LocalClient, PATIENCE_MAX};
use cairn_command::audit::REQUESTER_VARIABLE;
use cairn_mgmt::MemberApi;
use cairn_objects::catalog::Catalog;
use cairn_service::Handle;
use cairn_wire::mds::jobs::BRIDGE_PURPOSE;
use cairn_wire::mds::{MdsError, SessionKind};
use clap::Args;
use futures::future::LocalBoxFuture;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// Most output of a command, in bytes. As JSON it must still fit a message.
const OUTPUT_SIZE_MAX: usize = 8 << 20;
const REVOCATION_CHECK: Duration = Duration::from_secs(1);

/// Options of `bridge`.
#[derive(Args, Debug)]
pub struct BridgeArgs {
    /// Address to listen on, `IP[:PORT]`. Default: this host's address in the cluster, and port 2590.
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// The address at which peers and the hosts of this cluster reach it, if that is another.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// Where this cluster is, as peers list it.
    #[arg(long, value_name = "TEXT")]
    location: Option<String>,
}

/// Runs `bridge` until it is stopped or revoked.
pub fn run(context: &Context, args: &BridgeArgs) -> Result<()> {
    let has_port = |text: &String| text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !args.advertise.as_ref().is_none_or(has_port) {
        return Err(usage("--advertise needs a host and a port, as in dr.example.com:2590"));
    }
    let addr = match &args.listen {
        Some(text) => crate::address::listen(text, PORT_DEFAULT)?,
        None => SocketAddr::new(context.own_ip()?, PORT_DEFAULT),
    };
    let mut config = context.client_config(SessionKind::Client, BRIDGE_PURPOSE)?;
    // As a service it may start together with the whole cluster.
    config.patience = PATIENCE_MAX;
    block_on_config(config.clone(), async |client| {
        let mut stop = std::pin::pin!(crate::verbs::nbd::stop_signal());
        if let std::task::Poll::Ready(stopped) = futures::poll!(&mut stop) {
            return stopped;
        }
        let listener = tokio::net::TcpListener::bind(addr).await.with_context(|| format!("listen on {addr}"))?;
        let ip = if addr.ip().is_unspecified() { context.own_ip()? } else { addr.ip() };
        let address = args.advertise.clone().unwrap_or(SocketAddr::new(ip, listener.local_addr()?.port()).to_string());
        let api = Rc::new(MemberApi::new(config.clone()));
        config.purpose = "bridge, for peers".to_owned();
        let link_ip = context.own_ip()?;
        let files = crate::verbs::ha::host(context)?;
        let host = Some(HostOptions { client: config.clone(), link_ip, files });
        let second = LocalClient::connect(config).await?;
        let attach = |client: &LocalClient| Local { client: client.clone(), cluster: cairn_export::attach(client) };
        let location = args.location.clone();
        let runner = runner(context.name()?.to_owned(), attach(&client));
        let local = attach(&client);
        let attachments = attach(&second);
        let router = router(&api);
        let published = cairn_service::duty::publish(cairn_hosts::store(&local), "bridge");
        let options = Options { local, attachments, listener, address, location, runner, router, host };
        let revoked = async {
            loop {
                match client.revoked().or(second.revoked()) {
                    Some(session) => break MdsError::SessionRevoked(session),
                    None => tokio::time::sleep(REVOCATION_CHECK).await,
                }
            }
        };
        let outcome: Result<()> = tokio::select! {
            biased;
            stopped = stop => stopped,
            error = revoked => Err(error.into()),
            served = cairn_bridge::daemon::serve(options) => served.map_err(Into::into),
            never = published => never,
        };
        api.stop().await;
        outcome.and(second.close().await.map_err(Into::into))
    })
}

/// A member administers volumes. It gets neither the files, sockets and other clusters of the bridge's host, nor the
/// servers, users and peers of this cluster.
fn check(words: &[String]) -> Result<Cli, Error> {
    let words: Vec<_> = ["cairn"].into_iter().chain(words.iter().map(String::as_str)).map(Into::into).collect();
    let Invocation { cli, facts, .. } = Invocation::parse(&words).map_err(|error| Error::Invalid(error.to_string()))?;
    let chooses_cluster = cli.cluster.is_some() || !cli.mds_addr.is_empty() || cli.multi_cluster || cli.msm.is_some();
    if facts.remote_role.is_none() || chooses_cluster {
        return Err(Error::Forbidden(
            "a manager's user or a member may run volume, snapshot (but not send or receive), template, policy, \
             replication, export, job, stat, config list, peer list and witness status, without -c, -M, --msm and \
             --mds-addr, and nothing that uses the files or devices of the host"
                .to_owned(),
        ));
    }
    if cli.as_viewer && facts.remote_role != Some(Role::Viewer) {
        return Err(Error::Forbidden("this needs the role operator; you have the role viewer".to_owned()));
    }
    Ok(cli)
}

/// As in the API, an operator changes neither the volumes of services nor the template of the S3 store.
async fn check_operator(local: &Local, verb: &Verb) -> Result<(), Error> {
    use crate::verbs::{template::TemplateVerb as T, volume::VolumeVerb as V};
    match verb {
        Verb::Volume(
            V::Set { name, .. }
            | V::Resize { name, .. }
            | V::Rename { name, .. }
            | V::Delete { name, .. }
            | V::Flatten { name, .. }
            | V::Seal { name, .. },
        ) => Ok(check_not_internal(&local.cluster.volume(name).await?.name, "changed by an operator")?),
        Verb::Template(T::Set { name, .. } | T::Delete { name }) => {
            let layout = Catalog::new(Handle::attach(&local.client, &local.cluster)).layout().await;
            let layout = layout.map_err(|error| cairn_export::Error::Failed(error.to_string()))?;
            if layout.is_some_and(|it| it.template.as_ref() == Some(name)) {
                let text = format!("the S3 store uses the template `{name}`; only an admin changes it");
                return Err(Error::Forbidden(text));
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// A bridge does not run `backup restore`, so it does not repeat one that writes files or objects either.
async fn check_retry(local: &Local, id: u64) -> Result<(), Error> {
    let job = cairn_service::queue::get::<backup_jobs::BackupJob>(&local.cluster, id).await?;
    if job.is_some_and(|job| job.restores_files_or_objects()) {
        return Err(Error::Forbidden(format!("job {id} restores files or objects; retry it in its own cluster")));
    }
    Ok(())
}

fn router(api: &Rc<MemberApi>) -> Router {
    let api = Rc::clone(api);
    Rc::new(move |member: String, request: RouteRequest| -> LocalBoxFuture<'static, Result<RouteResponse, Error>> {
        let api = Rc::clone(&api);
        Box::pin(async move { api.answer(&member, request).await })
    })
}

fn runner(cluster: String, local: Local) -> Runner {
    Rc::new(move |requester: String, words: Vec<String>| -> LocalBoxFuture<'static, Result<CommandOutput, Error>> {
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command.arg0("cairn").arg(format!("--cluster={cluster}")).args(&words);
        command.env(REQUESTER_VARIABLE, &requester);
        command.stdin(std::process::Stdio::null()).kill_on_drop(true);
        let local = local.clone();
        Box::pin(async move {
            let allowed = match check(&words) {
                Ok(Cli { verb: Verb::Job(JobVerb::Retry { id }), .. }) => check_retry(&local, id).await,
                Ok(cli) if cli.as_operator => check_operator(&local, &cli.verb).await,
                other => other.map(drop),
            };
            if let Err(Error::Forbidden(why)) = &allowed {
                let words = words.iter().filter(|it| !it.starts_with('-')).take(2).cloned().collect();
                let request = Audit::new("cli:bridge", &format!("for {requester}"), AuditRequest::Command { words });
                let denied = Outcome::Denied(format!("was refused: {why}"));
                denied.record(&Handle::attach(&local.client, &local.cluster).store(), &request).await?;
            }
            allowed?;
            let output = command.output().await.map_err(cairn_export::Error::Io)?;
            if output.stdout.len() + output.stderr.len() > OUTPUT_SIZE_MAX {
                return Err(Error::Refused("the command has run, but its output is too long to pass on".to_owned()));
            }
            let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
            Ok(CommandOutput { code: output.status.code().unwrap_or(crate::exit::FAILED), stdout, stderr })
        })
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_member_gets_volumes_and_nothing_of_the_host() {
        let check = |line: &str| super::check(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).is_ok();
        for line in ["volume list -o json", "snapshot create a b", "peer list", "replication list", "stat"] {
            assert!(check(line), "{line}");
        }
        let refused = ["snapshot send a@b", "peer invite", "token list", "quickstart", "cluster cmd a stat", "bridge"];
        for line in refused.into_iter().chain(["stat -c other", "-M volume list", "stat --mds-addr a", "volume"]) {
            assert!(!check(line), "{line}");
        }
        assert!(!check("volume attach a") && !check("volume detach a --force") && !check("volume serve-device a"));
        assert!(check("--as-viewer volume show a") && check("--as-viewer cs list") && check("peer show a"));
        assert!(!check("cs delete 1025") && !check("user show a") && !check("cs list -c other"));
        assert!(check("volume delete a") && !check("--as-viewer volume delete a") && !check("--msm m volume list"));
        assert!(!check("volume import disk.raw a") && !check("volume export a disk.raw"));
    }
}
