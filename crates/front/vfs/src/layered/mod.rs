//! Opens the content of a file, which is a plain volume or a chain of layers. Design: `docs/design/file-layers.md`.
//!
//! Every file is first opened as a plain one. The metadata servers refuse that for a file with layers.

mod content;

pub(crate) use content::FileContent;

use crate::backend::{OpenDone, OpenFailure, Volume};
use cairn_client::{LocalClient, OpenError, SizeRule};
use cairn_export::{Cluster, Error};
use cairn_types::VolumeId;
use cairn_wire::mds::ask::{self, Request as _};
use cairn_wire::mds::file_layers::FileLayers;
use cairn_wire::mds::{LeaseMode, MdsError};
use content::Tail;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// How often an open starts over because the layers changed or no metadata server answered, and after what pause.
const ATTEMPTS_MAX: usize = 16;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What the files of one client share.
pub(crate) struct Files {
    client: LocalClient,
    cluster: OnceCell<Cluster>,
    /// Layered files whose next flush must report on earlier writes. The value is the head layer whose writes may be
    /// lost, or `None` if they are known to be lost.
    doubts: RefCell<BTreeMap<VolumeId, Option<VolumeId>>>,
}

fn failure(error: Error) -> OpenFailure {
    match error {
        Error::Open(error @ (OpenError::Held { .. } | OpenError::InUse(_))) => OpenFailure::Held(error.to_string()),
        Error::Open(OpenError::Mds(error)) | Error::Mds(error) => OpenFailure::Mds(error),
        other => OpenFailure::Other(other.to_string()),
    }
}

impl Files {
    pub(crate) fn new(client: LocalClient) -> Rc<Self> {
        Rc::new(Self { client, cluster: OnceCell::new(), doubts: RefCell::default() })
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        self.cluster.get_or_init(|| cairn_export::attach(&self.client))
    }

    pub(crate) fn is_doubtful(&self, file: VolumeId) -> bool {
        self.doubts.borrow().contains_key(&file)
    }

    pub(crate) fn has_doubts(&self) -> bool {
        !self.doubts.borrow().is_empty()
    }

    async fn layers(&self, file: VolumeId) -> Result<FileLayers, Error> {
        self.cluster().ask(ask::layers::files::Get { file }).await
    }

    /// It waits for an answer for as long as it takes, because the holder must know whether the file got a layer.
    async fn reserve(&self, file: VolumeId, end: u64) -> Result<FileLayers, Error> {
        let (sender, answer) = tokio::sync::oneshot::channel();
        let request = ask::layers::files::Reserve { file, end };
        self.client.call_until_answered(request.into(), move |result| drop(sender.send(result)));
        Ok(ask::layers::files::Reserve::read(answer.await.map_err(|_| OpenError::Closed)??)?)
    }

    /// Why this host cannot decrypt a file, if so.
    async fn missing_key(&self, layers: &FileLayers) -> Option<String> {
        match self.cluster().backend().cipher(layers.encryption?).await {
            Err(Error::Mds(MdsError::Refused(reason))) => Some(reason),
            _ => None,
        }
    }

    /// False for a file that this host could not read by itself.
    pub(crate) async fn may_forward(&self, file: VolumeId) -> bool {
        match self.layers(file).await {
            Ok(FileLayers { encryption: Some(encryption), .. }) => {
                self.cluster().backend().cipher(encryption).await.is_ok()
            }
            Ok(_) => true,
            Err(_) => false,
        }
    }

    pub(crate) fn open(self: &Rc<Self>, file: VolumeId, mode: LeaseMode, done: OpenDone) {
        let files = Rc::clone(self);
        let check = move |opened: Result<Rc<dyn Volume>, OpenFailure>| match opened {
            Ok(volume) if volume.mode() == LeaseMode::Shared && volume.has_unreported_appends() => {
                volume.release(Box::new(move || files.open_to_recover(file, done)));
            }
            opened => done(opened),
        };
        self.attempt(file, mode, ATTEMPTS_MAX, Box::new(check));
    }

    /// Only a writer can store the size of a dead writer's appends, and this host may have no right to be one.
    fn open_to_recover(self: Rc<Self>, file: VolumeId, done: OpenDone) {
        let files = Rc::clone(&self);
        let or_read = move |opened: Result<Rc<dyn Volume>, OpenFailure>| match opened {
            Ok(volume) => done(Ok(volume)),
            Err(_) => files.attempt(file, LeaseMode::Shared, ATTEMPTS_MAX, done),
        };
        self.attempt(file, LeaseMode::Exclusive, ATTEMPTS_MAX, Box::new(or_read));
    }

    fn attempt(self: &Rc<Self>, file: VolumeId, mode: LeaseMode, attempts: usize, done: OpenDone) {
        let files = Rc::clone(self);
        self.client.open_unless_packed(file, mode, SizeRule::File, move |result| match result {
            Ok(volume) => done(Ok(FileContent::plain(&files, volume))),
            // It is in use while this client still has its inode as a layer.
            Err(OpenError::Mds(MdsError::Refused(_)) | OpenError::InUse(_)) => {
                cairn_env_real::runtime::spawn(files.after_refusal(file, mode, attempts, done));
            }
            Err(error) => done(Err(failure(error.into()))),
        });
    }

    async fn after_refusal(self: Rc<Self>, file: VolumeId, mode: LeaseMode, attempts: usize, done: OpenDone) {
        let opened = match self.layers(file).await {
            Ok(layers) if layers.head.is_none() && !layers.has_cut => Err(Error::Stale),
            Ok(layers) => match self.missing_key(&layers).await {
                Some(reason) => return done(Err(OpenFailure::NoKey(reason))),
                // Only a writer can freeze the content, or check whether earlier writes have survived.
                None => {
                    let read_only = mode == LeaseMode::Shared && !layers.has_cut && !self.is_doubtful(file);
                    self.open_layers(file, read_only).await
                }
            },
            Err(error) => Err(error),
        };
        match opened {
            Err(Error::Stale | Error::Mds(MdsError::Unavailable(_) | MdsError::Unknown)) if attempts > 1 => {
                cairn_env_real::runtime::sleep(RETRY_PAUSE).await;
                self.attempt(file, mode, attempts - 1, done);
            }
            opened => done(opened.map_err(failure)),
        }
    }

    /// What a file with the flag `remains` has past its end.
    async fn tail_of(&self, file: VolumeId) -> Result<Tail, Error> {
        let has_appends = self.cluster().ask(ask::layers::files::HasAppends { file }).await?;
        Ok(if has_appends { Tail::Appends } else { Tail::Stale })
    }

    async fn open_layers(self: &Rc<Self>, file: VolumeId, read_only: bool) -> Result<Rc<dyn Volume>, Error> {
        let hooks = content::Hooks::default();
        let volume = self.cluster().open_file(file, read_only, Box::new(hooks.clone())).await?;
        // Only under the lease is the size certain.
        let layers = self.layers(file).await?;
        let tail = if layers.remains { self.tail_of(file).await? } else { Tail::Zeros };
        Ok(FileContent::layered(self, file, volume, layers.size, tail, hooks))
    }
}
