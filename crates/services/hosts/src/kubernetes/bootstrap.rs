//! Decides which node creates the cluster, and keeps its password in a Secret.
//!
//! A pod may be killed, and the Secret deleted, between any two calls of [`World`].

#[cfg(test)]
mod tests;

use anyhow::{Result, bail, ensure};

/// How far a node has come. It is kept on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stage {
    Empty,
    /// It has files or disks of some cluster, but no key that is known to work.
    Used,
    /// It creates the cluster, with this password.
    Founding(String),
    Member,
}

/// What a pod tells the others about its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    Empty,
    Used,
    /// It is used, and cannot be stopped safely.
    Needed,
    /// It is used, and has no space for the metadata server that it should create.
    Full,
}

/// All fields are empty while there is no Secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret {
    pub version: String,
    pub password: String,
    /// The node that is to set the password. It is empty if an administrator has written the Secret.
    pub owner: String,
    /// The id of the cluster. It is written once the password works.
    pub cluster: String,
    /// The addresses of the metadata servers, separated by commas.
    pub servers: String,
}

/// Kubernetes, the node and the cluster.
pub trait World {
    fn node(&self) -> &str;
    fn stage(&self) -> Result<Stage>;
    fn set_stage(&self, stage: &Stage) -> Result<()>;
    fn set_note(&self, note: Note) -> Result<()>;
    /// Each storage node with the present note of its pod.
    fn notes(&self) -> Result<Vec<(String, Option<Note>)>>;
    /// Refuses a new cluster for reasons other than the notes.
    fn check_new_cluster(&self) -> Result<()>;
    fn secret(&self) -> Result<Secret>;
    /// Fails unless the stored Secret still has that version. Returns the new one.
    fn write_secret(&self, secret: &Secret) -> Result<Secret>;
    fn new_password(&self) -> String;
    /// Creates the cluster, or goes on with that. Returns its id and its servers.
    fn create_cluster(&self, password: &str) -> Result<(String, String)>;
    fn authenticate(&self, secret: &Secret) -> Result<()>;
    /// Does nothing if the cluster has this password, and fails if it has had it earlier.
    fn set_password(&self, password: &str) -> Result<()>;
    /// True when this node may have set a password that is not in the Secret.
    fn is_password_pending(&self) -> bool;
    fn set_password_pending(&self, is_pending: bool) -> Result<()>;
}

/// Gives this node the key of the cluster. The error says what it waits for.
pub fn enter(world: &dyn World) -> Result<()> {
    let stage = world.stage()?;
    match &stage {
        Stage::Member => return Ok(()),
        Stage::Founding(password) => return found(world, password),
        Stage::Empty | Stage::Used => {}
    }
    let mut secret = world.secret()?;
    if !secret.cluster.is_empty() {
        world.set_note(Note::Used)?;
        world.authenticate(&secret)?;
        return world.set_stage(&Stage::Member);
    }
    if stage == Stage::Used {
        world.set_note(Note::Used)?;
        bail!("this node has files or disks of a Cairn cluster, and waits for a running member to restore the Secret");
    }
    if secret.owner != world.node() {
        world.set_note(Note::Empty)?;
        ensure!(
            secret.owner.is_empty(),
            "waiting for {} to complete the Secret; if that node is lost, delete the Secret",
            secret.owner
        );
        check_others_are_empty(world)?;
        world.node().clone_into(&mut secret.owner);
        if secret.password.is_empty() {
            secret.password = world.new_password();
        }
        world.write_secret(&secret)?;
    }
    // If the Secret was deleted, two nodes may be here. Each writes before it reads, so at most one goes on.
    world.set_note(Note::Used)?;
    check_others_are_empty(world)?;
    world.set_stage(&Stage::Founding(secret.password.clone()))?;
    found(world, &secret.password)
}

fn check_others_are_empty(world: &dyn World) -> Result<()> {
    let notes = world.notes()?;
    ensure!(notes.iter().any(|(node, _)| node == world.node()), "this node is no longer labeled for storage");
    for (node, note) in notes.iter().filter(|(node, _)| node != world.node()) {
        match note {
            Some(Note::Empty) => {}
            Some(_) => bail!("{node} has files or disks of a Cairn cluster, so no new one is created"),
            None => bail!("waiting for the storage pod of {node} to say whether it has a cluster"),
        }
    }
    world.check_new_cluster()
}

fn found(world: &dyn World, password: &str) -> Result<()> {
    let (cluster, servers) = world.create_cluster(password)?;
    let secret = world.secret()?;
    // Otherwise `keep_secret` restores it.
    if secret.cluster.is_empty() && secret.password == password {
        world.write_secret(&Secret { cluster, servers, ..secret })?;
    }
    world.set_stage(&Stage::Member)
}

/// Keeps the addresses in the Secret current, and restores a lost one. Several members may think that they lead.
pub fn keep_secret(world: &dyn World, is_leader: bool, cluster: String, servers: String) -> Result<()> {
    let is_pending = world.is_password_pending();
    if !is_leader && !is_pending {
        return Ok(());
    }
    let secret = world.secret()?;
    if !secret.cluster.is_empty() && secret.cluster != cluster {
        bail!("the Secret is of the cluster with id {}, and this node of {cluster}", secret.cluster);
    }
    if !secret.cluster.is_empty() && !is_pending {
        return if secret.servers == servers {
            Ok(())
        } else {
            world.write_secret(&Secret { servers, ..secret }).map(drop)
        };
    }
    // Whoever has written a password may have a copy. One of a pod is given up only after a failure.
    let claim = if secret.password.is_empty() || (is_pending && !secret.owner.is_empty()) {
        let owner = world.node().to_owned();
        let password = world.new_password();
        world.write_secret(&Secret { version: secret.version, password, owner, ..Secret::default() })?
    } else {
        secret
    };
    // Another member may complete the Secret before this password is set. This one then starts over.
    world.set_password_pending(true)?;
    world.set_password(&claim.password)?;
    world.write_secret(&Secret { cluster, servers, ..claim })?;
    world.set_password_pending(false)
}
