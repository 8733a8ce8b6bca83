//! Connections go from one server to another.

use crate::client::{Client, WRITE};
use crate::device::{Answers, MemDevice};
use crate::{Fixture, on_one_thread};
use cairn_handover::Descriptors;
use cairn_nbd::DetachError;

fn write_request(cookie: u8) -> Vec<u8> {
    [Client::request(WRITE, 0, cookie.into(), u64::from(cookie) * 8, 8), vec![cookie; 8]].concat()
}

#[test]
fn each_request_is_answered_once_wherever_the_stream_is_when_the_pause_begins() {
    let stream = [write_request(1), write_request(2), write_request(3)].concat();
    let request_size = stream.len() / 3;
    for cut in request_size..2 * request_size {
        on_one_thread(async {
            let old = Fixture::start(MemDevice::new(4096)).await;
            let new = Fixture::start(MemDevice::new(4096)).await;
            let mut client = Client::connect(&old.socket, "disk").await.unwrap();
            client.send(&stream[..cut]).await;
            assert_eq!(client.reply().await.unwrap(), (0, 1));
            let (detached, ()) = tokio::join!(biased; old.server.detach(false), client.send(&stream[cut..]));
            let mut descriptors = Descriptors::default();
            let state = detached.unwrap().remove(0).store(&mut descriptors);
            new.server.adopt(&state, &descriptors).unwrap();
            assert_eq!(client.reply().await.unwrap(), (0, 2));
            assert_eq!(client.reply().await.unwrap(), (0, 3));
            let second_at_old = if cut > request_size { 2 } else { 0 };
            assert_eq!(old.device.durable(8, 24), [[1; 8], [second_at_old; 8], [0; 8]].concat(), "cut at {cut}");
            assert_eq!(client.read(8, 24).await, [[0; 8], [2 - second_at_old; 8], [3; 8]].concat(), "cut at {cut}");
        });
    }
}

#[test]
fn a_server_whose_client_stalls_within_a_request_goes_on_serving() {
    on_one_thread(async {
        let fixture = Fixture::start(MemDevice::new(4096).answering(Answers::Later)).await;
        let mut client = Client::connect(&fixture.socket, "disk").await.unwrap();
        let stream = [write_request(1), write_request(2)].concat();
        let (begun, rest) = stream.split_at(stream.len() - 1);
        client.send(begun).await;
        assert_eq!(client.reply().await.unwrap(), (0, 1));
        assert!(matches!(fixture.server.detach(false).await, Err(DetachError::Busy)));
        client.send(rest).await;
        assert_eq!(client.reply().await.unwrap(), (0, 2));
        assert_eq!(Client::connect(&fixture.socket, "disk").await.unwrap().read(16, 8).await, [2; 8]);
    });
}
