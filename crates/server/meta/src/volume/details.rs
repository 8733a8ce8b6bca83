//! Tags, limits and templates of block volumes, and the creation of volumes that have them or are clones.

use super::catalog::{check_size, check_tier, chunk_shift};
use super::{qos, used};
use crate::command::Answer;
use crate::handlers::VolumeHandler;
use crate::layers::{self, snapshots};
use crate::nodes::sessions::Sessions;
use crate::redundancy::hybrid;
use crate::state::truncated;
use crate::storage::keys;
use crate::storage::record::Policy;
use crate::storage::versioned::{VolumeExtras, decode_row};
use crate::stripes::{self, compression, sealing};
use crate::tx::Tx;
use crate::volume::catalog;
use cairn_types::{GlobalId, InodeId, Redundancy, Timestamp, VolumeId};
use cairn_wire::mds::catalog::{
    CatalogReply, CatalogRequest, Settings, TAG_SIZE_MAX, TAGS_MAX, TEMPLATES_MAX, VolumeChange, VolumeDetails,
    VolumeSource,
};
use cairn_wire::mds::encryption::{Encryption, KEY_TAG};
use cairn_wire::mds::layers::LAYERED_SIZE_MAX;
use cairn_wire::mds::projects::PROJECT_TAG;
use cairn_wire::mds::qos::Qos;
use cairn_wire::mds::stripes::Encoding;
use cairn_wire::mds::{LIST_MAX, MdsError, MdsReply};

/// A page of details ends when it has about this many bytes; the caller asks for the rest.
const DETAILS_BYTES_MAX: usize = 512 << 10;

fn check_word(what: &str, word: &str) -> Result<(), MdsError> {
    let is_allowed = |c: char| c.is_alphanumeric() || "_-./:".contains(c);
    if word.is_empty() || word.len() > TAG_SIZE_MAX || !word.chars().all(is_allowed) {
        return Err(MdsError::Invalid(format!("{what} has 1 to {TAG_SIZE_MAX} bytes of letters, digits and `_-./:`")));
    }
    Ok(())
}

/// The entries of the first volumes, as many as fit into a reply.
fn page<T: serde::Serialize>(volumes: &[VolumeId], entry: impl Fn(VolumeId) -> T) -> Vec<T> {
    let mut bytes = 0;
    let fits = |entry: &T| {
        let before = bytes;
        bytes += cairn_wire::encode(entry).len();
        before < DETAILS_BYTES_MAX
    };
    volumes.iter().take(LIST_MAX).copied().map(entry).take_while(fits).collect()
}

impl Policy {
    fn with(mut self, settings: &Settings) -> Result<Self, MdsError> {
        if let Some(redundancy) = settings.redundancy {
            // Deserialization bypasses the constructor's validation.
            let checked = Redundancy::new(redundancy.replicas(), redundancy.minimum());
            self.set_redundancy(checked.map_err(|error| MdsError::Invalid(error.to_string()))?);
        }
        if let Some(encoding) = settings.encoding {
            let encoding = encoding.check().map_err(|error| MdsError::Invalid(error.to_string()))?;
            if settings.redundancy.is_some() {
                return Err(MdsError::Invalid("give either replicas or encoding, not both".into()));
            }
            self.set_redundancy(encoding.redundancy());
        }
        self.domain = settings.failure_domain.unwrap_or(self.domain);
        self.tiers.set_base(check_tier(settings.tier.unwrap_or(self.tiers.base()))?);
        self.chunk_shift = settings.chunk_size.map_or(Ok(self.chunk_shift), chunk_shift)?;
        Ok(self)
    }
}

