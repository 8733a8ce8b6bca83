//! The watchdog's actions. Each needs the host's consent in its [`Settings`].

use super::process::{self, Runner};
use super::{Host, HostError, Settings, trusted_program};
use crate::cores::Policy;
use crate::model::WatchdogAction;
use cairn_macros::boxed;
use std::path::Path;
use std::time::Duration;

const COMMAND_TIME_MAX: Duration = Duration::from_secs(30);
const TABLE: &str = "cairn_fence";
const SSH_PORT: u16 = 22;

/// Drops all but SSH, the cluster's own traffic and neighbor discovery, and everything to and from guests.
fn filter_rules(ports: &[u16]) -> String {
    let ports: Vec<String> = [SSH_PORT].iter().chain(ports).map(u16::to_string).collect();
    let ports = ports.join(", ");
    let chain = |hook: &str, rules: &str| {
        format!("chain {hook} {{ type filter hook {hook} priority -300; policy drop; {rules} }}\n")
    };
    let open = |side: &str| {
        let discovery = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept;";
        format!("{side} lo accept; tcp sport {{ {ports} }} accept; tcp dport {{ {ports} }} accept; {discovery}")
    };
    let input = chain("input", &open("iif"));
    let output = chain("output", &open("oif"));
    let forward = chain("forward", "");
    format!("table inet {TABLE} {{\n{input}{output}{forward}}}\ntable bridge {TABLE} {{\n{forward}}}\n")
}

async fn nft(limit: Duration, script: &str) -> Result<(), HostError> {
    Runner::within(limit, async |runner| runner.output(process::command("nft").arg(script)).await.map(drop)).await
}

async fn run_command(host: &Host, command: &Path, word: &str, limit: Duration) -> Result<(), HostError> {
    let mut command = host.command(trusted_program(command)?);
    let log = host.path("run/watchdog.log");
    Runner::within(limit, async |runner| runner.run(command.arg(word), &log).await).await
}

async fn apply(
    host: &Host,
    settings: &Settings,
    action: WatchdogAction,
    policy: &Policy,
    limit: Duration,
) -> Result<(), HostError> {
    let sysrq = |key| {
        std::fs::write("/proc/sysrq-trigger", key)
            .map_err(|error| HostError::Failed(format!("/proc/sysrq-trigger: {error}")))
    };
    match (action, &settings.watchdog_command) {
        (WatchdogAction::None, _) => Ok(()),
        (_, Some(command)) => run_command(host, command, &action.name(), limit).await,
        _ if !settings.watchdog => Err(HostError::NotAllowed("this host joined without --watchdog".to_owned())),
        (WatchdogAction::Netfilter, _) => nft(limit, &filter_rules(&policy.ports)).await,
        (WatchdogAction::Reboot, _) => sysrq("b"),
        (WatchdogAction::Crash, _) => sysrq("c"),
        (WatchdogAction::Halt, _) => sysrq("o"),
    }
}

/// Applies the first action that works. Returns true when the host is isolated, and so needs no reset.
///
/// The filter does not isolate a host that `has_domain`: a guest can bypass it, or write when the network returns.
pub async fn trip(host: &Host, settings: &Settings, policy: &Policy, has_domain: bool) -> bool {
    // A filter that takes longer gives way to the next action, before another node takes over.
    let filter_limit = Duration::from_millis((policy.timing.lock_ms - policy.timing.watchdog_ms) / 2);
    let attempt = async |action| {
        let is_filter = action == WatchdogAction::Netfilter;
        let is_urgent = is_filter && (has_domain || settings.watchdog_command.is_none());
        apply(host, settings, action, policy, if is_urgent { filter_limit } else { COMMAND_TIME_MAX }).await
    };
    escalate(&policy.actions, has_domain, attempt).await
}

async fn escalate(
    actions: &[WatchdogAction],
    has_domain: bool,
    mut attempt: impl AsyncFnMut(WatchdogAction) -> Result<(), HostError>,
) -> bool {
    for &action in actions {
        tracing::error!("resources have not stopped in time; the watchdog applies {}", action.name());
        let is_filter = action == WatchdogAction::Netfilter;
        match attempt(action).await {
            Ok(()) if is_filter && has_domain => tracing::error!("a domain is left, which the filter does not stop"),
            Ok(()) => return is_filter,
            Err(error) => tracing::error!("the watchdog action {} failed: {error}", action.name()),
        }
    }
    false
}

/// Ends the isolation that the action `netfilter` has set up.
#[boxed]
pub async fn recover(host: &Host, settings: &Settings) {
    let outcome = match &settings.watchdog_command {
        Some(command) => run_command(host, command, "recover", COMMAND_TIME_MAX).await,
        None if settings.watchdog => {
            let delete = |family| format!("add table {family} {TABLE}\ndelete table {family} {TABLE}\n");
            nft(COMMAND_TIME_MAX, &(delete("inet") + &delete("bridge"))).await
        }
        None => Ok(()),
    };
    if let Err(error) = outcome {
        tracing::warn!("could not undo the watchdog's action: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use WatchdogAction::{Halt, Netfilter, Reboot};

    fn outcome(actions: &[WatchdogAction], has_domain: bool) -> (Vec<WatchdogAction>, bool) {
        let mut applied = Vec::new();
        let record = async |action| {
            applied.push(action);
            Ok(())
        };
        let is_isolated = cairn_env_real::block_on_local(escalate(actions, has_domain, record)).unwrap();
        (applied, is_isolated)
    }

    #[test]
    fn the_filter_is_enough_only_without_a_domain() {
        assert_eq!(outcome(&[Netfilter, Reboot, Halt], false), (vec![Netfilter], true));
        assert_eq!(outcome(&[Netfilter, Reboot, Halt], true), (vec![Netfilter, Reboot], false));
        assert_eq!(outcome(&[Netfilter], true), (vec![Netfilter], false), "the device must reset the host");
    }
}
