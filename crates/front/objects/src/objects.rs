//! The store as any thread uses it. It checks no permissions: that is the gateway's job.

use crate::body::{Body, BodyWriter, InUse};
use crate::catalog::{Bucket, Catalog, NewStore, SHARDS_MAX};
use crate::encryption::Cipher;
use crate::feeds::ChangeKind;
use crate::feeds::keeper::Board;
use crate::model::{Attributes, Checksum, Condition, Grantee, Object, Part, Retention, Which};
use crate::protocol::{Blob, Call, KeyRequest, Outcome, Reply, Request, Target};
use crate::shard_map::ShardMap;
use crate::{Error, lock, node, random_u64};
use bytes::Bytes;
use cairn_env::Buf;
use std::sync::{Arc, Mutex};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};

/// How often a request starts over because a bucket is deleted and written at the same time, or shards split.
const ATTEMPTS_MAX: usize = 8;
/// The sum of the pieces on their way to a shard. They outlive their clients while a shard stalls.
const SENDING_MAX: usize = 256 << 20;

pub(crate) type Job = (Call, Buf, oneshot::Sender<Outcome>, Option<OwnedSemaphorePermit>);

pub(crate) struct Shared {
    calls: mpsc::UnboundedSender<Job>,
    catalog: Catalog,
    gateway: String,
    /// None for a guest.
    defaults: Option<NewStore>,
    is_created: OnceCell<()>,
    /// As last read. A shard says when it is out of date.
    map: Mutex<Option<ShardMap>>,
    sending: Arc<Semaphore>,
    pub in_use: InUse,
    pub board: Arc<Board>,
    pub fallback: Mutex<crate::rates::Fallback>,
}

/// The objects of all buckets. Clones are handles to the same node. Every method fails with [`Error`].
#[derive(Clone)]
pub struct Objects(pub(crate) Arc<Shared>);

/// A version or an upload, as it was read.
#[derive(Clone, Debug)]
pub struct Found {
    pub object: Object,
    /// Its parts, if they were asked for.
    pub parts: Vec<Part>,
    pub(crate) inline: Option<Bytes>,
    pub(crate) shard: u16,
}

fn object_of(reply: Reply) -> Result<Object, Error> {
    if let Reply::Object(object, ..) = reply { Ok(*object) } else { Err(Error::unexpected_reply()) }
}

/// The ids of bodies rise with the clock, so that their records are appended to the index. Random ones would each
/// change another page of it.
pub(crate) fn new_body() -> u128 {
    (u128::from(cairn_env_real::clock::wall_ns()) << 64) | u128::from(random_u64())
}

/// What the gateway has computed for the object that a multipart upload becomes.
pub struct Completion {
    pub etag: String,
    pub checksum: Option<Checksum>,
    pub default_retention: Option<Retention>,
}

impl Objects {
    pub(crate) fn new(
        calls: mpsc::UnboundedSender<Job>,
        catalog: Catalog,
        gateway: String,
        defaults: Option<NewStore>,
    ) -> Self {
        let is_created = OnceCell::new();
        let map = Mutex::default();
        let sending = Arc::new(Semaphore::new(SENDING_MAX));
        Self(Arc::new(Shared {
            calls,
            catalog,
            gateway,
            defaults,
            is_created,
            map,
            sending,
            in_use: InUse::default(),
            board: Arc::default(),
            fallback: Mutex::default(),
        }))
    }

    pub fn catalog(&self) -> &Catalog {
        &self.0.catalog
    }

    /// Creates the index volumes, unless they exist. It must precede the first use of a bucket.
    pub async fn create_store(&self) -> Result<(), Error> {
        self.create_with(self.0.defaults.clone()).await
    }

    /// Whether a gateway runs. A guest asks before it uses objects, and so creates the store as that gateway would.
    pub async fn find_gateway(&self) -> Result<bool, Error> {
        let Some(gateway) = self.catalog().gateways().await?.pop() else { return Ok(false) };
        self.create_with(gateway.new_store).await.map(|()| true)
    }

