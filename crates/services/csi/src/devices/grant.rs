//! Opens a volume that is published to a node. It is opened again only if it has stayed so throughout.

use crate::{Error, Result, publication};
use cairn_access::{Attachment, OnLoss, Options, Site, Stage};
use cairn_types::{ClientId, VolumeId};
use cairn_wire::mds::layers::ChainOf;
use std::cell::RefCell;
use std::rc::Rc;
use tonic::Code;

struct Grant {
    site: Site,
    /// The CSI id of the volume.
    name: String,
    node: String,
    read_only: bool,
    /// The sessions that this node may have entered last in the publication.
    sessions: RefCell<Vec<ClientId>>,
}

impl Grant {
    async fn check(&self, stage: Stage) -> Result<()> {
        let (store, earlier) = (&self.site.store, self.sessions.borrow().clone());
        // This comes first, so that a node that has lost the volume does not ask its successor for the lease.
        if stage == Stage::Before {
            return publication::is_read_only(store, &self.name, &self.node, &earlier).await.map(drop);
        }
        let ended = || Error::new(Code::Unavailable, "the session ended while it opened the volume");
        let session = self.site.local.client.session().ok_or_else(ended)?;
        // The entry may succeed without an answer.
        self.sessions.borrow_mut().push(session);
        publication::enter(store, &self.name, &self.node, self.read_only, session, &earlier).await?;
        self.sessions.replace(vec![session]);
        Ok(())
    }
}

pub(super) async fn open(site: &Site, name: &str, node: &str) -> Result<(VolumeId, Attachment)> {
    let id = site.cluster.volume(name).await?.volume;
    let read_only = publication::is_read_only(&site.store, name, node, &[]).await?;
    let (name, node, sessions) = (name.to_owned(), node.to_owned(), RefCell::default());
    let grant = Rc::new(Grant { site: site.clone(), name: name.clone(), node, read_only, sessions });
    let guard = Rc::clone(&grant);
    let guard: cairn_access::Guard = Rc::new(move |stage| {
        let grant = Rc::clone(&guard);
        Box::pin(async move {
            grant.check(stage).await.map_err(|error| match error.code() {
                Code::Unavailable | Code::Aborted => cairn_export::Error::Failed(error.to_string()).into(),
                _ => cairn_admin::Error::Forbidden(error.to_string()),
            })
        })
    });
    let options = Options {
        name: format!("volume {name}"),
        read_only,
        on_loss: OnLoss::Resume,
        guard: Some(guard),
        shares: false,
    };
    let volume = cairn_access::open(site, ChainOf::Volume(id), options).await?;
    grant.check(Stage::After).await?;
    Ok((id, volume))
}
