//! The receive buffer of a connection.

use cairn_nvme_proto::limits::RECEIVE_BUFFER_MIN;

/// Size for a queue that is not connected, or is an admin queue.
const SMALL_SIZE: usize = 4 << 10;
/// Size for an I/O queue: one read takes in about 64 writes of 4 KiB.
const LARGE_SIZE: usize = 256 << 10;

const _: () = assert!(SMALL_SIZE >= 2 * RECEIVE_BUFFER_MIN, "the session must always be able to proceed");

/// Bytes received and not yet taken by the session.
pub(crate) struct Input {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Input {
    pub fn new() -> Self {
        Self { bytes: vec![0; SMALL_SIZE], start: 0, end: 0 }
    }

    pub fn enlarge(&mut self) {
        self.bytes.resize(LARGE_SIZE, 0);
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Drops all but the last `count` bytes.
    pub fn keep(&mut self, count: usize) {
        (self.start, self.end) = if count == 0 { (0, 0) } else { (self.end - count, self.end) };
    }

    /// Where the next bytes go; empty when the buffer is full.
    pub fn space(&mut self) -> &mut [u8] {
        if self.start > 0 && self.end - self.start <= RECEIVE_BUFFER_MIN {
            self.bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        &mut self.bytes[self.end..]
    }

    /// `count` bytes were put into [`Input::space`].
    pub fn filled(&mut self, count: usize) {
        self.end += count;
    }
}
