//! The files of the shared file system: their names, their attributes and their clones, but never their contents.

use crate::http::page::cursor;
use crate::prelude::*;
use cairn_admin::attributes::{self, AttributeChange};
use cairn_admin::file_clones::{self, CloneRequest, FileClone};
use cairn_admin::files::{self, FileEntry};
use cairn_admin::{Error, Local};
use std::collections::BTreeMap;

pub fn routes() -> OpenApiRouter<App> {
    OpenApiRouter::new()
        .routes(routes!(list_files = Nothing))
        .routes(routes!(get_file_attributes = Nothing, set_file_attributes = Nothing))
        .routes(routes!(clone_file = Nothing))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PathQuery {
    /// The path from the root of the cluster. Symbolic links in it are not followed.
    #[param(example = "/projects/alpha")]
    path: String,
}

/// A change of attributes. Those that are absent stay as they are.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct AttributeUpdate {
    /// Number of replicas, optionally with the minimum needed for writes: `3` or `3:2`.
    replicas: Option<String>,
    /// An erasure coding scheme `M+N`, in place of `replicas`.
    encoding: Option<String>,
    /// `zstd` compresses data once it rests, and `none` does not.
    compression: Option<String>,
    /// `disk`, `host`, `rack`, `row`, `room` or `site`.
    failure_domain: Option<String>,
    /// Tier, 0 to 3.
    tier: Option<u8>,
    /// Chunk size in bytes, a power of two from 1 MiB to 256 MiB.
    chunk_size: Option<u64>,
    /// For an empty directory: the name of the key of its files, or `none`.
    encryption_key: Option<String>,
    /// Also changes all files and directories below the path.
    #[serde(default)]
    recursive: bool,
}

/// A clone to make.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewFileClone {
    /// The path of a file or directory from the root of the cluster. It may be in use.
    #[schema(example = "/images/base.raw")]
    source: String,
    /// The path of the clone. It must be new, or the empty directory of a project.
    #[schema(example = "/images/vm1.raw")]
    target: String,
    /// Clones a directory with everything below it. Each file is cloned at an instant of its own.
    #[serde(default)]
    recursive: bool,
}

/// Lists a directory. It needs the role operator, because the permissions of files do not apply.
#[utoipa::path(get, path = "/files", tag = "directories", params(PathQuery, PageQuery),
    responses((status = 200, body = Page<FileEntry>)))]
async fn list_files(
    _: Operator,
    app: App,
    Query(PathQuery { path }): Query<PathQuery>,
    Query(page): Query<PageQuery>,
) -> ApiResult<Json<Page<FileEntry>>> {
    let cookie = page.after::<u64>()?.unwrap_or(0);
    let limit = page.limit()? as u32;
    let (items, next) = app.run(async move |local| files::list(&local, &path, cookie, limit).await).await?;
    Ok(Json(Page { items, next_cursor: next.map(|next| cursor(&next)), total: None }))
}

/// Shows the attributes of a file or directory, under the names that `cairn file show` prints.
#[utoipa::path(get, path = "/files/attributes", tag = "directories", params(PathQuery),
    responses((status = 200, body = BTreeMap<String, String>)))]
async fn get_file_attributes(
    _: Viewer,
    app: App,
    Query(PathQuery { path }): Query<PathQuery>,
) -> ApiResult<Json<BTreeMap<String, String>>> {
    let pairs = app.run(async move |local| attributes::get(&local, files::find(&local, &path).await?).await).await?;
    Ok(Json(pairs.into_iter().collect()))
}

/// Sets how a file or directory is stored. Those of `/` are also the defaults of new volumes, and need the role admin.
#[utoipa::path(patch, path = "/files/attributes", tag = "directories", params(PathQuery), request_body = AttributeUpdate,
    responses((status = 200, body = AttributeChange)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("change", "the attributes of a file")
        .records("chunk_size compression encoding encryption_key failure_domain recursive replicas tier")))))]
async fn set_file_attributes(
    Operator(caller): Operator,
    app: App,
    Query(PathQuery { path }): Query<PathQuery>,
    Json(update): Json<AttributeUpdate>,
) -> ApiResult<Json<AttributeChange>> {
    let given = [
        ("replicas", update.replicas),
        ("encoding", update.encoding),
        ("compression", update.compression),
        ("failure-domain", update.failure_domain),
        ("tier", update.tier.map(|tier| tier.to_string())),
        ("chunk-size", update.chunk_size.map(|size| size.to_string())),
        ("encryption", update.encryption_key),
    ];
    let pairs: Vec<_> = given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
    if pairs.is_empty() {
        return Err(Problem::invalid("give at least one attribute"));
    }
    let name = path.clone();
    let recursive = update.recursive;
    let inode = app.run(async move |local| files::find(&local, &path).await).await?;
    if inode == cairn_types::InodeId::ROOT {
        crate::http::extract::require(&caller, cairn_admin::access::Role::Admin)?;
    }
    let set = async move |local: Local| {
        let mut change = AttributeChange::default();
        match attributes::set(&local, inode, &name, pairs, recursive, &mut change).await {
            Ok(()) => Ok(Json(change)),
            Err(error) if change.changed == 0 => Err(error),
            Err(error) => {
                let described = change.extent().map(|extent| Error::Refused(format!("{extent}: {error}")));
                Err(Error::Partial(Box::new(described.unwrap_or(error))))
            }
        }
    };
    app.run(set).await
}

/// Copies a file or a directory instantly; the two share their data until they are written.
#[utoipa::path(post, path = "/files/clones", tag = "directories", request_body = NewFileClone,
    responses((status = 201, body = FileClone)),
    extensions(("x-cairn" = json!(Rules::NONE.deed("clone", "a file").records("recursive source target")))))]
async fn clone_file(_: Operator, app: App, Json(new): Json<NewFileClone>) -> ApiResult<(StatusCode, Json<FileClone>)> {
    let clone = async move |local: Local| {
        let source = files::find(&local, &new.source).await?;
        let place = files::place_of(&local, &new.target).await?;
        let (parent, name) = place.ok_or_else(|| Error::Exists("\"/\" exists already".to_owned()))?;
        let source_path = new.source.as_str();
        let target_path = new.target.as_str();
        let recursive = new.recursive;
        let request = CloneRequest { source, source_path, target: (parent, name.as_bytes()), target_path, recursive };
        file_clones::create(&local, request).await
    };
    Ok((StatusCode::CREATED, Json(app.run(clone).await?)))
}