    async fn create_with(&self, settings: Option<NewStore>) -> Result<(), Error> {
        let Some(settings) = settings else { return Ok(()) };
        let create = || async { Ok(self.catalog().create_layout(settings).await.map(drop)?) };
        self.0.is_created.get_or_try_init(create).await.copied()
    }

    pub(crate) async fn map(&self) -> Result<ShardMap, Error> {
        let known = *lock(&self.0.map);
        match known {
            Some(map) => Ok(map),
            None => self.read_map().await,
        }
    }

    pub(crate) async fn read_map(&self) -> Result<ShardMap, Error> {
        let map = self.catalog().layout().await?.ok_or(Error::NoSuchBucket)?.map();
        *lock(&self.0.map) = Some(map);
        Ok(map)
    }

    /// Waits for the map that follows `stale`. A shard refuses its old map a moment before the new one is recorded.
    pub(crate) async fn await_split(&self, stale: ShardMap) -> Result<(), Error> {
        let begun = Instant::now();
        while self.map().await? == stale && self.read_map().await? == stale {
            if begun.elapsed() > node::PATIENCE {
                return Err(Error::Split);
            }
            sleep(node::RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// The shards that fall to this gateway.
    pub async fn own_shards(&self) -> Result<Vec<u16>, Error> {
        let count = self.read_map().await?.count;
        let gateways = self.catalog().gateways().await?;
        let owners = node::assign(count.into(), &gateways);
        Ok((0..count).filter(|n| owners[usize::from(*n)].is_some_and(|it| it.id == self.0.gateway)).collect())
    }

    /// Starts a call at once. It runs to its end even if the future is dropped.
    pub(crate) fn send(&self, call: Call, data: Buf) -> impl Future<Output = Outcome> + Send + Sync + use<> {
        self.send_with(call, data, None)
    }

    /// Waits until `data` may be sent.
    pub(crate) async fn admit(&self, data: &Buf) -> Option<OwnedSemaphorePermit> {
        if data.is_empty() {
            None
        } else {
            Arc::clone(&self.0.sending).acquire_many_owned(data.len() as u32).await.ok()
        }
    }

    /// As [`Objects::send`]. The permit is held until the call has ended.
    pub(crate) fn send_with(
        &self,
        call: Call,
        data: Buf,
        permit: Option<OwnedSemaphorePermit>,
    ) -> impl Future<Output = Outcome> + Send + Sync + use<> {
        let (sender, reply) = oneshot::channel();
        let _ = self.0.calls.send((call, data, sender, permit));
        async move { reply.await.map_err(|_| Error::Interrupted("the gateway is shutting down".into()))? }
    }

    pub(crate) async fn ask(&self, shard: u16, request: Request) -> Result<Reply, Error> {
        Ok(self.send(Call { shard, request, piece: None }, Buf::default()).await?.0)
    }

    pub(crate) async fn on_key(
        &self,
        bucket: &Bucket,
        key: &str,
        request: KeyRequest,
        body: Option<Body>,
    ) -> Result<Reply, Error> {
        Ok(self.at_shard(bucket, key, request, body).await?.0)
    }

    /// Also returns the shard that has answered.
    async fn at_shard(
        &self,
        bucket: &Bucket,
        key: &str,
        request: KeyRequest,
        mut body: Option<Body>,
    ) -> Result<(Reply, u16), Error> {
        let mut at = Target { bucket: bucket.id, epoch: bucket.epoch, versioning: bucket.versioning, key: key.into() };
        let mut refusal = Error::BucketClosed;
        for _ in 0..ATTEMPTS_MAX {
            let map = self.map().await?;
            let shard = map.shard_of(bucket.id, key);
            if let Some(body) = &mut body {
                body.follow(shard).await?;
            }
            let (piece, data) = body.as_ref().and_then(|body| body.last_piece.clone()).unzip();
            let call = Call { shard: map.address(shard), request: Request::Key(at.clone(), request.clone()), piece };
            let data = data.unwrap_or_default();
            let permit = self.admit(&data).await;
            refusal = match self.send_with(call, data, permit).await {
                Ok((reply, _)) => return Ok((reply, shard)),
                Err(error) => error,
            };
            match refusal {
                Error::BucketClosed => at.epoch = self.reopen(bucket, at.epoch).await?,
                Error::Split => self.await_split(map).await?,
                _ => break,
            }
        }
        Err(refusal)
    }

    /// Raises the epoch of a bucket above `closed`, which cancels a deletion in progress, and returns it.
    async fn reopen(&self, bucket: &Bucket, closed: u64) -> Result<u64, Error> {
        let raise = |it: &mut Bucket| {
            it.epoch = it.epoch.max(closed + 1);
            Ok::<_, Error>(())
        };
        Ok(self.catalog().update_bucket(bucket, raise).await?.ok_or(Error::NoSuchBucket)?.epoch)
    }

    async fn found(&self, bucket: &Bucket, key: &str, request: KeyRequest) -> Result<Found, Error> {
        let (Reply::Object(object, parts, inline), shard) = self.at_shard(bucket, key, request, None).await? else {
            return Err(Error::unexpected_reply());
        };
        Ok(Found { object: *object, parts, inline, shard })
    }

    /// A version or delete marker. `with_body` also gets its parts, and is needed for [`Objects::read`].
    pub async fn get(&self, bucket: &Bucket, key: &str, which: Which, with_body: bool) -> Result<Found, Error> {
        self.found(bucket, key, KeyRequest::Get { which, with_body }).await
    }

    /// Starts the body of a new version of `key`.
    pub async fn write(&self, bucket: &Bucket, key: &str, cipher: Option<Cipher>) -> Result<BodyWriter, Error> {
        Ok(BodyWriter::new(
            self,
            self.map().await?.shard_of(bucket.id, key),
            Blob { body: new_body(), nonce: 0 },
            cipher,
        ))
    }

    /// Starts the body of a part of an upload.
    pub fn write_part(&self, upload: &Found, cipher: Option<Cipher>) -> BodyWriter {
        BodyWriter::new(self, upload.shard, Blob { body: upload.object.body, nonce: random_u64() | 1 }, cipher)
    }

    /// Checks a condition early, and returns a sequence number for the object of a later [`Objects::put`]. That fails
    /// with [`Error::Conflict`] if the key has a newer version by then.
    pub async fn reserve(&self, bucket: &Bucket, key: &str, condition: Condition) -> Result<u64, Error> {
        Ok(object_of(self.on_key(bucket, key, KeyRequest::Reserve { condition }, None).await?)?.sequence)
    }

    /// Makes `body` the latest version of its key, durably. `object` gives the ETag, checksum and attributes.
    pub async fn put(
        &self,
        bucket: &Bucket,
        key: &str,
        body: Body,
        object: Object,
        condition: Condition,
        kind: ChangeKind,
    ) -> Result<Object, Error> {
        let object = Box::new(Object { body: body.blob.body, size: body.size, ..object });
        let request = match kind {
            ChangeKind::Put => KeyRequest::Put { object, condition },
            _ => KeyRequest::PutAs { object, condition, kind },
        };
        object_of(self.on_key(bucket, key, request, Some(body)).await?)
    }

    /// As [`Objects::put`] with the body of the null version, which it replaces. That must be the latest.
    pub async fn renew(
        &self,
        bucket: &Bucket,
        key: &str,
        attributes: Attributes,
        condition: Condition,
    ) -> Result<Object, Error> {
        let request = KeyRequest::Renew { attributes: Box::new(attributes), condition };
        object_of(self.on_key(bucket, key, request, None).await?)
    }

    /// Deletes a version, or adds a delete marker. Returns whichever it was, or nothing if there was nothing to delete.
    pub async fn delete(
        &self,
        bucket: &Bucket,
        key: &str,
        which: Which,
        caller: Grantee,
        condition: Condition,
        bypass_governance: bool,
    ) -> Result<Option<Object>, Error> {
        let request = KeyRequest::Delete { which, caller, condition, bypass_governance };
        Ok(object_of(self.on_key(bucket, key, request, None).await?).ok())
    }

    /// Replaces the attributes of a version. Fails with [`Error::Conflict`] if it has changed since it was read.
    pub async fn update(&self, bucket: &Bucket, key: &str, old: &Object, new: Attributes) -> Result<(), Error> {
        let request = KeyRequest::Update { sequence: old.sequence, revision: old.revision, attributes: Box::new(new) };
        self.on_key(bucket, key, request, None).await.map(drop)
    }

    /// Starts a multipart upload and returns its id.
    pub async fn create_upload(&self, bucket: &Bucket, key: &str, object: Object) -> Result<u64, Error> {
        let object = Box::new(Object { body: new_body(), ..object });
        Ok(object_of(self.on_key(bucket, key, KeyRequest::CreateUpload { object }, None).await?)?.sequence)
    }

    /// Looks up an unfinished multipart upload.
    pub async fn upload(&self, bucket: &Bucket, key: &str, upload: u64, with_parts: bool) -> Result<Found, Error> {
        self.found(bucket, key, KeyRequest::GetUpload { upload, with_parts }).await
    }

    /// Adds or replaces a part, durably. `part` gives the number and the digests.
    pub async fn put_part(&self, bucket: &Bucket, key: &str, upload: u64, body: Body, part: Part) -> Result<(), Error> {
        let part = Part { nonce: body.blob.nonce, size: body.size, ..part };
        self.on_key(bucket, key, KeyRequest::PutPart { upload, part }, Some(body)).await.map(drop)
    }

    /// Makes these parts the latest version of their key, and drops the other parts of the upload.
    pub async fn complete(
        &self,
        bucket: &Bucket,
        key: &str,
        upload: u64,
        parts: &[Part],
        Completion { etag, checksum, default_retention }: Completion,
        condition: Condition,
    ) -> Result<Object, Error> {
        if parts.is_empty() {
            return Err(Error::InvalidPart);
        }
        let parts = parts.iter().map(|part| (part.number, part.nonce)).collect();
        object_of(
            self.on_key(
                bucket,
                key,
                KeyRequest::Complete { upload, parts, etag, checksum, default_retention, condition },
                None,
            )
            .await?,
        )
    }

    /// Drops an upload and its parts.
    pub async fn abort(&self, bucket: &Bucket, key: &str, upload: u64) -> Result<(), Error> {
        self.on_key(bucket, key, KeyRequest::Abort { upload }, None).await.map(drop)
    }

    async fn close_everywhere(&self, bucket: &Bucket, epoch: u64) -> Result<(), Error> {
        for _ in 0..SHARDS_MAX {
            let map = self.map().await?;
            let close = |shard| self.ask(map.address(shard), Request::Close { bucket: bucket.id, epoch });
            let calls: Vec<_> = (0..map.count).map(close).collect();
            match futures::future::try_join_all(calls).await {
                Err(Error::Split) => self.await_split(map).await?,
                outcome => return outcome.map(drop),
            }
        }
        Err(Error::Split)
    }

    /// Deletes a bucket that has no objects. Each shard first closes it for its present epoch, so a concurrent write
    /// either is seen here or raises the epoch, and then the record is not deleted.
    pub async fn delete_bucket(&self, bucket: &Bucket) -> Result<(), Error> {
        for _ in 0..ATTEMPTS_MAX {
            let current = self.catalog().refresh().await?.bucket(&bucket.name).await?;
            let epoch = current.filter(|it| it.id == bucket.id).ok_or(Error::NoSuchBucket)?.epoch;
            self.close_everywhere(bucket, epoch).await?;
            if self.catalog().remove_bucket(bucket, Some(epoch)).await? {
                return Ok(());
            }
        }
        Err(Error::BucketNotEmpty)
    }
}
