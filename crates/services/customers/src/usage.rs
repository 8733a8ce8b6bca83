//! Samples what each project stores, for its bill and its quota. Design: `docs/design/billing.md`.

use crate::{catalog, handle};
use cairn_admin::access::Scope;
use cairn_admin::billing::{self, Item, Ledger, Month, MonthlyUsage, Sample, Source, UsageRequest};
use cairn_admin::plans::{self, Stored};
use cairn_admin::projects::{self, Project};
use cairn_admin::protection::Protection;
use cairn_admin::{Local, Result, directories};
use cairn_backup::owned::Owner;
use cairn_macros::boxed;
use cairn_service::{Batch, Handle};
use cairn_types::InodeId;
use cairn_wire::mds::ask;
use cairn_wire::mds::compression::{COMPRESSION, CompressedBytes};
use cairn_wire::mds::projects::PROJECT_TAG;
use std::collections::BTreeMap;
use std::time::Duration;

/// A project's backups are counted in every so many samples, because that lists their targets.
const SAMPLES_PER_LISTING: u64 = 60;
/// After a listing of this length, a sample lists no more. A target that hangs must not stop the bills and quotas.
const LISTING_TIME_MAX: Duration = Duration::from_secs(20);

/// Agents and management services run it.
pub const PROJECTS: Source = Source {
    ledger: Ledger::Projects,
    duty: "project-usage",
    observe: |local, sample| Box::pin(observe(local, sample)),
};

/// As [`billing::report`]. The scope of a project also covers its S3 users.
#[boxed]
pub async fn monthly(handle: &Handle, scope: &Scope, request: UsageRequest<'_>) -> Result<MonthlyUsage> {
    let Some(name) = scope.project().map(str::to_owned) else { return billing::report(handle, scope, request).await };
    let users = handle.run(async move |local: Local| {
        projects::find(&local.cluster, &name).await?;
        crate::holdings::s3_users(&local, &name).await
    });
    let ids = Vec::from_iter(users.await?.into_iter().map(|user| user.id));
    billing::report(handle, scope, UsageRequest { s3_users: Some(&ids), ..request }).await
}

async fn observe(local: &Local, sample: &mut Sample) -> Result<()> {
    let all = projects::list(local).await?;
    if all.is_empty() {
        return Ok(());
    }
    let store = handle(local).store();
    let month = Month::of(Ledger::Volumes.head(&store).await?.0.sampled_ns);
    let mut volumes = BTreeMap::<String, u64>::new();
    billing::for_each_line(&store, &Ledger::Volumes.lines_prefix(month), |line| {
        let [_, bytes, _] = line.sizes.unwrap_or_default();
        *volumes.entry(line.item.account).or_default() += bytes;
    })
    .await?;
    let mut objects = BTreeMap::<String, u64>::new();
    for user in catalog(local).list_users().await? {
        *objects.entry(user.project.unwrap_or_default()).or_default() += user.usage.bytes;
    }
    let object_protection = catalog(local).protection(local).await?;
    // Only the cluster's ratio is known for files and objects.
    let ratio = local.cluster.compressed(None).await?;
    let object_ratio = if catalog(local).compression().await?.is_on() { ratio } else { CompressedBytes::default() };
    let mut is_stalled = false;
    for (index, project) in (0..).zip(&all) {
        let name = &project.name;
        let account = Item::account_of(name, &plans::terms(&local.cluster, name).await?.id);
        let old = store.get::<Stored>(&plans::stored_key(name)).await?;
        let is_due = old.is_none() || (sample.memory.samples + index).is_multiple_of(SAMPLES_PER_LISTING);
        let mut counted = None;
        if is_due && !is_stalled {
            match local.cluster.within(LISTING_TIME_MAX, count_backups(local, name)).await {
                Some(bytes) => counted = bytes?,
                None => is_stalled = true,
            }
        }
        let stored = Stored {
            volumes: volumes.get(&account).copied().unwrap_or(0),
            files: project.files_size,
            objects: objects.get(name).copied().unwrap_or(0),
            backups: counted.or(old.as_ref().map(|old| old.value.backups)).unwrap_or(0),
            quota: project.quota,
        };
        for (kind, bytes, raw) in [
            ("files", stored.files, raw_files(local, project, ratio).await?),
            ("objects", stored.objects, object_protection.raw(object_ratio.shrink(stored.objects))),
            // They take no space in the cluster.
            ("backups", stored.backups, 0),
        ] {
            let tags = vec![(PROJECT_TAG.to_owned(), name.clone())];
            let item = Item { id: kind.into(), name: kind.into(), tags, account: account.clone(), ..Item::default() };
            if bytes > 0 {
                sample.add(item, [0, bytes, raw]);
            }
        }
        if old.as_ref().is_none_or(|old| old.value != stored) {
            let key = plans::stored_key(name);
            match store.commit(Batch::new().expect(&key, old.map_or(0, |old| old.revision)).put(&key, &stored)).await {
                // Its quota was changed meanwhile, or it was deleted.
                Ok(_) | Err(cairn_service::Error::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(())
}

/// None while a target cannot be read, or if the project is gone.
async fn count_backups(local: &Local, name: &str) -> Result<Option<u64>> {
    let found = match Owner::read(local, name).await {
        Err(error) if error.is_not_found() => return Ok(None),
        owner => owner?.backups(local, false).await?,
    };
    Ok(found.unreachable.is_empty().then(|| found.bytes()))
}

async fn raw_files(local: &Local, project: &Project, ratio: CompressedBytes) -> Result<u64> {
    let Some(path) = project.directory.as_ref().filter(|_| project.files_size > 0) else { return Ok(0) };
    let inode = InodeId(directories::get(local, path).await?.inode);
    let is_compressed = local.client.ask(ask::AttributesGet { inode }).await?.iter().any(|(key, _)| key == COMPRESSION);
    let size = if is_compressed { ratio.shrink(project.files_size) } else { project.files_size };
    Ok(Protection::of_inode(&local.client, inode).await?.raw(size))
}
