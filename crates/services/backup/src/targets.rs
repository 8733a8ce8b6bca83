//! Targets: the buckets and directories that hold backups.

use crate::repository::{MANIFESTS, Repository};
use crate::storage::{Depth, Keeper, Storage};
use crate::{checks, configuration, health, policies, proxy, scheduler};
use cairn_admin::settings::BANDWIDTH_MIN;
use cairn_admin::{Error, Local, Result, backup_jobs, keys};
use cairn_macros::boxed;
pub use cairn_records::backups::BackupTarget;
use cairn_records::backups::TARGETS;
use cairn_service::{Batch, Record, Store, Stored};
use serde::{Deserialize, Serialize};
use std::path::{Component, PathBuf};

/// These records are secrets: the prefix is one of [`cairn_service::secrets::PREFIXES`].
pub(crate) const CREDENTIALS: &str = "backup/credentials/";
/// The names of objects, of at most 1,024 bytes, begin with it.
const URL_SIZE_MAX: usize = 768;
const CERTIFICATES_SIZE_MAX: usize = 512 << 10;
const TOKEN_SIZE_MAX: usize = 16 << 10;

#[derive(Serialize, Deserialize)]
struct Credentials {
    secret_key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    session_token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy_password: Option<String>,
}

impl Record for Credentials {}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Directory(PathBuf),
    /// The prefix is empty, or ends in a slash.
    Bucket {
        endpoint: String,
        bucket: String,
        prefix: String,
    },
}

fn invalid<T>(text: &str) -> Result<T> {
    Err(Error::Invalid(text.to_owned()))
}

fn check_name(name: &str) -> Result<()> {
    cairn_policy::check_name("target", name).or_else(|error| invalid(&error.to_string()))
}

pub(crate) fn check_bandwidth(limit: u64) -> Result<()> {
    match limit {
        1..BANDWIDTH_MIN => invalid(&format!("a bandwidth limit is at least {BANDWIDTH_MIN} bytes per second, or 0")),
        _ => Ok(()),
    }
}

pub(crate) fn locate(target: &BackupTarget) -> Result<Location> {
    let url = target.url.trim();
    if url.len() > URL_SIZE_MAX || url.contains(char::is_control) {
        return invalid(&format!("the URL of a target has at most {URL_SIZE_MAX} bytes and no control characters"));
    }
    let (scheme, rest) = url.split_once("://").map_or((String::new(), url), |(it, rest)| (it.to_lowercase(), rest));
    let (endpoint, path) = match (scheme.as_str(), target.endpoint.as_deref().map(str::trim)) {
        ("" | "file", _) => return directory(target, rest.into()),
        ("s3", Some(endpoint)) => (endpoint.to_owned(), rest),
        ("s3", None) => return invalid("name the S3 service too, as in the endpoint https://s3.example.com"),
        ("http" | "https", None) => {
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            (format!("{scheme}://{host}"), path)
        }
        ("http" | "https", Some(_)) => return invalid("with an endpoint, the URL is s3://BUCKET[/PREFIX]"),
        _ => return invalid("a target is s3://BUCKET[/PREFIX], https://HOST/BUCKET[/PREFIX] or a directory"),
    };
    if endpoint.contains(['@', '?', '#']) {
        return invalid("the endpoint takes no credentials and no query; give the keys separately");
    }
    let mut words = path.split('/').filter(|word| !word.is_empty());
    let is_allowed = |word: &str| !matches!(word, "." | "..") && cairn_types::name::is_plain(word, "._-");
    let Some(bucket) = words.next().filter(|bucket| is_allowed(bucket) && words.clone().all(is_allowed)) else {
        return invalid("the URL must name a bucket; it and the prefix have only ASCII letters, digits and `._-/`");
    };
    Ok(Location::Bucket { endpoint, bucket: bucket.to_owned(), prefix: words.map(|it| format!("{it}/")).collect() })
}

fn directory(target: &BackupTarget, path: PathBuf) -> Result<Location> {
    if !path.is_absolute() || path.components().any(|it| it == Component::ParentDir) {
        return invalid("a target is s3://BUCKET[/PREFIX], https://HOST/BUCKET[/PREFIX] or an absolute path");
    }
    let of_s3 = [&target.endpoint, &target.region, &target.ca_certificate, &target.access_key, &target.secret_key];
    if target.virtual_host || of_s3.iter().chain(&[&target.session_token, &target.proxy]).any(|it| it.is_some()) {
        return invalid("a directory takes no endpoint, region, proxy or keys; a bucket is written s3://BUCKET");
    }
    Ok(Location::Directory(path))
}

