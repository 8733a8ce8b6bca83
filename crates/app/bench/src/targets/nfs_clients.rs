//! The calls that Linux's client sends for the loads of the NFS benchmark, in version 3 and in version 4.1.
//!
//! They are those that `/proc/self/mountstats` counts in Linux 6.12. After each change of a directory, it checks its
//! access to that directory again, and looks a name up before it removes it.

use anyhow::{Result, ensure};
use cairn_nfs::client::{Call, Client, Encode, Error, File, Handle, Open, Reply, Tcp, Transport, Verifier};
use std::cell::Cell;
use std::net::SocketAddr;

/// Not root, so that the servers check permissions.
const USER: u32 = 1000;
/// The rights that ACCESS asks about.
const DIRECTORY_RIGHTS: u32 = 0x1f;
const FILE_RIGHTS: u32 = 0x2d;

pub trait Mounted: Sized {
    type File;

    async fn mount(server: SocketAddr, path: &str) -> Result<Self>;
    async fn unmount(self) -> Result<()>;
    async fn create(&self, name: &str) -> Result<Self::File>;
    /// Opens, for reading, a file of which the client has cached nothing.
    async fn open(&self, name: &str) -> Result<Self::File>;
    async fn close(&self, file: Self::File) -> Result<()>;
    async fn read(&self, file: &Self::File, offset: u64, size: u32) -> Result<Vec<u8>>;
    async fn write(&self, file: &Self::File, offset: u64, data: &[u8], is_stable: bool) -> Result<Verifier>;
    async fn commit(&self, file: &Self::File) -> Result<Verifier>;
    async fn remove(&self, name: &str) -> Result<()>;
}

pub struct Version4 {
    client: Client<Tcp>,
    dir: Handle,
}

impl Mounted for Version4 {
    type File = File;

    async fn mount(server: SocketAddr, path: &str) -> Result<Self> {
        let client = Client::new(Tcp::connect(server).await?, "bench", cairn_env_real::clock::wall_ns());
        client.uid.set(USER);
        client.connect().await?;
        client.reclaim_complete().await?;
        Ok(Self { dir: client.resolve(path).await?, client })
    }

    async fn unmount(self) -> Result<()> {
        Ok(self.client.disconnect().await?)
    }

    async fn create(&self, name: &str) -> Result<File> {
        self.client.access(&self.dir, DIRECTORY_RIGHTS).await?;
        Ok(self.client.open(&self.dir, name, Open { access: 2, ..Open::CREATE }).await?)
    }

    async fn open(&self, name: &str) -> Result<File> {
        Ok(self.client.open(&self.dir, name, Open::READ).await?)
    }

    async fn close(&self, file: File) -> Result<()> {
        Ok(self.client.close(&file).await?)
    }

    async fn read(&self, file: &File, offset: u64, size: u32) -> Result<Vec<u8>> {
        Ok(self.client.read(file, offset, size).await?.0)
    }

    async fn write(&self, file: &File, offset: u64, data: &[u8], is_stable: bool) -> Result<Verifier> {
        Ok(self.client.write(file, offset, data, is_stable).await?)
    }

    async fn commit(&self, file: &File) -> Result<Verifier> {
        Ok(self.client.commit(file).await?)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.client.access(&self.dir, DIRECTORY_RIGHTS).await?;
        self.client.lookup(&self.dir, name).await?;
        Ok(self.client.remove(&self.dir, name).await?)
    }
}

/// RFC 1813, over the same transport and with the same copies as [`Version4`].
pub struct Version3 {
    tcp: Tcp,
    xid: Cell<u32>,
    dir: Handle,
}

