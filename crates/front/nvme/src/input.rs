//! The receive buffer of a connection.

use cairn_nvme_proto::limits::RECEIVE_BUFFER_MIN;
use std::cell::Cell;

/// Size for a queue that is idle, is not connected, or is an admin queue.
const SMALL_SIZE: usize = 4 << 10;
/// Size for an I/O queue: one read takes in about 64 writes of 4 KiB.
const LARGE_SIZE: usize = 256 << 10;

const _: () = assert!(SMALL_SIZE >= 2 * RECEIVE_BUFFER_MIN, "the session must always be able to proceed");

/// The large buffer that the I/O queues of a server use in turn. One for each would take gigabytes.
#[derive(Default)]
pub(crate) struct SpareBuffer(Cell<Option<Vec<u8>>>);

/// Bytes received and not yet taken by the session.
pub(crate) struct Input {
    bytes: Vec<u8>,
    /// Its own buffer, while `bytes` is a large one.
    small: Option<Vec<u8>>,
    start: usize,
    end: usize,
}

impl Input {
    pub fn new() -> Self {
        Self { bytes: vec![0; SMALL_SIZE], small: None, start: 0, end: 0 }
    }

    pub fn enlarge(&mut self, spare: &SpareBuffer) {
        if self.small.is_none() {
            let large = spare.0.take().unwrap_or_else(|| vec![0; LARGE_SIZE]);
            self.small = Some(self.move_into(large));
        }
    }

    /// Gives the large buffer back, unless it holds more than the start of a header.
    pub fn shrink(&mut self, spare: &SpareBuffer) {
        if self.bytes().len() <= RECEIVE_BUFFER_MIN
            && let Some(small) = self.small.take()
        {
            spare.0.set(Some(self.move_into(small)));
        }
    }

    /// Returns the previous buffer.
    fn move_into(&mut self, mut buffer: Vec<u8>) -> Vec<u8> {
        let size = self.bytes().len();
        buffer[..size].copy_from_slice(self.bytes());
        self.start = 0;
        self.end = size;
        std::mem::replace(&mut self.bytes, buffer)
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
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }

    /// `count` bytes were put into [`Input::space`].
    pub fn filled(&mut self, count: usize) {
        self.end += count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_share_the_large_buffer_and_keep_their_own_bytes() {
        let spare = SpareBuffer::default();
        let receive = |bytes: &[u8]| {
            let mut input = Input::new();
            input.enlarge(&spare);
            input.space()[..bytes.len()].copy_from_slice(bytes);
            input.filled(bytes.len());
            input.keep(bytes.len() - 1);
            input.shrink(&spare);
            input
        };
        let mut idle = receive(b"abc");
        let backlogged = receive(&[7; 9000]);
        assert_eq!(idle.bytes.len(), SMALL_SIZE);
        idle.enlarge(&spare);
        assert_eq!(idle.bytes(), b"bc");
        assert_eq!(backlogged.bytes(), [7; 8999]);
    }
}
