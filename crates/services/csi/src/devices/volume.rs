//! A volume that is open on a node: alone, or through a gateway together with other nodes.

use super::grant::Grant;
use crate::{Error, Result};
use cairn_access::{Attachment, Baseline, OnLoss, Stage};
use cairn_client::ClientConfig;
use cairn_env::block::BlockDevice;
use cairn_service::{Backoff, Duty};
use cairn_target::{Gateway, GatewayOptions, UnitDevice};
use cairn_types::VolumeId;
use cairn_wire::mds::MdsError;
use cairn_wire::mds::layers::ChainOf;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tonic::Code;

/// How long a gateway may take to reach the holder, or to learn of a new size.
const GATEWAY_WAIT_MAX: Duration = Duration::from_secs(30);
const WATCH_PERIOD: Duration = Duration::from_millis(200);

pub(super) enum Volume {
    Exclusive(Attachment),
    MultiWriter(Gateway, Rc<UnitDevice>),
}

impl Volume {
    /// Opens the volume of a grant. With `is_resumed`, it goes on where the previous service had it.
    pub(super) async fn open(
        grant: &Rc<Grant>,
        config: &ClientConfig,
        link_ip: IpAddr,
        is_resumed: bool,
    ) -> Result<Self> {
        let site = &grant.site;
        let saved = grant.journal.get().clone();
        let id = VolumeId(saved.id);
        let name = format!("volume {}", saved.volume);
        let read_only = saved.read_only;
        if saved.multi_writer {
            grant.check(Stage::After).await?;
            let options = GatewayOptions { protocol: "nbd", portals: Vec::new(), link_ip };
            let gateway = Gateway::start(&site.local, config, options).await?;
            gateway.set_guard(grant.guard());
            let unit = gateway.open(id, read_only).await?;
            if !is_resumed && tokio::time::timeout(GATEWAY_WAIT_MAX, unit.reservations()).await.is_err() {
                gateway.stop().await;
                let text = format!("{name} is in use by a client that does not share it or cannot be reached");
                return Err(Error::new(Code::Unavailable, text));
            }
            return Ok(Self::MultiWriter(gateway, Rc::new(UnitDevice::new(unit))));
        }
        let guard = Some(grant.guard());
        let options = cairn_access::Options { name, read_only, on_loss: OnLoss::Resume, guard, shares: false };
        if is_resumed {
            return Ok(Self::Exclusive(Attachment::resume(site, ChainOf::Volume(id), options, saved.baseline).await?));
        }
        let volume = cairn_access::open(site, ChainOf::Volume(id), options).await?;
        grant.check(Stage::After).await?;
        Ok(Self::Exclusive(volume))
    }

    pub(super) fn device(&self) -> Rc<dyn BlockDevice> {
        match self {
            Self::Exclusive(volume) => Rc::new(volume.clone()),
            Self::MultiWriter(_, device) => Rc::<UnitDevice>::clone(device),
        }
    }

    fn baseline(&self) -> Option<Baseline> {
        if let Self::Exclusive(volume) = self { volume.baseline() } else { None }
    }

    /// Stores what tells the next service whether anybody else has written.
    pub(super) fn save_baseline(&self, grant: &Grant) -> Result<()> {
        let baseline = self.baseline();
        let is_saved = grant.journal.get().baseline == baseline;
        if is_saved { Ok(()) } else { grant.journal.update(|saved| saved.baseline = baseline) }
    }

    /// Keeps the journal and the publication up to date until the volume is lost for good, and returns why.
    pub(super) async fn watch(&self, grant: &Grant) -> Error {
        let duty = Duty::new("csi-watch", "could not keep the state of a volume current", Backoff::fixed(WATCH_PERIOD));
        let subject = format!("volume {}", grant.journal.get().volume);
        loop {
            let pause = tokio::time::sleep(WATCH_PERIOD);
            if let Self::Exclusive(volume) = self {
                tokio::select! {
                    biased;
                    error = volume.failed() => return error.into(),
                    // A failure is made up for in the next round.
                    () = pause => duty.note(&subject, &self.save_baseline(grant)),
                }
                continue;
            }
            pause.await;
            if let Some(session) = grant.site.local.client.revoked() {
                return MdsError::SessionRevoked(session).into();
            }
            let entered = if grant.is_entered() { Ok(()) } else { grant.check(Stage::After).await.map(drop) };
            match entered {
                Err(error) if !error.may_pass() => return error,
                outcome => duty.note(&subject, &outcome),
            }
        }
    }

    /// Learns the present size.
    pub(super) async fn refresh(&self, grant: &Grant) -> Result<()> {
        let device = match self {
            Self::Exclusive(volume) => return Ok(volume.refresh().await?),
            Self::MultiWriter(_, device) => device,
        };
        let id = grant.journal.get().id.to_string();
        let size = grant.site.cluster.volume(&id).await?.size;
        let followed = async {
            while device.size() < size {
                tokio::time::sleep(WATCH_PERIOD).await;
            }
        };
        let late = |_| Error::new(Code::Unavailable, "this node has not learned the new size yet");
        tokio::time::timeout(GATEWAY_WAIT_MAX, followed).await.map_err(late)
    }

    /// Flushes, and gives the lease back or to another node.
    pub(super) async fn close(&self) -> Result<()> {
        match self {
            Self::Exclusive(volume) => volume.close().await?,
            Self::MultiWriter(gateway, _) => gateway.stop().await,
        }
        Ok(())
    }
}
