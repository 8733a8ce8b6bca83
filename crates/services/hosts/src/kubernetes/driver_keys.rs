//! Gives the CSI driver a project and limited keys, so that only the storage nodes have full access.

use super::host::{Marker, POD_DIR, StorageHost};
use super::objects::{Attachment, Peer};
use super::text;
use anyhow::{Context as _, Result, ensure};
use cairn_admin::directories::{self, NewDirectory};
use cairn_admin::invitations::{self, Token};
use cairn_admin::outbound::kubernetes::secret_field;
use cairn_admin::projects;
use cairn_wire::mds::projects::KeyState;
use serde_json::Value;

/// Creates the Secrets that are missing. With `should_refresh`, the others get the present metadata servers.
pub fn keep(host: &StorageHost, should_refresh: bool) -> Result<()> {
    let project = host.settings().text("project");
    for (component, setting, right) in
        [("controller", "controllerKeySecret", "manage"), ("devices", "nodeKeySecret", "use")]
    {
        let name = host.settings().text(setting);
        let secret = host.objects.secret(name)?;
        let old = secret_field(&secret, "key");
        // It is kept until it is stored, so that a failing API server does not cost a key in each round.
        let file = Marker(format!("{POD_DIR}/{name}.key").into());
        let key = if old.is_empty() {
            if !file.0.metadata().is_ok_and(|metadata| metadata.len() > 0) {
                create_project(host, project)?;
                file.set(false)?;
                let arguments = [format!("--{right}={project}"), format!("--key-file={}", file.0.display())];
                host.run("node invite --role client", &arguments)?;
            }
            std::fs::read_to_string(&file.0).context("read the new key")?
        } else if should_refresh {
            let refreshed =
                host.context.with_local(async |local| Ok(invitations::refresh_key_file(local, &old).await?));
            refreshed.with_context(|| format!("update the Secret {name}"))?
        } else {
            continue;
        };
        if key == old {
            host.report("OldKey", retire_old_keys(host, component, &secret));
        } else {
            host.objects.write_secret(name, text(&secret["metadata"]["resourceVersion"]), &[("key", key.trim())])?;
        }
        file.set(false)?;
        if !old.is_empty() && have_all_moved(&old, &key)? {
            // A pod reads its Secret only when it starts.
            host.objects.pods(component)?.iter().try_for_each(|pod| host.objects.delete_pod(pod))?;
        }
    }
    Ok(())
}

fn have_all_moved(old_file: &str, new_file: &str) -> Result<bool> {
    let old = Token::parse_key_file(old_file)?.servers;
    Ok(Token::parse_key_file(new_file)?.servers.iter().all(|server| !old.contains(server)))
}

/// Expels the keys that the one in the Secret has replaced, as soon as that fails no I/O.
fn retire_old_keys(host: &StorageHost, component: &str, secret: &Value) -> Result<()> {
    let name = text(&secret["metadata"]["name"]);
    let token = Token::parse_key_file(&secret_field(secret, "key"))?;
    let fingerprint = token.key().fingerprint();
    let keys = host.context.with_local(async |local| Ok(projects::hosts(local).await?))?;
    let mut valid = keys.iter().filter(|key| key.state == KeyState::Joined);
    let current = valid.clone().find(|key| key.key.to_string() == fingerprint);
    let current = current.with_context(|| format!("the key in the Secret {name} is not valid; delete the Secret"))?;
    let Some(old) = valid.find(|key| key.name == name && key.joined < current.joined) else { return Ok(()) };
    let pods = host.objects.pods(component)?;
    let seen = secret_field(secret, "seen");
    let Some(cutoff) = seen.strip_prefix(fingerprint).map(str::trim) else {
        // Every pod that is created after these gets the current key.
        let newest = pods.iter().map(|pod| pod.created.as_str()).max().unwrap_or_default();
        let version = text(&secret["metadata"]["resourceVersion"]);
        return host.objects.write_secret(name, version, &[("seen", &format!("{fingerprint} {newest}"))]).map(drop);
    };
    let attachments = if component == "devices" { host.objects.attachments()? } else { Vec::new() };
    let users = OldKeyUsers::find(&pods, &attachments, cutoff);
    users.idle_pods.iter().try_for_each(|pod| host.objects.delete_pod(pod))?;
    let nodes = users.busy_nodes.join(", ");
    ensure!(nodes.is_empty(), "the earlier key of {name} stays valid for attached volumes until you drain {nodes}");
    if users.idle_pods.is_empty() {
        host.run("node expel --yes", &[old.key.to_string()])?;
    }
    Ok(())
}

/// What may still have the key that pods got up to some time.
struct OldKeyUsers<'a> {
    /// They serve no volume, so they can restart.
    idle_pods: Vec<&'a Peer>,
    busy_nodes: Vec<&'a str>,
}

impl<'a> OldKeyUsers<'a> {
    fn find(pods: &'a [Peer], attachments: &'a [Attachment], cutoff: &str) -> Self {
        let is_old = |pod: &Peer| pod.created.as_str() <= cutoff;
        let mut busy_nodes = Vec::new();
        for Attachment { node, created, .. } in attachments {
            // The mount of a file volume outlives the pod that has made it.
            let has_new_key = pods.iter().any(|pod| pod.node == *node && !is_old(pod) && pod.created < *created);
            if !has_new_key && !busy_nodes.contains(&node.as_str()) {
                busy_nodes.push(node.as_str());
            }
        }
        let idle_pods = pods.iter().filter(|pod| is_old(pod) && !busy_nodes.contains(&pod.node.as_str())).collect();
        Self { idle_pods, busy_nodes }
    }
}

fn create_project(host: &StorageHost, name: &str) -> Result<()> {
    let all = host.context.with_local(async |local| Ok(projects::list(local).await?))?;
    if all.iter().any(|project| project.name == name) {
        return Ok(());
    }
    let dir = host.settings().text("filesDir");
    let new =
        NewDirectory { path: dir.to_owned(), parents: true, mode: Some("0700".to_owned()), ..NewDirectory::default() };
    host.context.with_local(async |local| match directories::create(local, &new).await {
        Ok(_) | Err(crate::Error::Exists(_)) => Ok(()),
        Err(error) => Err(error.into()),
    })?;
    host.run("project create", &[name.to_owned(), format!("--directory={dir}"), "--own-settings".to_owned()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_key_is_in_use_until_each_pod_is_newer_than_the_cutoff_and_each_attachment_than_its_pod() {
        for (pod, attachment, idle_count, busy_count) in [
            (Some("5"), None, 1, 0),
            (Some("5"), Some("7"), 0, 1),
            (None, Some("7"), 0, 1),
            (Some("7"), Some("6"), 0, 1),
            (Some("7"), Some("7"), 0, 1),
            (Some("6"), Some("7"), 0, 0),
            (Some("6"), None, 0, 0),
        ] {
            let pods = pod.map(|time| Peer { node: "n1".into(), created: time.into(), ..Peer::default() });
            let attached =
                attachment.map(|time| Attachment { volume: "v".into(), node: "n1".into(), created: time.into() });
            let users = OldKeyUsers::find(pods.as_slice(), attached.as_slice(), "5");
            assert_eq!(users.idle_pods.len(), idle_count, "{pod:?} {attachment:?}");
            assert_eq!(users.busy_nodes.len(), busy_count, "{pod:?} {attachment:?}");
        }
    }
}