fn check(target: &BackupTarget) -> Result<()> {
    check_name(&target.name)?;
    check_bandwidth(target.bandwidth_limit)?;
    for (what, text) in [("region", &target.region), ("access key", &target.access_key), ("secret", &target.secret_key)]
    {
        let is_odd = |c: char| c.is_whitespace() || c.is_control();
        if text.as_ref().is_some_and(|it| it.is_empty() || it.len() > URL_SIZE_MAX || it.contains(is_odd)) {
            return invalid(&format!("the {what} has 1 to {URL_SIZE_MAX} bytes and no spaces"));
        }
    }
    if target.session_token.as_ref().is_some_and(|it| it.is_empty() || it.len() > TOKEN_SIZE_MAX) {
        return invalid(&format!("a session token has 1 to {TOKEN_SIZE_MAX} bytes"));
    }
    if target.ca_certificate.as_ref().is_some_and(|pem| pem.len() > CERTIFICATES_SIZE_MAX) {
        return invalid(&format!("the CA certificates have at most {CERTIFICATES_SIZE_MAX} bytes"));
    }
    locate(target).map(drop)
}

pub(crate) fn key(name: &str) -> String {
    format!("{TARGETS}{name}")
}

/// All targets by name, without their secrets.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<BackupTarget>> {
    Ok(store.list(TARGETS).await?.into_iter().map(|it| it.value).collect())
}

pub(crate) async fn stored(store: &Store, name: &str) -> Result<Stored<BackupTarget>> {
    check_name(name)?;
    let missing = || Error::NotFound(format!("there is no backup target `{name}`; see `cairn backup target list`"));
    store.get(&key(name)).await?.ok_or_else(missing)
}

/// The target with this name, or else the only one, without its secret.
#[boxed]
pub async fn get(store: &Store, name: Option<&str>) -> Result<BackupTarget> {
    if let Some(name) = name {
        return Ok(stored(store, name).await?.value);
    }
    match &list(store).await?[..] {
        [only] => Ok(only.clone()),
        [] => Err(Error::NotFound("there is no backup target; add one with `cairn backup target create`".to_owned())),
        all => {
            let names = Vec::from_iter(all.iter().map(|it| it.name.as_str())).join(", ");
            invalid(&format!("say which target is meant: {names}"))
        }
    }
}

/// The name of the target at this place, or else `wanted` if that is free.
pub(crate) async fn name_for(local: &Local, place: &BackupTarget, wanted: &str) -> Result<String> {
    let location = locate(place)?;
    let all = list(&crate::store(local)).await?;
    let at_place = all.iter().filter(|target| locate(target).is_ok_and(|other| other == location));
    if let Some(target) = at_place.max_by_key(|target| target.name == wanted) {
        return Ok(target.name.clone());
    }
    if all.iter().any(|target| target.name == wanted) {
        let advice = "add this place under another name with `cairn backup target create`";
        return Err(Error::Exists(format!("backup target `{wanted}` of this cluster is elsewhere; {advice}")));
    }
    Ok(wanted.to_owned())
}

async fn with_credentials(store: &Store, target: BackupTarget) -> Result<BackupTarget> {
    let stored = store.get::<Credentials>(&format!("{CREDENTIALS}{}", target.name)).await?;
    let Some(Credentials { secret_key, session_token, proxy_password }) = stored.map(|it| it.value) else {
        return Ok(target);
    };
    Ok(BackupTarget { secret_key: Some(secret_key), session_token, proxy_password, ..target })
}

pub(crate) async fn open(store: &Store, name: &str) -> crate::Result<Repository> {
    match with_credentials(store, stored(store, name).await?.value).await {
        // The secrets of this cluster are wrapped with a key.
        Err(Error::Service(error)) if matches!(error.mds(), Some(cairn_wire::mds::MdsError::Refused(_))) => {
            Err(crate::Error::NoKey(error.to_string()))
        }
        target => Repository::new(&target?),
    }
}

/// Adds a target, after it has been reached from this host.
#[boxed]
pub async fn add(local: &Local, mut target: BackupTarget) -> Result<BackupTarget> {
    proxy::separate_password(&mut target)?;
    check(&target)?;
    if crate::store(local).get::<BackupTarget>(&key(&target.name)).await?.is_some() {
        return Err(Error::Exists(format!("backup target `{}` exists already", target.name)));
    }
    write(local, target, None).await
}

