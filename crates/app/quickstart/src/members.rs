//! The further clusters of `quickstart --clusters N`: quickstart directories below the first, without front ends.

use super::children::Children;
use super::layout::{Layout, free_ports};
use super::startup::Startup;
use super::{QuickstartArgs, api, msm, now, unused_ports};
use anyhow::{Context as _, Result, bail};
use cairn_bridge::Site;
use cairn_bridge::peers::{self, NewInvitation, NewPeer};
use cairn_command::context::Context;
use cairn_supervisor::{StopFlag, pause};
use std::time::Duration;

/// Each cluster looks for its ports this far above those of the one before.
const PORTS_APART: u16 = 16;
/// Long enough for the session of a bridge that was killed to expire.
const BRIDGE_DEADLINE: Duration = Duration::from_secs(120);

/// The directories of the further clusters, and whether each is new. Those of an earlier start are always included.
pub fn layouts(args: &QuickstartArgs, first: &Layout) -> Result<Vec<(Layout, bool)>> {
    let mut all: Vec<(Layout, bool)> = Vec::new();
    for number in 2u8.. {
        let name = format!("{}{number}", first.state.cluster);
        let dir = first.dir.join(&name);
        let previous = all.last().map_or(first, |(layout, _)| layout);
        if Layout::exists(&dir) {
            all.push((Layout::open(&dir)?, false));
        } else if number <= args.clusters {
            std::fs::create_dir_all(&dir)?;
            let lowest = previous.state.ports().min().unwrap_or(0).saturating_add(PORTS_APART);
            let port = lowest.max(previous.state.ports().max().unwrap_or(0).saturating_add(2));
            let mut layout =
                Layout::create(&dir, first.mds_count(), first.cs_count(), Some(first.state.cs_size), Some(port))?;
            layout.state.cluster = name;
            all.push((layout, true));
        } else {
            break;
        }
    }
    all.iter().try_for_each(|(layout, _)| layout.check_ports(&unused_ports(args, layout)))?;
    Ok(all)
}

struct Member<'a> {
    layout: &'a Layout,
    fresh: bool,
    children: Children<'a>,
    api: Option<api::Api>,
}

/// The processes of the further clusters.
pub struct Members<'a>(Vec<Member<'a>>);

impl<'a> Members<'a> {
    pub fn new(layouts: &'a [(Layout, bool)]) -> Result<Self> {
        let member = |(layout, fresh): &'a (Layout, bool)| {
            Ok(Member { layout, fresh: *fresh, children: Children::new(layout)?, api: None })
        };
        layouts.iter().map(member).collect::<Result<_>>().map(Self)
    }

    /// Starts the clusters and a bridge in each, the first too, and makes them members with one manager. Returns the
    /// variables that name the second cluster and the manager.
    pub fn start(
        &mut self,
        first: &Layout,
        context: &Context,
        children: &mut Children<'_>,
        stop: &StopFlag,
    ) -> Result<Vec<(&'static str, String)>> {
        let Some(second) = self.0.first().map(|member| member.layout.state.cluster.clone()) else {
            return Ok(Vec::new());
        };
        let mut contexts = vec![context.clone()];
        start_bridge(first, children)?;
        for Member { layout, fresh, children, api } in &mut self.0 {
            let context = Context::of(&layout.state.cluster, &layout.config_dir());
            Startup { layout, context: &context, children, stop, fresh: *fresh, has_demo: false }.run()?;
            *api = Some(api::start(layout, &context, children)?);
            children.start_front_end("agent", "runs jobs", &["agent"])?;
            start_bridge(layout, children)?;
            children.write_pids()?;
            let link = first.config_dir().join("clusters").join(&layout.state.cluster);
            let target = format!("../../{0}/etc/clusters/{0}", layout.state.cluster);
            let _ = std::fs::remove_file(&link);
            std::os::unix::fs::symlink(target, &link).with_context(|| format!("create {}", link.display()))?;
            contexts.push(context);
        }
        for (position, context) in contexts.iter().enumerate() {
            wait_for_bridge(context, stop)?;
            contexts[..position].iter().try_for_each(|earlier| join(earlier, context))?;
        }
        Ok(vec![("CAIRN_PEER", second), ("CAIRN_MSM", msm::start(first, children, &contexts)?)])
    }

    /// Says how to use them.
    pub fn print_welcome(&self, first: &Layout) {
        for Member { layout, api, .. } in &self.0 {
            let name = &layout.state.cluster;
            tell!("");
            tell!("Cluster {name} is a member too: try `cairn -c {name} stat` and `cairn peer list`.");
            if let Some(api::Api { url, token }) = api {
                tell!("  Its console: {url}/#token={token}");
            }
        }
        if let Some(file) = msm::token_file(first) {
            tell!("");
            tell!("The manager `msm` shows all clusters: try `cairn msm status`.");
            tell!("  Its console takes the token in {}.", file.display());
        }
    }

    /// Stops them all, even if one fails to.
    pub fn stop_all(&mut self) -> Result<()> {
        self.0.iter_mut().map(|member| member.children.stop_all()).collect::<Vec<_>>().into_iter().collect()
    }
}

/// The port stays the same at each start, because the peers remember it.
fn start_bridge(layout: &Layout, children: &mut Children<'_>) -> Result<()> {
    let file = layout.config_dir().join("bridge-port");
    let port = match std::fs::read_to_string(&file).ok().and_then(|text| text.trim().parse::<u16>().ok()) {
        Some(port) => port,
        None => free_ports(layout.state.ports().max().map(|last| last.saturating_add(1)), 0)?[0],
    };
    std::fs::write(&file, format!("{port}\n")).with_context(|| format!("write {}", file.display()))?;
    let listen = format!("127.0.0.1:{port}");
    children.start_front_end("bridge", &listen, &["bridge", "--listen", &listen, "--location", "this machine"])?;
    children.wait_for_port("bridge", &listen)
}

fn wait_for_bridge(context: &Context, stop: &StopFlag) -> Result<()> {
    let begun = now();
    while let Err(error) = context.with_local(async |local| Ok(peers::check_bridge(&Site::new(local)).await?)) {
        if stop.is_set() || begun.elapsed() > BRIDGE_DEADLINE {
            bail!("the bridge of cluster {} does not start: {error:#}", context.name()?);
        }
        pause(Duration::from_millis(20));
    }
    Ok(())
}

fn join(host: &Context, guest: &Context) -> Result<()> {
    let known = guest.with_local(async |local| Ok(peers::last_seen(Site::new(local).store()).await?))?;
    if known.iter().any(|peer| Some(peer.name.as_str()) == host.name().ok()) {
        return Ok(());
    }
    let new = NewInvitation { member: true, ..NewInvitation::default() };
    let token = host.with_local(async |local| Ok(peers::invite(&Site::new(local), new, None).await?.token))?;
    guest.with_local(async |local| {
        Ok(peers::add(&Site::new(local), NewPeer { token, name: None, member: true }).await?)
    })?;
    Ok(())
}
