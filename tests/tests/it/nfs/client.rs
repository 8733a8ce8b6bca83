//! A small NFSv3 client that sends one call at a time.

use cairn_tests::process::HANGS;
use nfs3_types::mount::{dirpath, mountres3};
use nfs3_types::nfs3::*;
use nfs3_types::rpc::{RPC_VERSION_2, auth_unix, call_body, msg_body, opaque_auth, rpc_msg};
use nfs3_types::xdr_codec::{Opaque, Pack, Unpack};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU32, Ordering};

pub type Reply<T> = Result<T, nfsstat3>;

pub struct Client {
    stream: TcpStream,
    credentials: auth_unix,
    /// The transaction id of every call, instead of a new one for each.
    pub xid: Option<u32>,
}

pub fn at(dir: &nfs_fh3, name: &str) -> diropargs3<'static> {
    diropargs3 { dir: dir.clone(), name: name.as_bytes().to_vec().into() }
}

pub fn mode(mode: u32) -> sattr3 {
    sattr3 { mode: Nfs3Option::Some(mode), ..sattr3::default() }
}

impl Client {
    pub fn connect(port: u16, uid: u32, gids: &[u32]) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("connect");
        stream.set_read_timeout(Some(HANGS)).expect("set a timeout");
        Self {
            stream,
            credentials: auth_unix { uid, gid: uid, gids: gids.to_vec(), ..auth_unix::default() },
            xid: None,
        }
    }

    /// The accept status and the result of a call.
    pub fn rpc(&mut self, prog: u32, vers: u32, proc: u32, arguments: &impl Pack) -> (u32, Vec<u8>) {
        static NEXT: AtomicU32 = AtomicU32::new(1000);
        let xid = self.xid.unwrap_or_else(|| NEXT.fetch_add(1, Ordering::Relaxed));
        let cred = opaque_auth::auth_unix(&self.credentials);
        let verf = opaque_auth::default();
        let body = msg_body::CALL(call_body { rpcvers: RPC_VERSION_2, prog, vers, proc, cred, verf });
        let mut call = Vec::new();
        rpc_msg { xid, body }.pack(&mut call).and_then(|_| arguments.pack(&mut call)).expect("pack");
        // In two fragments.
        let (first, last) = call.split_at(12);
        let marks = [12u32.to_be_bytes(), ((1 << 31) | last.len() as u32).to_be_bytes()];
        self.stream.write_all(&[&marks[0][..], first, &marks[1][..], last].concat()).expect("send");
        let mut word = || u32::unpack(&mut self.stream).expect("a reply").0;
        let [mark, answered, kind, denied, _, _, status] = [(); 7].map(|()| word());
        assert_eq!((answered, kind, denied), (xid, 1, 0));
        let mut result = vec![0; (mark & !(1 << 31)) as usize - 24];
        self.stream.read_exact(&mut result).expect("a result");
        (status, result)
    }

    /// Calls a procedure, again while the server says so. The result must decode completely, also after a failure.
    pub fn call<T: Unpack, E: Unpack>(&mut self, procedure: u32, arguments: &impl Pack) -> Reply<T> {
        cairn_tests::process::poll("the server has time", HANGS, || {
            let (status, bytes) = self.rpc(PROGRAM, 3, procedure, arguments);
            assert_eq!(status, 0, "procedure {procedure}");
            let mut rest = &bytes[..];
            let (result, _) = Nfs3Result::<T, E>::unpack(&mut rest).expect("a well-formed result");
            assert!(rest.is_empty(), "procedure {procedure}: {} bytes follow the result", rest.len());
            match result {
                Nfs3Result::Ok(result) => Some(Ok(result)),
                Nfs3Result::Err((nfsstat3::NFS3ERR_JUKEBOX, _)) => None,
                Nfs3Result::Err((status, _)) => Some(Err(status)),
            }
        })
    }

    pub fn mount(&mut self, path: &str) -> Result<nfs_fh3, u32> {
        let (_, bytes) = self.rpc(nfs3_types::mount::PROGRAM, 3, 1, &dirpath(Opaque::borrowed(path.as_bytes())));
        match mountres3::unpack(&mut &bytes[..]).expect("a well-formed result").0 {
            mountres3::Ok(mounted) => Ok(nfs_fh3 { data: Opaque::owned(mounted.fhandle.0.to_vec()) }),
            mountres3::Err(status) => Err(status as u32),
        }
    }

    pub fn getattr(&mut self, object: &nfs_fh3) -> Reply<fattr3> {
        self.call::<fattr3, nfs3_types::xdr_codec::Void>(1, object)
    }

    pub fn setattr(&mut self, object: &nfs_fh3, new_attributes: sattr3) -> Reply<()> {
        let arguments = SETATTR3args { object: object.clone(), new_attributes, guard: Nfs3Option::None };
        self.call::<SETATTR3resok, SETATTR3resfail>(2, &arguments).map(drop)
    }

    pub fn lookup(&mut self, dir: &nfs_fh3, name: &str) -> Reply<nfs_fh3> {
        self.call::<LOOKUP3resok, LOOKUP3resfail>(3, &at(dir, name)).map(|found| found.object)
    }

    pub fn access(&mut self, object: &nfs_fh3) -> Reply<u32> {
        let arguments = ACCESS3args { object: object.clone(), access: 63 };
        self.call::<ACCESS3resok, ACCESS3resfail>(4, &arguments).map(|granted| granted.access)
    }

    pub fn read(&mut self, file: &nfs_fh3, offset: u64, count: u32) -> Reply<(Vec<u8>, bool)> {
        let read =
            self.call::<READ3resok<'static>, READ3resfail>(6, &READ3args { file: file.clone(), offset, count })?;
        Ok((read.data.into_owned(), read.eof))
    }

    pub fn write(&mut self, file: &nfs_fh3, offset: u64, data: &[u8]) -> Reply<writeverf3> {
        let file = file.clone();
        let count = data.len() as u32;
        let stable = stable_how::UNSTABLE;
        let arguments = WRITE3args { file, offset, count, stable, data: Opaque::borrowed(data) };
        let written = self.call::<WRITE3resok, WRITE3resfail>(7, &arguments)?;
        assert_eq!((written.count, written.committed), (count, stable));
        Ok(written.verf)
    }

    /// For CREATE, MKDIR, SYMLINK and MKNOD.
    pub fn make(&mut self, procedure: u32, arguments: &impl Pack) -> Reply<nfs_fh3> {
        self.call::<CREATE3resok, CREATE3resfail>(procedure, arguments).map(|made| made.obj.unwrap())
    }

    pub fn create(&mut self, dir: &nfs_fh3, name: &str, bits: u32) -> Reply<nfs_fh3> {
        self.make(8, &CREATE3args { where_: at(dir, name), how: createhow3::GUARDED(mode(bits)) })
    }

    pub fn mkdir(&mut self, dir: &nfs_fh3, name: &str, bits: u32) -> Reply<nfs_fh3> {
        self.make(9, &MKDIR3args { where_: at(dir, name), attributes: mode(bits) })
    }

    pub fn remove(&mut self, dir: &nfs_fh3, name: &str) -> Reply<()> {
        self.call::<REMOVE3resok, REMOVE3resfail>(12, &at(dir, name)).map(drop)
    }

    pub fn rename(&mut self, from: diropargs3<'_>, to: diropargs3<'_>) -> Reply<()> {
        self.call::<RENAME3resok, RENAME3resfail>(14, &RENAME3args { from, to }).map(drop)
    }

    /// The sorted names of a directory, read in small pages.
    pub fn names(&mut self, dir: &nfs_fh3) -> Reply<Vec<String>> {
        let mut names = Vec::new();
        let mut cookie = 0;
        loop {
            let dir = dir.clone();
            let cookieverf = cookieverf3::default();
            let arguments = READDIRPLUS3args { dir, cookie, cookieverf, dircount: 600, maxcount: 600 };
            let page = self.call::<READDIRPLUS3resok<'static>, READDIRPLUS3resfail>(17, &arguments)?;
            assert!(page.packed_size() + 4 <= 600);
            for entry in page.reply.entries.0 {
                names.push(String::from_utf8_lossy(entry.name.as_ref()).into_owned());
                cookie = entry.cookie;
            }
            if page.reply.eof {
                names.sort();
                return Ok(names);
            }
        }
    }

    pub fn commit(&mut self, file: &nfs_fh3) -> Reply<writeverf3> {
        let arguments = COMMIT3args { file: file.clone(), offset: 0, count: 0 };
        self.call::<COMMIT3resok, COMMIT3resfail>(21, &arguments).map(|committed| committed.verf)
    }
}
