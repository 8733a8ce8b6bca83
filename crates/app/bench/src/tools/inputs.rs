//! The images and the trees of files of the suite `tools`.

use anyhow::{Context, Result};
use cairn_stdx::Rng;
use cairn_types::BLOCK_SIZE_U64;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub const SMALL: &str = "small";
const FILES_PER_DIRECTORY: u64 = 50;

/// A sparse file with runs of random data at random places.
pub struct Image {
    pub name: &'static str,
    pub size: u64,
    runs: u64,
    run_blocks_max: u64,
}

/// `percent` scales the amount of data.
pub fn images(percent: u64) -> [Image; 4] {
    let scaled = |runs: u64| (runs * percent).div_ceil(100);
    [
        Image { name: SMALL, size: 64 << 20, runs: 20, run_blocks_max: 64 },
        Image { name: "aged", size: 8 << 30, runs: scaled(8000), run_blocks_max: 8 },
        Image { name: "dense", size: 512 << 20, runs: scaled(200), run_blocks_max: 1024 },
        Image { name: "huge", size: scaled(1024) << 30, runs: scaled(100), run_blocks_max: 64 },
    ]
}

impl Image {
    pub fn write(&self, path: &Path) -> Result<()> {
        self.write_seeded(path, &mut Rng::new(self.size))
    }

    fn write_seeded(&self, path: &Path, rng: &mut Rng) -> Result<()> {
        let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
        file.set_len(self.size)?;
        for _ in 0..self.runs {
            let blocks = 1 + rng.below(self.run_blocks_max);
            let first = rng.below(self.size / BLOCK_SIZE_U64 - blocks + 1);
            let mut data = vec![0; (blocks * BLOCK_SIZE_U64) as usize];
            rng.fill(&mut data);
            file.write_all_at(&data, first * BLOCK_SIZE_U64)?;
        }
        Ok(())
    }
}

/// Files that are all made like one image.
pub struct Tree {
    pub name: &'static str,
    count: u64,
    file: Image,
}

pub fn trees(percent: u64) -> [Tree; 2] {
    let tree = |name, count: u64, size, runs, run_blocks_max| Tree {
        name,
        count: (count * percent).div_ceil(100),
        file: Image { name, size, runs, run_blocks_max },
    };
    [tree("small-files", 2000, 16 << 10, 4, 4), tree("sparse-files", 4, 64 << 20, 500, 8)]
}

impl Tree {
    pub fn write(&self, top: &Path) -> Result<()> {
        let mut rng = Rng::new(self.count);
        for number in 0..self.count {
            let dir = top.join((number / FILES_PER_DIRECTORY).to_string());
            std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
            self.file.write_seeded(&dir.join(number.to_string()), &mut rng)?;
        }
        Ok(())
    }
}
