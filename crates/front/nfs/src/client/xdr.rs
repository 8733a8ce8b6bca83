//! Calls and replies as bytes (RFC 4506, RFC 5531 and RFC 5662).

use super::{Error, Result};

// From RFC 5531.
pub(super) const RPC_VERSION: u32 = 2;
pub(super) const CALL: u32 = 0;
pub(super) const REPLY: u32 = 1;
pub(super) const MSG_ACCEPTED: u32 = 0;
pub(super) const SUCCESS: u32 = 0;
pub(super) const AUTH_NONE: u32 = 0;
pub(super) const AUTH_SYS: u32 = 1;

// From RFC 8881.
const NFS4_PROGRAM: u32 = 100_003;
const NFS_V4: u32 = 4;
const NFSPROC4_COMPOUND: u32 = 1;

/// A value with an XDR encoding. A byte array has a fixed length; a byte slice or a string is sent with its length.
pub trait Encode {
    fn encode(&self, bytes: &mut Vec<u8>);
}

impl Encode for u32 {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.to_be_bytes());
    }
}

impl Encode for u64 {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.to_be_bytes());
    }
}

impl Encode for bool {
    fn encode(&self, bytes: &mut Vec<u8>) {
        u32::from(*self).encode(bytes);
    }
}

impl<const N: usize> Encode for [u8; N] {
    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self);
    }
}

impl<const N: usize> Encode for [u32; N] {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.iter().for_each(|word| word.encode(bytes));
    }
}

impl Encode for &[u8] {
    fn encode(&self, bytes: &mut Vec<u8>) {
        // The spare capacity takes the operations that follow large data, which is then copied only once.
        bytes.reserve(self.len() + 64);
        (self.len() as u32).encode(bytes);
        bytes.extend_from_slice(self);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
}

impl Encode for Vec<u8> {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.as_slice().encode(bytes);
    }
}

impl Encode for &str {
    fn encode(&self, bytes: &mut Vec<u8>) {
        self.as_bytes().encode(bytes);
    }
}

/// An RPC call of any program, with `AUTH_SYS`.
#[derive(Clone, Debug)]
pub struct Call(pub Vec<u8>);

impl Call {
    /// The caller's group has the number of the user.
    pub fn new(xid: u32, [program, version, procedure]: [u32; 3], uid: u32) -> Self {
        let header = [xid, CALL, RPC_VERSION, program, version, procedure];
        // The size of the body, the stamp, an empty host name, the user, the group, and no further groups.
        let credential = [AUTH_SYS, 20, 0, 0, uid, uid, 0];
        let verifier = [AUTH_NONE, 0];
        Self(Vec::new()).with(&[&header, &credential, &verifier])
    }

    pub fn with(mut self, values: &[&dyn Encode]) -> Self {
        values.iter().for_each(|value| value.encode(&mut self.0));
        self
    }
}

/// A call of the procedure COMPOUND.
#[derive(Clone, Debug)]
pub struct Compound {
    pub call: Call,
    /// The offset of the number of operations.
    pub(super) count_offset: usize,
    count: u32,
}

impl Compound {
    pub fn new(xid: u32, uid: u32, minor_version: u32) -> Self {
        let call = Call::new(xid, [NFS4_PROGRAM, NFS_V4, NFSPROC4_COMPOUND], uid).with(&[&"", &minor_version, &0u32]);
        Self { count_offset: call.0.len() - 4, call, count: 0 }
    }

    pub fn op(mut self, code: u32, arguments: &[&dyn Encode]) -> Self {
        self.count += 1;
        self.call.0[self.count_offset..][..4].copy_from_slice(&self.count.to_be_bytes());
        self.with(&[&code]).with(arguments)
    }

    /// Appends arguments to the last operation.
    pub fn with(self, arguments: &[&dyn Encode]) -> Self {
        Self { call: self.call.with(arguments), ..self }
    }
}

/// A received record, which is read from front to back.
#[derive(Debug)]
pub struct Reply {
    record: Vec<u8>,
    offset: usize,
    /// The status of a compound as a whole.
    pub status: u32,
}

impl Reply {
    pub(super) fn new(record: Vec<u8>) -> Self {
        Self { record, offset: 0, status: 0 }
    }

    /// Reads the RPC header.
    pub fn accepted(record: Vec<u8>) -> Result<Self> {
        let mut reply = Self::new(record);
        let [_xid, REPLY, reply_stat, reason] = reply.words()? else {
            return Err(Error::Malformed("the type of message"));
        };
        if reply_stat != MSG_ACCEPTED {
            return Err(Error::Denied { reason, detail: reply.u32()? });
        }
        reply.opaque()?;
        match reply.u32()? {
            SUCCESS => Ok(reply),
            status => Err(Error::NotAccepted(status)),
        }
    }

    /// Reads up to the first result of a compound.
    pub fn compound(record: Vec<u8>) -> Result<Self> {
        let mut reply = Self::accepted(record)?;
        reply.status = reply.u32()?;
        reply.opaque()?;
        if reply.u32()? == 0 && reply.status != 0 { Err(Error::Status(reply.status)) } else { Ok(reply) }
    }

    /// Reads the code and the status of the next result. What follows a failure can still be read.
    pub fn op(&mut self, code: u32) -> Result<&mut Self> {
        match self.words()? {
            [found, _] if found != code => Err(Error::Malformed("the result of another operation")),
            [_, 0] => Ok(self),
            [_, status] if status == self.status => Err(Error::Status(status)),
            _ => Err(Error::Malformed("the status of the compound is not that of its last operation")),
        }
    }

    pub fn take(&mut self, size: usize) -> Result<&[u8]> {
        let taken = self.record[self.offset..].get(..size).ok_or(Error::Malformed("it ends early"))?;
        self.offset += size;
        Ok(taken)
    }

    pub fn bytes<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("N bytes were taken"))
    }

    pub fn u32(&mut self) -> Result<u32> {
        self.bytes().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Result<u64> {
        self.bytes().map(u64::from_be_bytes)
    }

    pub fn words<const N: usize>(&mut self) -> Result<[u32; N]> {
        let (words, _) = self.take(4 * N)?.as_chunks();
        Ok(std::array::from_fn(|index| u32::from_be_bytes(words[index])))
    }

    /// Words that are preceded by their number, such as a bitmap.
    pub fn list(&mut self) -> Result<Vec<u32>> {
        (0..self.u32()?).map(|_| self.u32()).collect()
    }

    pub fn opaque(&mut self) -> Result<&[u8]> {
        let size = self.u32()? as usize;
        Ok(&self.take(size.next_multiple_of(4))?[..size])
    }

    /// Returns `value` if everything has been read.
    pub fn end<T>(&self, value: T) -> Result<T> {
        if self.offset == self.record.len() { Ok(value) } else { Err(Error::Malformed("bytes follow the last result")) }
    }
}