/// Changes the settings of a target. It keeps its name.
#[boxed]
pub async fn update(local: &Local, name: &str, mut target: BackupTarget) -> Result<BackupTarget> {
    let store = crate::store(local);
    let old = stored(&store, name).await?;
    if target.name != name {
        return invalid("a target cannot be renamed; remove it and add it again, which keeps its backups");
    }
    proxy::separate_password(&mut target)?;
    if target.proxy.is_some() && target.proxy == old.value.proxy && target.proxy_password.is_none() {
        target.proxy_password = with_credentials(&store, old.value.clone()).await?.proxy_password;
    }
    if target.secret_key.is_none() && target.access_key.is_some() {
        if target.session_token.is_some() {
            return invalid("give the secret key that belongs to the session token too");
        }
        let proxy_password = target.proxy_password.take();
        target = BackupTarget { proxy_password, ..with_credentials(&store, target).await? };
    }
    check(&target)?;
    write(local, target, Some(old)).await
}

/// Says why a target is no place for the backups of this cluster, if this cluster stores it.
async fn why_inside(local: &Local, storage: &Storage) -> crate::Result<Option<String>> {
    let place = match storage.keeper().await? {
        Some(Keeper::Mount(name)) if name == cairn_admin::cluster::stat(&local.client).await?.name => "on a mount",
        Some(Keeper::Gateway(id)) if local.client.cluster().is_some_and(|own| own.to_string() == id) => "in a bucket",
        _ => return Ok(None),
    };
    Ok(Some(format!(
        "the target is {place} of this cluster, so its backups would be lost with the cluster; choose a place outside \
         of it"
    )))
}

/// Comes before each backup, and before one is counted.
pub(crate) async fn check_is_outside(local: &Local, storage: &Storage) -> crate::Result<()> {
    why_inside(local, storage).await?.map_or(Ok(()), |why| Err(crate::Error::refused(why)))
}

/// A target inside this cluster is accepted only to restore what another cluster has left there.
async fn check_place(local: &Local, repository: &Repository) -> Result<()> {
    let Some(why) = why_inside(local, &repository.storage).await? else { return Ok(()) };
    let own = configuration::own_cluster(local);
    let clusters = repository.storage.list(MANIFESTS.to_owned(), Depth::Children).await.unwrap_or_default();
    if clusters.iter().all(|cluster| cluster.trim_end_matches('/') == own) { Err(Error::Refused(why)) } else { Ok(()) }
}

async fn write(local: &Local, mut target: BackupTarget, old: Option<Stored<BackupTarget>>) -> Result<BackupTarget> {
    if let Some(key) = &mut target.encryption_key {
        *key = keys::find(local, key).await?.name;
    }
    match target.configuration {
        Some(true) if target.encryption_key.is_none() => return Err(configuration::needs_key(&target.name)),
        Some(false) => {}
        _ => target.configuration = None,
    }
    let repository = Repository::new(&target)?;
    let is_same_place = old.as_ref().map(|old| locate(&old.value)).transpose()? == Some(locate(&target)?);
    if !is_same_place {
        check_place(local, &repository).await?;
    }
    // To mark it again would turn an empty mount point into a target.
    if !is_same_place || target.access_key.is_some() {
        repository.prepare().await?;
    }
    if !is_same_place {
        checks::forget_target(&crate::store(local), &target.name).await?;
    }
    let name = target.name.clone();
    let credentials = format!("{CREDENTIALS}{}", target.name);
    let mut batch = Batch::new().expect(key(&name), old.as_ref().map_or(0, |old| old.revision));
    let session_token = target.session_token.take();
    let proxy_password = target.proxy_password.take();
    batch = match target.secret_key.take() {
        Some(secret_key) => batch.put(credentials, &Credentials { secret_key, session_token, proxy_password }),
        None => batch.delete(credentials),
    };
    if !is_same_place {
        batch = checks::begin(batch, &name);
    }
    if !is_same_place || !target.takes_configuration() {
        batch = configuration::forget(batch, &name);
    }
    if target.metadata != old.is_some_and(|old| old.value.metadata) {
        batch = scheduler::reset(batch, &scheduler::metadata_key(&name), target.metadata);
    }
    crate::store(local).commit(batch.put(key(&name), &target)).await?;
    Ok(target)
}

