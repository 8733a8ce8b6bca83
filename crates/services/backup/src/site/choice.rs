//! Chooses the backup of the configuration from which a site is recovered.

use super::keyring::Keyring;
use super::{NewRecovery, journal};
use crate::configuration::document::Configuration;
use crate::configuration::file::{self, ConfigurationId, Sealed};
use crate::configuration::own_cluster;
use crate::format::{BackupId, SHOWN_DIGITS, Series};
use crate::receipts;
use crate::repository::Repository;
use crate::storage::Storage;
use cairn_admin::{Error, Local, Result};
use cairn_types::Timestamp;
use std::collections::BTreeMap;

pub(super) struct Choice {
    pub id: ConfigurationId,
    previous: Option<ConfigurationId>,
    /// Its cluster has backups of volumes, directories or buckets there.
    pub has_data: bool,
    pub warnings: Vec<String>,
}

/// A cluster that has stored its configuration on the target.
struct Site {
    id: String,
    /// Unknown if its newest backup is damaged.
    name: Option<String>,
    has_data: bool,
}

impl Site {
    fn describe(&self) -> String {
        format!("{:.SHOWN_DIGITS$} ({})", self.id, self.name.as_deref().unwrap_or("damaged"))
    }
}

/// Neither this cluster nor another new one is taken for the lost site, although its backup is the newest.
fn choose_site<'a>(sites: &'a [Site], own: &str, wanted: Option<&str>) -> Result<&'a Site> {
    let has_id = |site: &Site| wanted.is_some_and(|word| word.len() >= SHOWN_DIGITS && site.id.starts_with(word));
    let has_name = |site: &Site| wanted.is_none() || site.name.is_none() || site.name.as_deref() == wanted;
    let mut candidates = Vec::from_iter(sites.iter().filter(|site| has_id(site)));
    if candidates.is_empty() {
        candidates.extend(sites.iter().filter(|site| site.id != own && has_name(site)));
    }
    if candidates.iter().any(|site| site.has_data) {
        candidates.retain(|site| site.has_data);
    }
    let all = Vec::from_iter(sites.iter().map(Site::describe)).join(", ");
    match candidates[..] {
        [only] => Ok(only),
        [] if sites.is_empty() => Err(Error::NotFound(
            "the target has no backup of a configuration; add it with `cairn backup target create`, and run `cairn \
             backup restore --all`"
                .to_owned(),
        )),
        [] => Err(Error::NotFound(format!("no other cluster matches; give --from-cluster with one of the ids {all}"))),
        _ => Err(Error::Invalid(format!("several clusters match; give --from-cluster with one of the ids {all}"))),
    }
}

async fn sites(repository: &Repository, ids: &[ConfigurationId], data: &[BackupId]) -> Result<Vec<Site>> {
    let mut sites = Vec::new();
    for (cluster, newest) in BTreeMap::from_iter(ids.iter().map(|id| (&id.cluster, id))) {
        let name = match Sealed::read(&repository.storage, newest).await {
            Err(crate::Error::Damaged(_)) => None,
            sealed => Some(sealed?.header.cluster_name),
        };
        let has_data = data.iter().any(|backup| backup.series.cluster == *cluster);
        sites.push(Site { id: cluster.clone(), name, has_data });
    }
    // A site whose target had no key must not be mistaken for a later, empty cluster.
    for backup in data.iter().rev() {
        if !ids.is_empty() && sites.iter().all(|site| site.id != backup.series.cluster) {
            let name = repository.manifest(backup).await.ok().map(|manifest| manifest.cluster_name);
            sites.push(Site { id: backup.series.cluster.clone(), name, has_data: true });
        }
    }
    Ok(sites)
}

