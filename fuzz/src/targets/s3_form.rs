//! HTML forms that upload an object. They are read before their signature is checked.

use crate::alloc::measured;
use crate::{Bound, Seeds, Shape, Target, seed, unsealed};
use cairn_s3::request::form::read_in_steps;

pub const TARGET: Target = Target {
    name: "s3_form",
    covers: "the content type and the fields of an S3 form upload",
    entry: "cairn_s3::request::form::FormReader::decode",
    shape: Shape::Text,
    bound: Bound { base: 512 << 10, factor: 8, why: "a key can repeat the name of the file a hundred times" },
    run,
    seal: unsealed,
    seeds,
};

/// The first line is the content type, and the rest is the body.
fn run(bytes: &[u8]) {
    let (kind, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1));
    let kind = String::from_utf8_lossy(kind);
    let whole = measured(bytes.len(), || read_in_steps(kind.trim_end(), body, usize::MAX));
    assert_eq!(read_in_steps(kind.trim_end(), body, 7), whole, "a form does not depend on how it arrives");
}

fn seeds() -> Seeds {
    let field =
        |name: &str, value: &str| format!("--b\r\nContent-Disposition: form-data; name={name}\r\n\r\n{value}\r\n");
    let fields = [("\"key\"", "a/${filename}"), ("\"acl\"", "private"), ("\"file\"; filename=\"f\"", "body")];
    let body = fields.map(|(name, value)| field(name, value)).concat();
    vec![seed("upload", format!("multipart/form-data; boundary=b\n{body}--b--\r\n").into_bytes())]
}
