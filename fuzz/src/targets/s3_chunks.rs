//! `aws-chunked` bodies, and the ranges and dates in the headers of S3 requests.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_s3::request::chunks::{Chunks, Trailers};
use cairn_s3::request::syntax;

pub const TARGET: Target = Target {
    name: "s3_chunks",
    covers: "the chunks and trailers of an S3 upload, and range and date headers",
    entry: "cairn_s3::request::chunks::Chunks::decode",
    shape: Shape::Text,
    bound: Bound { base: 64 << 10, factor: 6, why: "the input and the decoded data" },
    run,
    seal: unsealed,
    seeds,
};

fn decode(body: &[u8], step: usize) -> Option<(Vec<u8>, Trailers)> {
    let mut chunks = Chunks::default();
    let mut all = Vec::new();
    for bytes in body.chunks(step) {
        let mut input = bytes.to_vec().into();
        while let Some(data) = chunks.decode(&mut input).ok()? {
            all.extend_from_slice(&data);
        }
    }
    Some((all, chunks.finish().ok()?))
}

fn run(bytes: &[u8]) {
    let whole = measured(bytes.len(), || decode(bytes, usize::MAX));
    assert_eq!(decode(bytes, 7), whole, "a body does not depend on how it arrives");
    let text = String::from_utf8_lossy(bytes);
    assert!(syntax::range(&text, 100).is_none_or(|it| it.start <= it.end && it.end <= 100), "a range is in its object");
    syntax::date(&text);
}

fn seeds() -> Seeds {
    vec![
        seed("trailer", "3\r\nabc\r\n0\r\nx-amz-checksum-crc32:NSRBwg==\r\n\r\n".into()),
        seed("range", "bytes=10-200".into()),
        seed("date", "Sun, 06 Nov 1994 08:49:37 GMT".into()),
    ]
}