pub(super) async fn choose(local: &Local, repository: &Repository, request: &NewRecovery) -> Result<Choice> {
    let mut ids = file::ids(&repository.storage).await?;
    let mut data = repository.ids(None).await?;
    data.retain(|backup| backup.series.volume != Series::METADATA);
    let sites = sites(repository, &ids, &data).await?;
    let find = |word: &String| ids.iter().find(|id| id.to_string() == *word).cloned();
    let missing = |word| Error::NotFound(format!("the target has no backup of the configuration with the id {word}"));
    let named = request.configuration.as_ref().map(|word| find(word).ok_or_else(|| missing(word))).transpose()?;
    // In a drill the original goes on, and a repeated run must not move to its later backups.
    let begun = journal::begun(local).await?.as_ref().and_then(find).filter(|_| request.data.before_ns.is_none());
    let wanted = named.as_ref().map(|id| &id.cluster).or(request.data.cluster.as_ref());
    let own = own_cluster(local);
    let site = choose_site(&sites, &own, wanted.or(begun.as_ref().map(|id| &id.cluster)).map(String::as_str))?;
    let passed_over = sites.iter().filter(|other| wanted.is_none() && other.id != site.id && other.id != own);
    let warnings =
        passed_over.map(|other| format!("cluster {} on this target is passed over", other.describe())).collect();
    ids.retain(|id| id.cluster == site.id);
    let begun = begun.filter(|id| id.cluster == site.id);
    if let Some(begun) = begun.as_ref().filter(|_| request.take_over && !request.force && named.is_none()) {
        let newest = data.iter().rfind(|backup| backup.series.cluster == site.id);
        check_drill_is_current(local, ids.last().is_some_and(|newest| newest > begun), newest).await?;
    }
    match named.or(begun) {
        Some(last) => ids.retain(|id| *id <= last),
        None => ids.retain(|id| request.data.before_ns.is_none_or(|cutoff| id.time_ns < Timestamp::from_nanos(cutoff))),
    }
    let when = if request.data.before_ns.is_some() { " from before that time" } else { "" };
    let id = ids.pop().ok_or_else(|| {
        let advice = "`cairn backup restore --all` restores the data alone";
        Error::NotFound(format!("cluster {} has no backup of its configuration{when}; {advice}", site.describe()))
    })?;
    Ok(Choice { id, previous: ids.pop(), has_data: site.has_data, warnings })
}

/// Taking over after an old drill would revive its users, and send its data to the original's targets and peers.
async fn check_drill_is_current(local: &Local, has_later_settings: bool, newest: Option<&BackupId>) -> Result<()> {
    let has_later_data = match newest {
        Some(backup) => receipts::last_time(local, &backup.series).await?.is_some_and(|time| time < backup.time_ns),
        None => false,
    };
    if (has_later_settings || has_later_data) && journal::is_paused(&crate::store(local)).await? {
        let advice = "recover into a new cluster, or give --force to take over with the older settings and data";
        return Err(Error::Refused(format!("the site has made backups since this drill; {advice}")));
    }
    Ok(())
}

impl Choice {
    /// Returns the name of its cluster too. An earlier backup may admit a user who was locked out since, so only the
    /// operator falls back to one.
    pub async fn open(&self, storage: &Storage, keyring: &Keyring) -> Result<(String, Configuration)> {
        let read = async {
            let sealed = Sealed::read(storage, &self.id).await?;
            let content = sealed.open(&keyring.master_key(storage, &sealed.header.key).await?)?;
            Ok((sealed.header.cluster_name, content))
        };
        match (read.await, &self.previous) {
            (Err(crate::Error::Damaged(why)), Some(previous)) => {
                Err(Error::Refused(format!("{why}; `--configuration {previous}` takes the one before it")))
            }
            (outcome, _) => Ok(outcome?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each site is the digit of its id, and whether it has data. This cluster is `0`.
    fn chosen(sites: &[(&str, bool)], wanted: Option<&str>) -> Option<char> {
        let site =
            |&(digit, has_data): &(&str, bool)| Site { id: digit.repeat(32), name: Some("stor1".into()), has_data };
        let sites = Vec::from_iter(sites.iter().map(site));
        choose_site(&sites, &"0".repeat(32), wanted).ok()?.id.chars().next()
    }

    #[test]
    fn a_new_cluster_never_shadows_the_lost_one() {
        for wanted in [None, Some("stor1")] {
            assert_eq!(chosen(&[("0", true), ("a", false)], wanted), Some('a'));
            assert_eq!(chosen(&[("0", false), ("a", true), ("b", false)], wanted), Some('a'));
            assert_eq!(chosen(&[("0", true)], wanted), None);
        }
    }

    #[test]
    fn only_an_id_chooses_among_sites_with_data() {
        let sites = [("0", true), ("a", true), ("b", true)];
        assert_eq!(chosen(&sites, None), None);
        assert_eq!(chosen(&sites, Some("stor2")), None);
        assert_eq!(chosen(&sites, Some("bbbbbbbb")), Some('b'));
        assert_eq!(chosen(&sites, Some("00000000")), Some('0'));
    }
}
