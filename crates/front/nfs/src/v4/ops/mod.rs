//! The operations. Each reads its arguments from the compound, and writes its result there.

mod attributes;
mod data;
mod handles;
mod listing;
mod locks;
mod names;
mod opens;
mod sessions;
mod xattrs;

use super::compound::Compound;
use super::opcode as op;
use super::status::{Outcome, Status};

impl Compound<'_> {
    /// The large futures are boxed, so that a READ does not carry the state of an OPEN.
    pub(super) async fn run(&mut self, code: u32) -> Outcome {
        match code {
            op::SEQUENCE => sessions::sequence(self).await,
            op::EXCHANGE_ID => Box::pin(sessions::exchange_id(self)).await,
            op::CREATE_SESSION => Box::pin(sessions::create_session(self)).await,
            op::BIND_CONN_TO_SESSION => sessions::bind_connection(self),
            op::BACKCHANNEL_CTL => sessions::control_back_channel(self),
            op::DESTROY_SESSION => sessions::destroy_session(self),
            op::DESTROY_CLIENTID => Box::pin(sessions::destroy_client(self)).await,
            op::RECLAIM_COMPLETE => Box::pin(sessions::reclaim_complete(self)).await,
            op::PUTFH => handles::put(self).await,
            op::PUTROOTFH | op::PUTPUBFH => handles::put_root(self).await,
            op::GETFH => handles::get(self),
            op::SAVEFH => handles::save(self),
            op::RESTOREFH => handles::restore(self),
            op::LOOKUP => handles::lookup(self).await,
            op::LOOKUPP => Box::pin(handles::lookup_parent(self)).await,
            op::SECINFO => Box::pin(handles::secinfo(self)).await,
            op::SECINFO_NO_NAME => Box::pin(handles::secinfo_no_name(self)).await,
            op::ACCESS => attributes::access(self).await,
            op::GETATTR => attributes::get(self).await,
            op::SETATTR => Box::pin(attributes::set(self)).await,
            op::VERIFY | op::NVERIFY => attributes::verify(self, code == op::VERIFY).await,
            op::READDIR => Box::pin(listing::read_directory(self)).await,
            op::READLINK => names::read_link(self).await,
            op::CREATE => Box::pin(names::create(self)).await,
            op::LINK => Box::pin(names::link(self)).await,
            op::REMOVE => Box::pin(names::remove(self)).await,
            op::RENAME => Box::pin(names::rename(self)).await,
            op::OPEN => Box::pin(opens::open(self)).await,
            op::OPEN_DOWNGRADE => Box::pin(opens::downgrade(self)).await,
            op::CLOSE => Box::pin(opens::close(self)).await,
            op::TEST_STATEID => opens::test_state_ids(self),
            op::FREE_STATEID => opens::free_state_id(self),
            op::LOCK => Box::pin(locks::lock(self)).await,
            op::LOCKT => Box::pin(locks::test(self)).await,
            op::LOCKU => Box::pin(locks::unlock(self)).await,
            op::READ => data::read(self).await,
            op::WRITE => data::write(self).await,
            op::COMMIT => data::commit(self).await,
            op::SEEK => data::seek(self).await,
            op::ALLOCATE | op::DEALLOCATE => Box::pin(data::allocate(self, code == op::DEALLOCATE)).await,
            op::COPY => Box::pin(data::copy(self)).await,
            op::GETXATTR => xattrs::get(self).await,
            op::SETXATTR => xattrs::set(self).await,
            op::LISTXATTRS => xattrs::list(self).await,
            op::REMOVEXATTR => xattrs::remove(self).await,
            _ => Err(Status::NOTSUPP),
        }
    }
}
