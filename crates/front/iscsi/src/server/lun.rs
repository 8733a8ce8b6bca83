//! Logical units, and the state that each session keeps for them.

use super::Shared;
use cairn_env::block::Lookahead;
use cairn_iscsi_proto::scsi::{Attention, Attentions, Disk};
pub use cairn_records::iscsi::SectorFormat;
use cairn_target::Unit;
use std::rc::Rc;

/// A logical unit to serve.
#[derive(Clone)]
pub struct LunSpec {
    pub unit: Rc<dyn Unit>,
    pub format: SectorFormat,
}

pub(super) struct Lun {
    pub unit: Rc<dyn Unit>,
    pub lookahead: Lookahead,
    format: SectorFormat,
    identity: [u8; 16],
}

impl Lun {
    /// From now on the unit's notices reach the sessions that see it.
    pub fn new(server: &Rc<Shared>, LunSpec { unit, format }: LunSpec) -> Rc<Self> {
        let lun = Rc::new(Self { identity: unit.identity(), unit, format, lookahead: Lookahead::default() });
        let server = Rc::downgrade(server);
        let weak = Rc::downgrade(&lun);
        lun.unit.watch(Box::new(move |notice| {
            let Some((server, lun)) = server.upgrade().zip(weak.upgrade()) else { return false };
            server.sessions().iter().for_each(|session| session.notice(&lun, notice));
            true
        }));
        lun
    }

    pub fn is(&self, spec: &LunSpec) -> bool {
        Rc::ptr_eq(&self.unit, &spec.unit) && self.format == spec.format
    }

    pub fn disk(&self) -> Disk {
        let (block_size, physical_block_size) = match self.format {
            SectorFormat::Native512 => (512, 512),
            SectorFormat::Emulated512 => (512, 4096),
            SectorFormat::Native4096 => (4096, 4096),
        };
        let size = self.unit.size();
        let read_only = self.unit.read_only();
        Disk { size, block_size, physical_block_size, read_only, identity: self.identity }
    }
}

/// A LUN as one session sees it.
pub(super) struct LunState {
    /// `None` while its volume is not open.
    pub lun: Option<Rc<Lun>>,
    pub attentions: Attentions,
    /// The session has sent RESERVE(6), which ends with it.
    pub has_reserved: bool,
}

impl LunState {
    pub fn new(lun: Option<Rc<Lun>>) -> Self {
        let mut attentions = Attentions::default();
        attentions.raise(Attention::PowerOnOrReset);
        Self { lun, attentions, has_reserved: false }
    }

    pub fn is(&self, lun: Option<&Rc<Lun>>) -> bool {
        self.lun.as_ref().map(Rc::as_ptr) == lun.map(Rc::as_ptr)
    }
}
