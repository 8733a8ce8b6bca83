//! Calls between S3 gateways and their replies. These contain the records of a shard's index.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_objects::Error;
use cairn_objects::model::{Condition, Object, Part, Versioning};
use cairn_objects::protocol::{self, Blob, Call, KeyRequest, Piece, Reply, Request, decode, encode};

pub const TARGET: Target = Target {
    name: "s3_call",
    covers: "calls between S3 gateways, their replies, and the records of objects and parts",
    entry: "cairn_objects::protocol::decode",
    shape: Shape::Bytes,
    bound: Bound { base: 4 << 20, factor: 512, why: "an entry of a listing takes 4 bytes and decodes to about 300" },
    run,
    seal: unsealed,
    seeds,
};

fn run(bytes: &[u8]) {
    survives::<Call>(bytes);
    survives::<Result<Reply, Error>>(bytes);
}

fn survives<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: &[u8]) {
    if let Ok(value) = measured(bytes.len(), || decode::<T>(bytes)) {
        let again = encode(&value);
        assert_eq!(decode::<T>(&again).map(|value| encode(&value)), Ok(again), "a message survives the trip");
    }
}

fn seeds() -> Seeds {
    let object = Box::new(Object { size: 5, etag: "e".to_owned(), body: 7, ..Object::default() });
    let at = protocol::Target { bucket: 1, epoch: 1, versioning: Versioning::Enabled, key: "a/b".to_owned() };
    let request = Request::Key(at, KeyRequest::Put { object: object.clone(), condition: Condition::default() });
    let piece = Some(Piece { blob: Blob { body: 7, nonce: 0 }, number: 0, sums: vec![9] });
    let reply = Ok::<_, Error>(Reply::Object(object, vec![Part::default()], Some("hello".into())));
    vec![seed("put", encode(&Call { shard: 1, request, piece })), seed("object", encode(&reply))]
}
