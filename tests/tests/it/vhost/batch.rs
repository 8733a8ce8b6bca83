//! Several small requests in flight at once.

use super::{Driver, NONE};

const BLOCK: usize = 4096;

impl Driver {
    /// Submits all requests together, and returns their data. One with data writes its block, and any other reads it.
    pub fn batch(&mut self, requests: &[(usize, Option<Vec<u8>>)]) -> Vec<Vec<u8>> {
        let size = requests.len() * BLOCK;
        for (buffer, (_, data)) in self.bytes(size).chunks_mut(BLOCK).zip(requests) {
            buffer.copy_from_slice(data.as_deref().unwrap_or(&[0xee; BLOCK]));
        }
        for (index, (block, data)) in requests.iter().enumerate() {
            let offset = (block * BLOCK) as u64;
            let buffer = (self.buffer.addr + index * BLOCK) as *mut u8;
            match data {
                Some(_) => self.queues[0].write(offset, buffer, BLOCK, 0, NONE),
                None => self.queues[0].read(offset, buffer, BLOCK, 0, NONE),
            }
        }
        assert_eq!(self.finish(0, requests.len()), 0);
        self.bytes(size).chunks(BLOCK).map(<[u8]>::to_vec).collect()
    }
}
