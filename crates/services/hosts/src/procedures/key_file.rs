//! Makes this host a client with the key of a key file, which other hosts may have too.

use super::HostContext;
use super::membership::{learn_roster, token_config};
use anyhow::{Context as _, Result, bail};
use cairn_admin::invitations::Token;
use cairn_env_real::trust::{Roster, files};
use cairn_wire::auth::ClusterKey;

/// Writes the cluster files, or replaces the key of a client. Returns false if the host has this key already. That
/// needs no answer from the cluster, so a pod can restart during an outage.
pub fn install(context: &dyn HostContext, token: &Token) -> Result<bool> {
    let cluster_files = context.files()?;
    let dir = cluster_files.dir();
    if cluster_files.key_path().exists() {
        let known = files::read_roster(dir)?.unwrap_or_default();
        let own = files::usable_key(dir, &Roster::default());
        if known.cluster != token.cluster.to_string() || !known.limited.contains_key(own.fingerprint()) {
            bail!(
                "this host has full access to cluster {}, or the key of another of that name; expel it, and remove {}",
                token.cluster_name,
                dir.display()
            );
        }
        if own.fingerprint() == token.key().fingerprint() {
            // The file may name newer metadata servers.
            context.keep_bootstrap()?;
            let roster = with_servers(known, &token.trust().roster());
            files::write_roster(dir, &roster).context("save the keys of the metadata servers")?;
            return Ok(false);
        }
    }
    let trust = token.trust();
    let admitted = context.block_on_config(token_config(context, token, &trust)?, async |client| {
        let roster = learn_roster(&client, &trust).await?;
        // The handshakes learn of an expulsion a moment later than the calls.
        cairn_admin::cluster::stat(&client).await?;
        Ok(roster)
    });
    let roster = admitted.context("connect with the key file")?;
    std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    context.keep_bootstrap()?;
    files::write_roster(dir, &roster).context("save the keys of the other hosts")?;
    files::write_key(dir, token.key()).context("save the key of this host")?;
    // This one opens nothing. It comes last, because it marks the files as complete.
    cluster_files.write_key(&ClusterKey::from_bytes(cairn_env_real::random_bytes()))?;
    Ok(true)
}

/// Adds the hosts that a key file names. The cluster's entries replace these at the next connection.
fn with_servers(known: Roster, named: &Roster) -> Roster {
    let servers = Roster { cluster: known.cluster.clone(), nodes: named.nodes.clone(), ..Roster::default() };
    known.merged_with(&servers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_env_real::trust::Node;

    #[test]
    fn a_key_file_adds_new_servers_and_takes_no_expulsion_back() {
        let node = |key: &str, expelled_ns| {
            (key.to_owned(), Node { name: String::new(), host: String::new(), joined_ns: 0, expelled_ns })
        };
        let nodes = [node("old", None), node("expelled", Some(1))].into();
        let known = Roster { cluster: "07".to_owned(), tls: true, nodes, ..Roster::default() };
        let named = Roster { nodes: [node("new", None), node("expelled", None)].into(), ..Roster::default() };
        let roster = with_servers(known, &named);
        assert!(roster.tls && roster.is_member("old") && roster.is_member("new") && roster.is_expelled("expelled"));
    }
}
