//! The kinds of volumes, and what a volume must contain.

use super::disks::{BLOCK, Disk};
use super::sites::{Sites, run, wait_for};
use crate::by_hand::Node;
use cairn_stdx::Rng;

/// The distance between the blocks that are written and checked. A chunk has four of them.
const STRIDE: u64 = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Plain,
    Snapshotted,
    Encrypted,
    Sealed,
    /// The peer has the data.
    Exported,
    Mirrored,
}

impl Kind {
    pub const ALL: [Self; 6] =
        [Self::Plain, Self::Snapshotted, Self::Encrypted, Self::Sealed, Self::Exported, Self::Mirrored];
}

pub struct Volume {
    pub name: String,
    pub kind: Kind,
    blocks: Vec<[u8; BLOCK]>,
    rng: Rng,
}

impl Volume {
    /// It is not of its kind before [`Volume::prepare`].
    pub fn create(sites: &Sites, name: String, kind: Kind) -> Self {
        let seed = name.bytes().fold(0u64, |seed, byte| seed.wrapping_mul(31) ^ u64::from(byte));
        let volume = Self { name, kind, blocks: vec![[0; BLOCK]; 8], rng: Rng::new(seed) };
        let options = match kind {
            Kind::Encrypted => " --encrypt main",
            Kind::Sealed => " --encoding 2+1",
            _ => "",
        };
        run(volume.owner(sites), &format!("volume create {} {}{options}", volume.name, volume.size()));
        volume
    }

    /// Freezes, exports or copies what has been written.
    pub fn prepare(&mut self, sites: &Sites) {
        let name = &self.name;
        let owner = self.owner(sites);
        match self.kind {
            Kind::Plain | Kind::Encrypted => {}
            Kind::Snapshotted => drop(run(owner, &format!("snapshot create {name} base"))),
            Kind::Sealed => {
                run(owner, &format!("volume seal {name} --wait"));
                assert!(run(owner, &format!("volume info {name}"))["sealed_bytes"].as_u64() > Some(0), "{name}");
            }
            Kind::Exported => drop(run(owner, &format!("export create {name} --to home"))),
            Kind::Mirrored => self.mirror(sites),
        }
    }

    pub fn mirror(&mut self, sites: &Sites) {
        run(&sites.home, &format!("replication create {} --to peer --mode sync", self.name));
        self.kind = Kind::Mirrored;
        self.wait_for_replication(&sites.home, "in-sync");
    }

    pub fn move_to_peer(&mut self, sites: &Sites) {
        run(&sites.home, &format!("volume move {} --to peer --wait", self.name));
        self.kind = Kind::Exported;
    }

    pub fn wait_for_replication(&self, node: &Node, state: &str) {
        wait_for(node, "replication list", &format!("{} is {state}", self.name), |list| {
            list.as_array().expect("a list").iter().any(|it| it["volume"] == *self.name && it["state"] == state)
        });
    }

    /// The cluster that has its data.
    pub fn owner<'a>(&self, sites: &'a Sites) -> &'a Node {
        if self.kind == Kind::Exported { &sites.peer } else { &sites.home }
    }

    pub fn size(&self) -> u64 {
        self.blocks.len() as u64 * STRIDE
    }

    pub fn grow(&mut self, sites: &Sites) {
        self.blocks.extend([[0; BLOCK]; 4]);
        run(self.owner(sites), &format!("volume resize {} {}", self.name, self.size()));
        wait_for(&sites.home, &format!("volume info {}", self.name), "it has grown", |it| it["size"] == self.size());
    }

    pub fn last_block(&self) -> usize {
        self.blocks.len() - 1
    }

    /// Writes new data to some blocks, without a flush.
    #[track_caller]
    pub fn write(&mut self, disk: &mut dyn Disk, blocks: &[usize]) {
        for &index in blocks {
            self.rng.fill(&mut self.blocks[index]);
            disk.write(index as u64 * STRIDE, &self.blocks[index]).expect(&self.name);
        }
    }

    #[track_caller]
    pub fn check(&self, disk: &mut dyn Disk) {
        for (index, block) in self.blocks.iter().enumerate() {
            let found = disk.read(index as u64 * STRIDE).expect(&self.name);
            assert!(found == block, "{}: block {index} has {:?}, not {:?}", self.name, &found[..8], &block[..8]);
        }
    }
}