impl VolumeHandler<'_> {
    pub(crate) fn catalog_call(&mut self, request: CatalogRequest, now: Timestamp) -> Answer {
        match request {
            CatalogRequest::Create { name, source, change } => self.create_with(name, source, &change, now),
            CatalogRequest::Change { volume, change } => {
                let inode = catalog::block_volume(self.tx, volume)?;
                let is_encrypted = encryption_of(self.tx, volume).is_some();
                let extras = layers::extras(self.tx, volume);
                let (policy, extras) = changed_by(self.tx, &change, inode.policy, extras, is_encrypted)?;
                self.stripes().change_volume(volume, inode, policy, extras, now)?;
                hybrid::note_policy(self.tx, &policy);
                self.layers().notify_holders(volume);
                Ok(MdsReply::Done)
            }
            CatalogRequest::TemplateSet { name, settings, create } => {
                self.template_set(&name, settings, &Qos::default(), create)
            }
            CatalogRequest::TemplateSetWithQos { name, settings, qos, create } => {
                self.template_set(&name, settings, &qos, create)
            }
            CatalogRequest::TemplateDelete { name } => {
                template(self.tx, &name)?;
                self.tx.delete(&keys::bytes(keys::TEMPLATE, name.as_bytes()));
                qos::store_template(self.tx, &name, &Qos::default());
                Ok(MdsReply::Done)
            }
            CatalogRequest::Details { .. }
            | CatalogRequest::DetailsAndUse { .. }
            | CatalogRequest::Templates
            | CatalogRequest::TemplateQos => catalog_query(self.tx, &self.sessions, &request),
        }
    }

    fn template_set(&mut self, name: &str, settings: Settings, qos: &Qos, create: bool) -> Answer {
        check_word("a template name", name)?;
        Policy::default().with(&settings)?;
        let settings = match (template(self.tx, name), create) {
            (Ok(_), true) => return Err(MdsError::Exists(format!("template `{name}`"))),
            (Err(_), true) if templates(self.tx).len() == TEMPLATES_MAX => {
                return Err(MdsError::Refused(format!("a cluster has at most {TEMPLATES_MAX} templates")));
            }
            (Err(_), true) => settings,
            (old, false) => settings.or(old?),
        };
        qos.check()?;
        if qos.compression().is_some() {
            compression::check_level(self.tx)?;
        }
        let qos = qos.or(qos::of_template(self.tx, name));
        // A template without replicas may be applied to a volume with any number of them.
        Policy { replicas: u8::MAX, ..Policy::default() }.with(&settings)?.with_qos(&qos)?;
        qos::store_template(self.tx, name, &qos);
        self.tx.put_row(&keys::bytes(keys::TEMPLATE, name.as_bytes()), &settings);
        Ok(MdsReply::Done)
    }

    fn create_with(
        &mut self,
        name: Option<String>,
        source: VolumeSource,
        change: &VolumeChange,
        now: Timestamp,
    ) -> Answer {
        let (size, base, encoding) = match source {
            VolumeSource::Encrypted(size, _) if size > LAYERED_SIZE_MAX => {
                return Err(MdsError::Invalid("an encrypted volume has at most 1 PiB".into()));
            }
            VolumeSource::Empty(size) | VolumeSource::Encrypted(size, _) => {
                (size, self.tx.inode(InodeId::ROOT)?.policy, None)
            }
            VolumeSource::EncryptedClone(id, _) => {
                let snapshot = snapshots::frozen_snapshot(self.tx, id)?;
                if Encryption::of_marker(&snapshot.marker).is_some() {
                    return Err(MdsError::Refused("a clone of an encrypted snapshot has its key".into()));
                }
                // Ciphertext does not compress.
                let (scheme, _) = Encoding::attributes(layers::extras(self.tx, snapshot.volume).encoding);
                (snapshot.size, layers::data_inode(self.tx, &self.sessions, snapshot.data).policy, scheme)
            }
            VolumeSource::Clone(id) => {
                let snapshot = snapshots::frozen_snapshot(self.tx, id)?;
                (
                    snapshot.size,
                    layers::data_inode(self.tx, &self.sessions, snapshot.data).policy,
                    layers::extras(self.tx, snapshot.volume).encoding,
                )
            }
        };
        check_size(size)?;
        let is_encrypted = match source {
            VolumeSource::Empty(_) => false,
            VolumeSource::Encrypted(..) | VolumeSource::EncryptedClone(..) => true,
            VolumeSource::Clone(id) => Encryption::of_marker(&layers::layer(self.tx, id)?.marker).is_some(),
        };
        let extras = VolumeExtras { encoding, ..Default::default() };
        let (policy, extras) = changed_by(self.tx, change, base, extras, is_encrypted)?;
        if policy.form(extras.encoding) != base.form(encoding) {
            sealing::check_form(self.tx, &self.fleet, policy.form(extras.encoding), size)?;
        }
        if matches!(source, VolumeSource::Clone(_) | VolumeSource::EncryptedClone(..))
            && policy.chunk_shift != base.chunk_shift
        {
            return Err(MdsError::Refused("a clone has the chunk size of its snapshot".into()));
        }
        let name = name.unwrap_or_else(|| global_id(self.tx, self.tx.globals.next_inode).to_string());
        catalog::check_volume_name(self.tx, &name)?;
        let volume = VolumeId(self.layers().fresh_id());
        let inode = self.insert_volume(volume, name, size, policy, now);
        hybrid::note_policy(self.tx, &policy);
        self.layers().change_extras(volume, |old| *old = extras);
        match source {
            VolumeSource::Empty(_) => {}
            VolumeSource::Clone(parent) => self.layers().new_head(volume, parent),
            VolumeSource::EncryptedClone(parent, encryption) => {
                self.layers().new_encrypted_head(volume, parent, encryption.marker())
            }
            VolumeSource::Encrypted(_, encryption) => self.layers().new_root(volume, &inode, encryption.marker()),
        }
        Ok(MdsReply::Volume(catalog::volume_info(self.tx, &self.sessions, volume, &inode)))
    }
}

pub(crate) fn global_id(tx: &Tx, id: u64) -> GlobalId {
    GlobalId { cluster: tx.globals.identity.as_ref().expect("checked before dispatch").cluster, id }
}