/// Stores the present wrapping of a key on the targets that have an earlier one, and has the metadata sent again to
/// those that take it. Returns what failed, which also raises an alert.
#[boxed]
pub async fn refresh_key(local: &Local, name: &str) -> Result<Vec<String>> {
    let store = &crate::store(local);
    let key = &keys::find(local, name).await?;
    let refresh = |target: BackupTarget| async move {
        let steps = async {
            if target.metadata {
                store.commit(scheduler::reset(Batch::new(), &scheduler::metadata_key(&target.name), true)).await?;
            }
            crate::keys::refresh(local, &open(store, &target.name).await?.storage, key).await
        };
        let error = steps.await.err().map(|error| error.to_string());
        let recorded = health::record_key(store, &target.name, key, error.as_deref()).await;
        let error = error.or_else(|| recorded.err().map(|error| error.to_string()));
        error.map(|error| format!("backup target {}: {error}", target.name))
    };
    Ok(futures::future::join_all(list(store).await?.into_iter().map(refresh)).await.into_iter().flatten().collect())
}

/// Forgets a target. Its backups stay on it. The snapshots that were kept for its next backups are deleted.
#[boxed]
pub async fn remove(local: &Local, name: &str) -> Result<()> {
    let store = crate::store(local);
    let old = stored(&store, name).await?;
    if let Some(info) = policies::list(&store).await?.iter().find(|it| it.policy.target == name) {
        return Err(Error::Used(format!("backup policy {} uses the target; delete that first", info.policy.name)));
    }
    if let Some(job) = backup_jobs::queued(&store).await?.iter().find(|it| it.value.target == name) {
        let id = job.value.id;
        return Err(Error::Used(format!("job {id} uses the target; wait for it, or run `cairn job cancel {id}`")));
    }
    if let Some((_, volume)) = crate::arrivals::sources(local, name).await?.first() {
        return Err(Error::Used(format!("{volume} is arriving from the target; wait for that")));
    }
    let batch = Batch::new().expect(&old.key, old.revision).delete(old.key).delete(format!("{CREDENTIALS}{name}"));
    let batch = configuration::forget(batch, name);
    store.commit(scheduler::reset(batch, &scheduler::metadata_key(name), false)).await?;
    let tidy = async {
        health::forget(&store, name).await?;
        checks::forget_target(&store, name).await?;
        crate::tasks::archive::save::forget_target(local, name).await?;
        crate::tasks::save::delete_snapshots(local, None, name, |_| true).await
    };
    tidy.await.map_err(|error| Error::Partial(Box::new(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(url: &str, endpoint: Option<&str>) -> Result<Location> {
        locate(&BackupTarget { url: url.into(), endpoint: endpoint.map(String::from), ..BackupTarget::default() })
    }

    #[test]
    fn each_way_to_write_a_place_names_the_same_one() {
        let bucket = || Location::Bucket { endpoint: "https://h:9".into(), bucket: "b".into(), prefix: "x/y/".into() };
        assert_eq!(location("s3://b/x/y", Some("https://h:9")).unwrap(), bucket());
        assert_eq!(location(" HTTPS://h:9/b//x/y/ ", None).unwrap(), bucket());
        for url in ["/mnt/a b", "file:///mnt/a b/"] {
            assert_eq!(location(url, None).unwrap(), Location::Directory("/mnt/a b".into()));
        }
    }

    #[test]
    fn a_place_that_is_unclear_is_refused_with_the_reason() {
        for (url, endpoint, reason) in [
            ("s3://b", None, "name the S3 service"),
            ("s3://b/../c", Some("https://h"), "only ASCII"),
            ("https://h", None, "must name a bucket"),
            ("https://user:secret@h/b", None, "no credentials"),
            ("bucket", None, "absolute path"),
            ("/mnt/a", Some("https://h"), "takes no endpoint"),
            ("nfs://h/a", None, "a target is"),
        ] {
            assert!(location(url, endpoint).unwrap_err().to_string().contains(reason), "{url}");
        }
    }

    #[test]
    fn a_stored_target_is_read_and_its_secret_is_among_those_that_are_wrapped() {
        let stored = r#"{"name":"s","url":"s3://b","endpoint":"https://h","region":null,"virtual_host":false,
            "ca_certificate":null,"access_key":"a","encryption_key":"main","bandwidth_limit":0,"metadata":true}"#;
        check(&serde_json::from_str(stored).unwrap()).unwrap();
        assert!(cairn_service::secrets::PREFIXES.contains(&CREDENTIALS));
    }
}
