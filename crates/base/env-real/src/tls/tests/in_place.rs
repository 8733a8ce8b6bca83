//! Payloads that are sealed in their own buffers.

use super::*;
use crate::tls::in_place::InPlace;
use cairn_env::{Buf, BufMut, Output};

#[test]
fn rustls_reads_a_payload_that_is_sent_from_its_own_buffer_through_short_writes_and_key_updates() {
    let sizes = [1, 2, FULL, FULL + 1, FULL + 2, 8 * FULL, 8 * FULL + 1, 8 * FULL + 2, 15 * FULL + 1, 31 * FULL + 2];
    for (seed, Pair { mut sealer, mut peer, .. }) in (cairn_testkit::seed(1)..).zip(pairs()) {
        sealer.records_max = 40;
        let mut rng = Rng::new(seed);
        let mut records = Vec::new();
        for size in sizes.into_iter().chain([1 << 20]) {
            let data = random(size as u64, size);
            let payload = BufMut::copy_from(&data);
            let mut wire = Vec::new();
            let mut own_size = 0;
            let own = payload.as_ptr_range();
            let mut write = |slices: &[IoSlice<'_>]| {
                let mut room = *rng.choose(&[0, 1, 7, 5000, 100_000, 1 << 20]).unwrap();
                let before = wire.len();
                for slice in slices {
                    let taken = &slice[..room.min(slice.len())];
                    wire.extend_from_slice(taken);
                    own_size += if own.contains(&slice.as_ptr()) { taken.len() } else { 0 };
                    room -= taken.len();
                }
                Some(wire.len() - before).filter(|size| *size > 0).ok_or(io::ErrorKind::WouldBlock.into())
            };
            let mut in_place = InPlace::new(seal(&mut sealer, b"head", 4), payload, &mut sealer);
            while let Err(error) = in_place.send(&mut sealer, &mut write) {
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
            }
            assert!(peer.receive(&wire) == [b"head", &data[..]].concat(), "{size} bytes");
            assert_eq!(own_size, size - 1);
            records.extend(record_sizes(&wire));
        }
        let by_key: Vec<_> = records.split_inclusive(|size| *size == 5 + OVERHEAD_SIZE).map(<[_]>::len).collect();
        assert!(by_key.len() >= 5 && by_key.iter().all(|count| *count <= 40), "{by_key:?}");
    }
}

#[test]
fn only_large_payloads_without_another_owner_are_sealed_in_place_and_all_keep_their_order() {
    // The size of a piece, and whether it is shared.
    let pieces =
        [(1 << 20, false), (1 << 20, true), (256 << 10, false), (300_001, false), (4096, false), (2 << 20, false)];
    for Pair { sealer, mut peer, .. } in pairs() {
        let test = async {
            let (near, mut far) = sockets().await;
            let (_receiving, write) = crate::tcp::split(near).unwrap();
            let write = WriteHalf::Tls(TlsWrite::new(write, sealer));
            let mut output = Output::default();
            let mut data = Vec::new();
            let mut kept = Vec::new();
            let mut wire = Vec::new();
            for (index, (size, is_shared)) in pieces.repeat(3).into_iter().enumerate() {
                let head = random(0, index % 4 * 100);
                let bytes = random(index as u64, size);
                let mut payload = [Buf::copy_from(&bytes)];
                kept.extend(is_shared.then(|| (payload[0].clone(), bytes.clone())));
                write.claim(&mut payload);
                output.put(&head);
                payload.into_iter().for_each(|piece| output.put_buf(piece, 0));
                data.extend([head, bytes].concat());
            }
            let send = async move {
                let mut write = write;
                while !output.is_empty() {
                    let mut slices = [IoSlice::new(&[]); 5];
                    let count = output.slices(&mut slices);
                    match write.try_write_vectored(&slices[..count]) {
                        Ok(size) => output.advance(size),
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => write.writable().await?,
                        Err(error) => return Err(error),
                    }
                }
                write.write_all(&[]).await
            };
            tokio::try_join!(send, far.read_to_end(&mut wire)).unwrap();
            assert!(peer.receive(&wire) == data);
            assert!(kept.iter().all(|(shared, bytes)| shared[..] == bytes[..]));
            let last_bytes = record_sizes(&wire).into_iter().filter(|size| *size == 1 + OVERHEAD_SIZE);
            assert_eq!(last_bytes.count(), 3 * 3, "each payload that was sealed in place ends with such a record");
        };
        crate::block_on_local(test).unwrap();
    }
}
