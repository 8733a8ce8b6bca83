//! Cloning files.

use crate::jobs::touched;
use crate::packs::{NewRecord, PackReader};
use crate::{Cluster, Error};
use cairn_macros::boxed;
use cairn_types::{Duration, InodeId, LayerId, VolumeId};
use cairn_wire::mds::ask::{self, Request};
use cairn_wire::mds::file_layers::CloneBasis;
use cairn_wire::mds::layers::ChainOf;
use cairn_wire::mds::small_files::{Content, Description, LARGE_PACKED_SIZE_MAX, SmallFileRequest};
use cairn_wire::mds::{Attr, InodeKind, MdsError, MdsRequest};

const COPY_TIME_MAX: Duration = Duration::from_secs(10);

impl Cluster {
    /// Creates `name` in the directory `parent` as a clone of `source`, whoever has that open. The clone of a directory
    /// is empty.
    ///
    /// # Errors
    /// [`Error::Mds`] when the metadata servers refuse, [`Error::Failed`] when the holder does not make the cut.
    #[boxed]
    pub async fn clone_inode(&self, source: &Attr, parent: InodeId, name: &[u8]) -> Result<Attr, Error> {
        let request = |basis| ask::layers::files::Clone { source: source.inode, parent, name: name.to_vec(), basis };
        let file = (source.kind == InodeKind::File).then_some(VolumeId::of_inode(source.inode));
        let clone = self.clone_content(file, &request).await?.ok_or(Error::Stale)?;
        Ok(self.finish_clone(clone).await)
    }

    /// Sends the request for a clone with a basis in `file`, which it cuts if it must. None if the basis has
    /// not held.
    pub(super) async fn clone_content<R: Request<Reply = Option<Attr>>>(
        &self,
        file: Option<VolumeId>,
        request: &dyn Fn(CloneBasis) -> R,
    ) -> Result<Option<Attr>, Error> {
        let Some(file) = file else { return self.ask(request(CloneBasis::Nothing)).await };
        // It is sent even without a basis, so that a clone that is refused anyway costs no cut.
        if let Some(clone) = self.ask(request(self.empty_head(file).await?)).await? {
            return Ok(Some(clone));
        }
        let on_cut = |layer: LayerId| request(CloneBasis::Cut(layer)).into();
        match self.cut_and(vec![(file, None)], Some(&on_cut)).await {
            // Its writer has closed it meanwhile.
            Err(Error::Mds(MdsError::Packed(_))) => self.ask(request(CloneBasis::Nothing)).await,
            reply => Ok(R::read(reply?)?),
        }
    }

    pub(super) async fn finish_clone(&self, clone: Attr) -> Attr {
        if clone.kind == InodeKind::File && (1..=LARGE_PACKED_SIZE_MAX).contains(&clone.size) {
            // The clone is complete without it.
            let _ = self.within(COPY_TIME_MAX, self.copy_record(clone.inode)).await;
        }
        clone
    }

    /// Gives the clone of a packed file a record with its own number, by which a recovery of the metadata finds it.
    async fn copy_record(&self, inode: InodeId) -> Result<(), Error> {
        let (Description { own, .. }, class) = self.ask(ask::small_files::Describe { inode }).await?;
        let (Some(Content::Packed(pointer)), Some(class)) = (own.map(|own| own.content), class) else { return Ok(()) };
        let body = PackReader::new(self).read_body(inode, pointer).await?;
        let writer = self.clone_writer();
        let copy = writer.append(class, NewRecord::copy(inode, pointer, body)).await?;
        self.call(MdsRequest::SmallFile(SmallFileRequest::Move(vec![(inode, pointer, copy.written)]))).await.map(drop)
    }

    /// Nothing has to be frozen if nothing was written since the last cut. Clones of one image then share one parent.
    pub(super) async fn empty_head(&self, file: VolumeId) -> Result<CloneBasis, Error> {
        let chain = self.chain(ChainOf::Volume(file)).await?;
        let head = &chain.layers[0];
        if !head.clean {
            return Ok(CloneBasis::Nothing);
        }
        match touched(self, &chain).await {
            Ok(0) => Ok(CloneBasis::BelowHead(head.data, head.epoch)),
            Ok(_) | Err(Error::Stale) => Ok(CloneBasis::Nothing),
            Err(error) => Err(error),
        }
    }
}
