//! What the backups of directories and buckets hold, and who may take that out again.
//!
//! Only admins reach objects. So only they list or restore the backup of a bucket, which can get any owner.

use super::directory_snapshots::bytes_of;
use crate::http::audit::AuditedRead;
use crate::http::extract::require;
use crate::http::page::cursor;
use crate::prelude::*;
use axum::http::request::Parts;
use cairn_admin::access::{Caller, Role};
use cairn_admin::{Local, backup_jobs};
use cairn_backup::browse::{BackupEntry, OpenArchive};
use cairn_backup::catalog::{Filter, Listing};
use cairn_backup::offline::KeyMaterial;
use cairn_backup::requests::NewRestore;

/// A page of entries, and the position after which more follow.
type Listed = cairn_admin::Result<(Vec<BackupEntry>, Option<String>)>;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new().routes(routes!(list_backup_entries = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct EntryQuery {
    /// A directory within the backup, or for a bucket the start of the keys. By default the top is listed.
    path: Option<String>,
    /// The same in hexadecimal, as the entries of this list give it.
    path_hex: Option<String>,
}

/// Lists a directory within a backup, or the versions of a bucket by key.
///
/// A directory needs the role operator. A bucket needs the role admin, and is audited. The key of an encrypted backup
/// must be loaded on the host of this instance.
#[utoipa::path(get, path = "/backup-targets/{name}/backups/{id}/entries", tag = "backups",
    params(("name" = String, Path), ("id" = String, Path), EntryQuery, PageQuery),
    responses((status = 200, body = Page<BackupEntry>)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("list", "the content of backup $2 on target $1")))))]
async fn list_backup_entries(
    Operator(caller): Operator,
    app: App,
    parts: Parts,
    Path((name, id)): Path<(String, String)>,
    Query(query): Query<EntryQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<BackupEntry>>> {
    let within = bytes_of("path", query.path, query.path_hex)?;
    let after = page.after::<String>()?.unwrap_or_default();
    let limit = page.limit()?;
    let list = async move |local: Local| -> cairn_admin::Result<(bool, Listed)> {
        let archive = OpenArchive::open(&local, &name, &id, &Filter::default(), &KeyMaterial::default()).await?;
        Ok((archive.is_bucket(), archive.list(&within, &after, limit).await))
    };
    let (is_bucket, listed) = app.run(list).await?;
    if is_bucket {
        require(&caller, Role::Admin)?;
        // Every role reads the event, and both the query and an error can name keys.
        let failure = listed.is_err().then(|| "the backup could not be listed".to_owned());
        let read = AuditedRead::without_query(&caller, &parts);
        read.record(&app, failure).await?;
    }
    let (items, next) = listed?;
    Ok(Json(Page { items, next_cursor: next.map(|next| cursor(&next)), total: None }))
}

/// True for `bucket/NAME`, and for the id of a bucket's backup, which is `CLUSTER-bucket-ID-TIME`.
fn names_bucket(word: &str) -> bool {
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parts = Vec::from_iter(word.split('-'));
    let is_id = matches!(parts[..], [cluster, "bucket", id, _] if is_hex(cluster) && id.len() == 16 && is_hex(id));
    is_id || word.starts_with("bucket/")
}

fn forbid_buckets(what: &str) -> Problem {
    Problem::forbidden(format!("{what}, and only an admin may restore a bucket"))
}

/// Refuses a restore that can include a bucket, unless the caller is an admin.
pub(super) async fn check_restore(app: &App, caller: &Caller, target: &str, new: &NewRestore) -> ApiResult<()> {
    if caller.role >= Role::Admin {
        return Ok(());
    }
    let has_options = new.owner.is_some() || new.key.is_some() || new.prefix.is_some();
    if has_options || new.backups.iter().any(|word| names_bucket(word)) {
        return Err(forbid_buckets("the request is for a bucket"));
    }
    if new.all {
        let target = target.to_owned();
        let all = app.run(async move |local| Listing::read(&local, &target, None).await.map(|it| it.keys())).await?;
        if all.iter().any(|(_, id)| names_bucket(id)) {
            return Err(forbid_buckets("`all` includes the backups of buckets on this target"));
        }
    }
    Ok(())
}

/// Refuses to repeat the restore of a directory or a bucket for a caller who could not have asked for it.
pub(super) async fn check_retry(app: &App, caller: &Caller, id: u64) -> ApiResult<()> {
    // A tag-limited token is told that there is no such job.
    if caller.role >= Role::Admin || caller.scope.is_limited() {
        return Ok(());
    }
    let finished = backup_jobs::finished(&app.store).await?;
    let has_task = |name: &str| finished.iter().any(|it| it.value.id == id && it.value.task.get(name).is_some());
    if has_task("restore_bucket") {
        return Err(forbid_buckets("the job is for a bucket"));
    }
    if caller.is_member && has_task("restore_directory") {
        return Err(Problem::forbidden("a member may not restore a directory"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_recognized_by_its_name_and_by_the_id_of_its_backup() {
        assert!(names_bucket("bucket/photos") && names_bucket("75fbe25b-bucket-00000000000000a7-20261229T020000.113Z"));
        for other in ["75fbe25b-dir-7-20261229T020000.113Z", "/bucket/photos", "bucket", "db-bucket-1-copy"] {
            assert!(!names_bucket(other), "{other}");
        }
    }

    #[test]
    fn no_route_of_backups_is_open_to_members_or_to_tag_limited_tokens() {
        let document = crate::routes::openapi();
        let paths = document["paths"].as_object().unwrap().iter().filter(|(path, _)| path.contains("/backup-"));
        let all = Vec::from_iter(paths.flat_map(|(_, it)| it.as_object().unwrap().values().map(Rules::in_document)));
        assert!(!all.is_empty() && all.iter().all(|rules| !rules.is_scoped && !rules.is_for_members));
    }
}