pub(crate) fn catalog_query(tx: &Tx, sessions: &Sessions, request: &CatalogRequest) -> Answer {
    let reply = match request {
        CatalogRequest::Details { volumes } => {
            CatalogReply::Details(page(volumes, |volume| (volume, details(tx, volume))))
        }
        CatalogRequest::DetailsAndUse { volumes } => CatalogReply::DetailsAndUse(page(volumes, |volume| {
            (details(tx, volume), used::bytes(tx, sessions, volume))
        })),
        CatalogRequest::Templates => CatalogReply::Templates(templates(tx)),
        CatalogRequest::TemplateQos => CatalogReply::TemplateQos(qos::of_templates(tx)),
        other => return Err(MdsError::Invalid(format!("not a query: {other:?}"))),
    };
    Ok(MdsReply::Catalog(reply))
}

fn encryption_of(tx: &Tx, volume: VolumeId) -> Option<Encryption> {
    Encryption::of_marker(&layers::head(tx, volume)?.1.marker)
}

fn details(tx: &Tx, volume: VolumeId) -> VolumeDetails {
    let VolumeExtras { head, mut tags, limits, template, encoding, .. } = layers::extras(tx, volume);
    let (encoding, compression) = Encoding::attributes(encoding);
    qos::write_tags(&Qos::default().with_compression(compression.is_on().then_some(compression)), &mut tags);
    let encryption = head.and_then(|_| encryption_of(tx, volume));
    tags.extend(encryption.map(|encryption| (KEY_TAG.to_owned(), encryption.key.to_string())));
    if let Ok(inode) = tx.inode(InodeId(volume.0)) {
        qos::write_tags(&inode.policy.qos(), &mut tags);
    }
    tags.extend(crate::projects::table::project_of(tx, volume).map(|project| (PROJECT_TAG.to_owned(), project)));
    let (parent, layer) = layers::query::nearest_snapshot(tx, head).unzip();
    let parent_name = layer.map(|layer| layers::layer_name(tx, &layer));
    let layers = head.into_iter().flat_map(|_| layers::layers_of(tx, volume));
    let counted = |data| Some(crate::stripes::pruning::counted(tx, data, &stripes::sealed(tx, data)?));
    let sealed_size = layers.filter_map(|(_, layer)| Some(counted(layer.data)?.data_size())).sum();
    VolumeDetails { tags, limits, template, parent, parent_name, encoding, sealed_size }
}

fn templates(tx: &Tx) -> Vec<(String, Settings)> {
    let rows = tx.kv().scan_table(keys::TEMPLATE, TEMPLATES_MAX);
    rows.iter().map(|(key, value)| (String::from_utf8_lossy(&key[1..]).into_owned(), decode_row(value))).collect()
}

fn template(tx: &Tx, name: &str) -> Result<Settings, MdsError> {
    let row = tx.row(&keys::bytes(keys::TEMPLATE, name.as_bytes()));
    row.ok_or_else(|| MdsError::NotFound(format!("template `{}`", truncated(name))))
}

/// What a change makes of a policy and of the extras; nothing is written.
fn changed_by(
    tx: &Tx,
    change: &VolumeChange,
    policy: Policy,
    mut extras: VolumeExtras,
    is_encrypted: bool,
) -> Result<(Policy, VolumeExtras), MdsError> {
    let template = change.template.as_ref().map(|name| self::template(tx, name)).transpose()?;
    let settings = change.settings.or(template.unwrap_or_default());
    extras.template = change.template.clone().or(extras.template);
    extras.limits.iops = settings.iops_limit.unwrap_or(extras.limits.iops);
    extras.limits.bandwidth = settings.bandwidth_limit.unwrap_or(extras.limits.bandwidth);
    let qos = qos::of_change(tx, change)?;
    qos::write_tags(&qos.limits(), &mut extras.tags);
    for (key, value) in change.tags.iter().filter(|(key, _)| !qos::is_setting(tx, key)) {
        check_word("the key of a tag", key)?;
        if key == KEY_TAG {
            let text = format!("the tag {KEY_TAG} is read-only; encryption is chosen when a volume is created");
            return Err(MdsError::Invalid(text));
        }
        match value {
            Some(value) if value.len() > TAG_SIZE_MAX || value.contains(char::is_control) => {
                let text = format!("the value of a tag has at most {TAG_SIZE_MAX} bytes and no control characters");
                return Err(MdsError::Invalid(text));
            }
            Some(value) => extras.tags.insert(key.clone(), value.clone()),
            None => extras.tags.remove(key),
        };
    }
    if extras.tags.keys().filter(|key| !qos::is_setting(tx, key)).count() > TAGS_MAX {
        return Err(MdsError::Invalid(format!("a volume has at most {TAGS_MAX} tags")));
    }
    let policy = policy.with(&settings)?.with_qos(&qos)?;
    let (scheme, mut compressed) = Encoding::attributes(extras.encoding);
    if let Some(wanted) = qos.compression() {
        compression::check_level(tx)?;
        compressed = compression::choose(Qos::of_change(&change.tags)?.compression(), wanted, is_encrypted)?;
    }
    let scheme = settings.encoding.or(scheme.filter(|_| settings.redundancy.is_none()));
    extras.encoding = Encoding::of_layers(scheme, policy.replicas, compressed);
    Ok((policy, extras))
}
