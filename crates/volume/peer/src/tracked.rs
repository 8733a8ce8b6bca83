//! Reads, saves and describes the roles of the volumes that other clusters know too.

use crate::net::message::{Description, parse_id};
use crate::site::{Site, optional};
use cairn_records::locks::{self, GLOBAL_ID_TAG, Mark};
use cairn_records::sectors;
pub use cairn_records::tracked::*;
use cairn_records::volumes::is_in_trash;
use cairn_service::Batch;
use cairn_service::operation::Result;
use cairn_types::{GlobalId, VolumeId};
use cairn_wire::mds::VolumeInfo;
use cairn_wire::mds::catalog::Settings;
use cairn_wire::mds::qos::Qos;

impl Site {
    /// Commits a batch together with records, which fails if any of them has changed since it was read.
    pub async fn save(&self, batch: Batch, records: &mut [Tracked]) -> Result<()> {
        let revision = self.store.commit(records.iter().fold(batch, |batch, record| record.write(batch))).await?;
        records.iter_mut().for_each(|record| record.revision = revision);
        Ok(())
    }

    pub async fn save_one(&self, batch: Batch, record: &mut Tracked) -> Result<()> {
        self.save(batch, std::slice::from_mut(record)).await
    }

    /// The record of a volume. One without a record is a primary with its own global id.
    pub async fn tracked(&self, info: &VolumeInfo) -> Result<Tracked> {
        let global_id = GlobalId { cluster: self.id(), id: info.volume.0 }.to_string();
        let name = info.name.clone();
        Ok(match get(&self.store, info.volume).await? {
            Some(tracked) => Tracked { name, ..tracked },
            None => Tracked::new(info.volume, global_id, name),
        })
    }

    pub async fn tracked_by_id(&self, volume: VolumeId) -> Result<Tracked> {
        self.tracked(&self.info(volume).await?).await
    }

    pub async fn tracked_by_name(&self, name: &str) -> Result<Tracked> {
        self.tracked(&self.cluster.volume(name).await?).await
    }

    /// The volume with a global id. Names and tags play no part, because users choose those.
    pub async fn find(&self, global_id: &str) -> Result<Option<Tracked>> {
        let parsed = parse_id(global_id)?;
        let prefix = locks::alias_prefix(global_id);
        let aliases = self.store.list::<Mark>(&prefix).await?;
        let aliased = aliases.iter().filter_map(|alias| alias.key[prefix.len()..].parse().ok());
        // What a move has left here keeps the id with which it was created, in the trash and after it.
        for id in aliased.chain((parsed.cluster == self.id()).then_some(parsed.id)) {
            let tracked = optional(self.tracked_by_id(VolumeId(id)).await)?;
            let is_left_over = |it: &Tracked| it.revision == 0 && is_in_trash(it.id(), &it.name);
            if let Some(tracked) = tracked.filter(|it| it.global_id == global_id && !is_left_over(it)) {
                return Ok(Some(tracked));
            }
        }
        Ok(None)
    }

    pub async fn describe(&self, tracked: &Tracked) -> Result<Description> {
        let info = self.info(tracked.id()).await?;
        let mut details = self.cluster.details(&[info.volume]).await?.remove(0);
        details.tags.remove(GLOBAL_ID_TAG);
        details.tags.remove(cairn_wire::mds::projects::PROJECT_TAG);
        // An export of release 0.2.0 has left no tag.
        if !details.tags.contains_key(sectors::TAG)
            && let Some(size) = sectors::of(&self.cluster, info.volume).await?.filter(|size| *size != sectors::DEFAULT)
        {
            details.tags.insert(sectors::TAG.to_owned(), size.to_owned());
        }
        let encryption = match details.tags.remove(cairn_wire::mds::encryption::KEY_TAG) {
            Some(_) => self.cluster.encryption(cairn_wire::mds::layers::ChainOf::Volume(info.volume)).await?,
            None => None,
        };
        let settings = Settings {
            redundancy: details.encoding.is_none().then_some(info.redundancy),
            failure_domain: Some(info.failure_domain),
            tier: Some(info.tier),
            chunk_size: Some(info.chunk_size),
            iops_limit: Some(details.limits.iops),
            bandwidth_limit: Some(details.limits.bandwidth),
            encoding: details.encoding,
        };
        let global_id = tracked.global_id.clone();
        let template = details.template;
        let mut qos = Qos::take(&mut details.tags);
        let is_compressed = qos.take_compression().is_some();
        let tags = details.tags;
        let is_home = tracked.home.is_none();
        Ok(Description {
            global_id,
            name: info.name,
            size: info.size,
            template,
            settings,
            qos,
            is_compressed,
            tags,
            is_home,
            encryption,
            succession: None,
        })
    }
}