impl Version3 {
    const MOUNT: [u32; 3] = [100_005, 3, 1];
    const LOOKUP: [u32; 3] = [100_003, 3, 3];
    const ACCESS: [u32; 3] = [100_003, 3, 4];
    const READ: [u32; 3] = [100_003, 3, 6];
    const WRITE: [u32; 3] = [100_003, 3, 7];
    const CREATE: [u32; 3] = [100_003, 3, 8];
    const REMOVE: [u32; 3] = [100_003, 3, 12];
    const COMMIT: [u32; 3] = [100_003, 3, 21];
    /// The sizes of `wcc_attr` and `fattr3`.
    const BEFORE: usize = 24;
    const AFTER: usize = 84;

    /// Returns the result after its status, and after optional attributes of the `skipped` sizes.
    async fn call(&self, procedure: [u32; 3], arguments: &[&dyn Encode], skipped: &[usize]) -> Result<Reply> {
        self.xid.update(|xid| xid.wrapping_add(1));
        let call = Call::new(self.xid.get(), procedure, USER).with(arguments);
        let mut reply = Reply::accepted(self.tcp.call(&call.0).await.ok_or(Error::Lost)?)?;
        let status = reply.u32()?;
        ensure!(status == 0, Error::Status(status));
        for &size in skipped {
            if reply.u32()? != 0 {
                reply.take(size)?;
            }
        }
        Ok(reply)
    }
}

impl Mounted for Version3 {
    type File = Handle;

    async fn mount(server: SocketAddr, path: &str) -> Result<Self> {
        // A transaction id of an earlier connection would get its reply from the server's cache.
        let xid = Cell::new((cairn_env_real::clock::wall_ns() / 1000) as u32);
        let client = Self { tcp: Tcp::connect(server).await?, xid, dir: Handle::new() };
        Ok(Self { dir: client.call(Self::MOUNT, &[&path], &[]).await?.opaque()?.to_vec(), ..client })
    }

    async fn unmount(self) -> Result<()> {
        Ok(())
    }

    async fn create(&self, name: &str) -> Result<Handle> {
        self.call(Self::ACCESS, &[&self.dir, &DIRECTORY_RIGHTS], &[]).await?;
        let unchecked_with_mode = [0u32, 1, 0o644, 0, 0, 0, 0, 0];
        let mut reply = self.call(Self::CREATE, &[&self.dir, &name, &unchecked_with_mode], &[]).await?;
        ensure!(reply.u32()? == 1, "CREATE returned no file handle");
        Ok(reply.opaque()?.to_vec())
    }

    async fn open(&self, name: &str) -> Result<Handle> {
        let file = self.call(Self::LOOKUP, &[&self.dir, &name], &[]).await?.opaque()?.to_vec();
        self.call(Self::ACCESS, &[&file, &FILE_RIGHTS], &[]).await?;
        Ok(file)
    }

    async fn close(&self, _: Handle) -> Result<()> {
        Ok(())
    }

    async fn read(&self, file: &Handle, offset: u64, size: u32) -> Result<Vec<u8>> {
        let mut reply = self.call(Self::READ, &[file, &offset, &size], &[Self::AFTER]).await?;
        let [_size, _is_end] = reply.words()?;
        Ok(reply.opaque()?.to_vec())
    }

    async fn write(&self, file: &Handle, offset: u64, data: &[u8], is_stable: bool) -> Result<Verifier> {
        let asked = [data.len() as u32, 2 * u32::from(is_stable)];
        let mut reply = self.call(Self::WRITE, &[file, &offset, &asked, &data], &[Self::BEFORE, Self::AFTER]).await?;
        ensure!(reply.words()? >= asked, "a write is short, or less stable than was asked");
        Ok(reply.bytes()?)
    }

    async fn commit(&self, file: &Handle) -> Result<Verifier> {
        Ok(self.call(Self::COMMIT, &[file, &0u64, &0u32], &[Self::BEFORE, Self::AFTER]).await?.bytes()?)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        self.call(Self::ACCESS, &[&self.dir, &DIRECTORY_RIGHTS], &[]).await?;
        self.call(Self::LOOKUP, &[&self.dir, &name], &[]).await?;
        self.call(Self::REMOVE, &[&self.dir, &name], &[]).await.map(drop)
    }
}
