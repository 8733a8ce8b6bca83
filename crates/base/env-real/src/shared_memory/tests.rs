//! The rings by themselves. Links on rings are tested in `tests/it/rings.rs`.

use super::*;
use cairn_stdx::Rng;
use std::sync::mpsc;
use std::time::Duration;

fn pair() -> [Rings; 2] {
    let [(left, left_fd), (right, right_fd)] = [(); 2].map(|()| OwnRegion::create().unwrap());
    [(left, right_fd), (right, left_fd)].map(|(own, fd)| Rings::new(own, PeerRegion::map(fd).unwrap()))
}

/// As if `index` bytes had gone each way.
fn pair_at(index: u32) -> [Rings; 2] {
    pair().map(|mut rings| {
        [rings.written, rings.read, rings.peer_written, rings.peer_read] = [index; 4];
        rings.waits = [u32::MAX - 1; 2];
        [Word::Written, Word::Read].into_iter().for_each(|word| rings.own.store(word, index));
        rings
    })
}

fn write(rings: &mut Rings, bytes: &[u8]) -> usize {
    let (head, tail) = bytes.split_at(bytes.len() / 3);
    rings.write(&[IoSlice::new(head), IoSlice::new(tail)]).unwrap()
}

fn fill(rings: &mut Rings) -> usize {
    std::iter::repeat_with(|| write(rings, &[1; 100_000])).take_while(|count| *count > 0).sum()
}

#[test]
fn bytes_keep_their_order_around_the_end_of_the_ring_and_of_the_indexes() {
    let [mut writer, mut reader] = pair_at(u32::MAX - 700_000);
    let mut rng = Rng::new(1);
    let mut sent = vec![0; 5 * CAPACITY];
    let mut received = vec![0; 5 * CAPACITY];
    rng.fill(&mut sent);
    let mut written = 0;
    let mut read = 0;
    while read < sent.len() {
        let len = rng.below(200_000) as usize;
        if rng.chance(3, 5) {
            written += write(&mut writer, &sent[written..sent.len().min(written + len)]);
        } else {
            read += reader.read(&mut received[read..sent.len().min(read + len)]).unwrap();
        }
    }
    assert!(received == sent);
    assert_eq!(fill(&mut writer), CAPACITY);
}

#[test]
fn a_doorbell_is_owed_once_and_only_to_a_side_that_sleeps() {
    let [mut writer, mut reader] = pair_at(0);
    for _ in 0..3 {
        assert!(reader.ask_for_doorbell(Wait::Data));
        write(&mut writer, b"ab");
        assert_eq!([Wait::Room, Wait::Data, Wait::Data].map(|wait| writer.owes_doorbell(wait)), [false, true, false]);
        assert!(!reader.ask_for_doorbell(Wait::Data), "there is data");
        reader.cancel_doorbell(Wait::Data);
        assert!(!writer.owes_doorbell(Wait::Data));
        assert_eq!(reader.read(&mut [0; 9]), Ok(2));
    }
    fill(&mut writer);
    assert!(writer.ask_for_doorbell(Wait::Room));
    assert_eq!(reader.read(&mut [0]), Ok(1));
    assert!(reader.owes_doorbell(Wait::Room) && writer.is_ready(Wait::Room));
    assert_eq!([1, 1].map(|count| writer.count_doorbells(count)), [Ok(()), Err(RingError::Doorbells)]);
}

#[test]
fn an_index_that_goes_back_or_too_far_breaks_the_rings_for_good() {
    let start = u32::MAX - 4;
    let full = CAPACITY as u32 + 10;
    let honest = 10;
    for (word, wait, step) in [
        (Word::Written, Wait::Data, 9),
        (Word::Written, Wait::Data, full + 1),
        (Word::Read, Wait::Room, 9),
        (Word::Read, Wait::Room, 11),
    ] {
        let [mut peer, mut rings] = pair_at(start);
        assert_eq!([write(&mut peer, &[1; 10]), write(&mut rings, &[2; 10])], [10, 10]);
        assert_eq!([peer.read(&mut [0; 10]), rings.read(&mut [0; 10])], [Ok(10), Ok(10)]);
        assert_eq!(rings.available(Wait::Room), Ok(CAPACITY));
        peer.own.store(word, start.wrapping_add(step));
        assert!(rings.is_ready(wait), "{word:?} at {step}");
        peer.own.store(word, start.wrapping_add(honest));
        assert!(matches!(rings.read(&mut [0]), Err(RingError::Index { .. })) && rings.write(&[]).is_err());
    }
}

/// A side that sleeps on a channel whenever it cannot go on.
struct Sleeper {
    rings: Rings,
    doorbell: mpsc::Receiver<()>,
    peer: mpsc::Sender<()>,
}

impl Sleeper {
    fn transfer(&mut self, wait: Wait, mut bytes: &mut [u8]) {
        while !bytes.is_empty() {
            let (count, awaited) = match wait {
                Wait::Room => (write(&mut self.rings, bytes), Wait::Data),
                Wait::Data => (self.rings.read(bytes).unwrap(), Wait::Room),
            };
            bytes = &mut bytes[count..];
            if count > 0 && self.rings.owes_doorbell(awaited) {
                let _ = self.peer.send(());
            }
            // Old doorbells are taken first, so that they cannot stand in for a lost one.
            if count == 0 && self.doorbell.try_recv().is_err() && self.rings.ask_for_doorbell(wait) {
                self.doorbell.recv_timeout(Duration::from_secs(120)).expect("a wake-up was lost");
            }
        }
    }
}

#[test]
fn two_threads_that_sleep_whenever_they_can_lose_no_wake_up() {
    let [left, right] = pair();
    let [(to_left, at_left), (to_right, at_right)] = [(); 2].map(|()| mpsc::channel());
    let mut caller = Sleeper { rings: left, doorbell: at_left, peer: to_right };
    let mut echo = Sleeper { rings: right, doorbell: at_right, peer: to_left };
    let sizes = || (0..3000).map(|round| if round % 200 == 0 { 2 * CAPACITY + round } else { 1 + round % 50 });
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for mut bytes in sizes().map(|size| vec![0; size]) {
                echo.transfer(Wait::Data, &mut bytes);
                echo.transfer(Wait::Room, &mut bytes);
            }
        });
        let mut rng = Rng::new(2);
        for size in sizes() {
            let mut sent = vec![0; size];
            let mut received = vec![0; size];
            rng.fill(&mut sent);
            caller.transfer(Wait::Room, &mut sent);
            caller.transfer(Wait::Data, &mut received);
            assert!(received == sent);
        }
    });
}
