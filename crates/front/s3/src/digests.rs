//! `Content-MD5` and the `x-amz-checksum-*` headers: computed over a body, and compared with what the client sent.

use crate::call::header;
use crate::error::Result;
use cairn_objects::model::{Algorithm, Checksum, Object, Part};
pub use cairn_types::hex::encode as hex;
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use s3s::crypto::{Checksum as _, Md5, Sha1, Sha256};
use s3s::dto::{ChecksumAlgorithm, ChecksumType};

const PREFIX: &str = "x-amz-checksum-";
const ALGORITHMS: [(Algorithm, &str, &str); 5] = [
    (Algorithm::Crc32, "CRC32", "x-amz-checksum-crc32"),
    (Algorithm::Crc32c, "CRC32C", "x-amz-checksum-crc32c"),
    (Algorithm::Crc64Nvme, "CRC64NVME", "x-amz-checksum-crc64nvme"),
    (Algorithm::Sha1, "SHA1", "x-amz-checksum-sha1"),
    (Algorithm::Sha256, "SHA256", "x-amz-checksum-sha256"),
];

/// The field of a structure of `s3s` that holds checksums of an algorithm.
macro_rules! checksum_field {
    ($of:expr, $algorithm:expr) => {
        match $algorithm {
            cairn_objects::model::Algorithm::Crc32 => &mut $of.checksum_crc32,
            cairn_objects::model::Algorithm::Crc32c => &mut $of.checksum_crc32c,
            cairn_objects::model::Algorithm::Crc64Nvme => &mut $of.checksum_crc64nvme,
            cairn_objects::model::Algorithm::Sha1 => &mut $of.checksum_sha1,
            cairn_objects::model::Algorithm::Sha256 => &mut $of.checksum_sha256,
        }
    };
}

/// A structure of `s3s` with an optional checksum filled in.
macro_rules! with_checksum {
    ($value:expr, $checksum:expr) => {{
        let mut value = $value;
        if let Some(checksum) = &$checksum {
            *$crate::digests::checksum_field!(value, checksum.algorithm) = Some($crate::digests::text(checksum, 0));
        }
        value
    }};
}

pub(crate) use {checksum_field, with_checksum};

pub fn name(algorithm: Algorithm) -> &'static str {
    ALGORITHMS[algorithm as usize].1
}

pub fn header_name(algorithm: Algorithm) -> &'static str {
    ALGORITHMS[algorithm as usize].2
}

pub fn type_name(checksum: &Checksum) -> &'static str {
    if checksum.is_composite { "COMPOSITE" } else { "FULL_OBJECT" }
}

pub fn type_of(object: &Object) -> Option<ChecksumType> {
    object.checksum.as_ref().map(|checksum| ChecksumType::from_static(type_name(checksum)))
}

pub fn algorithm_of(object: &Object) -> Option<ChecksumAlgorithm> {
    object.checksum.as_ref().map(|checksum| ChecksumAlgorithm::from_static(name(checksum.algorithm)))
}

pub fn parse_algorithm(text: &str) -> Result<Algorithm> {
    let found = ALGORITHMS.iter().find(|(_, name, _)| name.eq_ignore_ascii_case(text));
    found.map(|it| it.0).ok_or_else(|| fail!(InvalidRequest, "the checksum algorithm `{text}` is not supported"))
}

pub fn algorithms() -> impl Iterator<Item = Algorithm> {
    ALGORITHMS.iter().map(|(algorithm, ..)| *algorithm)
}

/// Refuses a checksum that could not be verified.
pub fn refuse_unknown(headers: &HeaderMap) -> Result {
    let names = headers.keys().filter_map(|name| name.as_str().strip_prefix(PREFIX));
    names
        .filter(|name| !["algorithm", "mode", "type"].contains(name))
        .try_for_each(|name| parse_algorithm(name).map(drop))
}

/// A checksum as clients see it. A composite one ends with the number of parts, unless that is given as zero.
pub fn text(checksum: &Checksum, parts: u32) -> String {
    let text = base64_simd::STANDARD.encode_to_string(&checksum.digest);
    if checksum.is_composite && parts > 0 { format!("{text}-{parts}") } else { text }
}

/// The CRC of an algorithm, and its size in bytes.
pub fn crc_of(algorithm: Algorithm) -> Option<(CrcAlgorithm, usize)> {
    match algorithm {
        Algorithm::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
        Algorithm::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
        Algorithm::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
        Algorithm::Sha1 | Algorithm::Sha256 => None,
    }
}

enum Hasher {
    Crc(Box<crc_fast::Digest>, usize),
    Sha1(Sha1),
    Sha256(Sha256),
}

impl Hasher {
    fn new(algorithm: Algorithm) -> Self {
        match crc_of(algorithm) {
            Some((crc, size)) => Self::Crc(Box::new(crc_fast::Digest::new(crc)), size),
            None if algorithm == Algorithm::Sha1 => Self::Sha1(Sha1::new()),
            None => Self::Sha256(Sha256::new()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(digest, _) => digest.update(bytes),
            Self::Sha1(digest) => digest.update(bytes),
            Self::Sha256(digest) => digest.update(bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc(digest, size) => crc_fast::Digest::finalize(&digest).to_be_bytes()[8 - size..].to_vec(),
            Self::Sha1(digest) => digest.finalize().to_vec(),
            Self::Sha256(digest) => digest.finalize().to_vec(),
        }
    }
}

/// The digests of one body.
pub struct Digests {
    md5: Md5,
    expected_md5: Option<Vec<u8>>,
    hasher: Option<(Algorithm, Hasher)>,
    expected: Option<String>,
    is_in_trailer: bool,
}

impl Digests {
    /// Computes the checksum that the headers name, or else `required`. It is an error if they differ.
    pub fn new(headers: &HeaderMap, required: Option<Algorithm>) -> Result<Self> {
        let decode = |text: &hyper::header::HeaderValue| {
            let bytes = base64_simd::STANDARD.decode_to_vec(text.as_bytes()).ok().filter(|bytes| bytes.len() == 16);
            bytes.ok_or_else(|| fail!(InvalidDigest, "Content-MD5 is not a base64-encoded MD5 digest"))
        };
        let expected_md5 = headers.get("content-md5").map(decode).transpose()?;
        let trailer = header(headers, "x-amz-trailer").map(str::to_ascii_lowercase);
        let mut sent =
            ALGORITHMS.iter().filter(|(.., name)| headers.contains_key(*name) || trailer.as_deref() == Some(name));
        let first = sent.next().map(|it| it.0);
        let second = sent.next();
        let named = header(headers, "x-amz-sdk-checksum-algorithm").map(parse_algorithm).transpose()?;
        let in_form = header(headers, "x-amz-checksum-algorithm").and_then(|text| parse_algorithm(text).ok());
        let algorithm = first.or(named).or(required).or(in_form);
        if second.is_some()
            || required.is_some_and(|it| Some(it) != algorithm)
            || (trailer.is_some() && trailer.as_deref() != first.map(header_name))
        {
            return Err(fail!(
                InvalidRequest,
                "a request has one supported checksum, with the algorithm of its upload"
            ));
        }
        Ok(Self {
            md5: Md5::new(),
            expected_md5,
            hasher: algorithm.map(|it| (it, Hasher::new(it))),
            expected: first
                .and_then(|it| headers.get(header_name(it)))
                .map(|it| String::from_utf8_lossy(it.as_bytes()).into()),
            is_in_trailer: trailer.is_some(),
        })
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        self.hasher.iter_mut().for_each(|(_, hasher)| hasher.update(bytes));
    }

    /// The MD5 digest and the checksum, if they are what the client announced.
    pub fn finish(self, trailers: &[(String, String)]) -> Result<([u8; 16], Option<Checksum>)> {
        let md5 = self.md5.finalize();
        if self.expected_md5.is_some_and(|expected| expected != md5) {
            return Err(fail!(BadDigest, "the body does not match Content-MD5"));
        }
        let computed = self.hasher.as_ref().map(|(algorithm, _)| header_name(*algorithm));
        let is_digest = |name: &str| name.starts_with(PREFIX) || name == "content-md5";
        if let Some((name, _)) = trailers.iter().find(|(name, _)| is_digest(name) && Some(&**name) != computed) {
            return Err(fail!(InvalidRequest, "the trailer {name} was not announced in x-amz-trailer"));
        }
        let Some((algorithm, hasher)) = self.hasher else { return Ok((md5, None)) };
        let checksum = Checksum { algorithm, is_composite: false, digest: hasher.finish() };
        let name = header_name(algorithm);
        let trailing: Vec<_> = trailers.iter().filter(|(it, _)| it == name).map(|(_, value)| value).collect();
        if self.is_in_trailer && trailing.is_empty() {
            return Err(fail!(IncompleteBody, "the trailer {name} is missing"));
        }
        if self.expected.iter().chain(trailing).any(|expected| *expected != text(&checksum, 0)) {
            return Err(fail!(BadDigest, "the body does not match {name}"));
        }
        Ok((md5, Some(checksum)))
    }
}

/// The ETag and checksum of an object with these parts. `wanted` is the empty checksum of its upload.
pub fn of_parts(parts: &[Part], wanted: Option<&Checksum>) -> (String, Option<Checksum>) {
    let md5 = Md5::checksum(&parts.iter().flat_map(|part| part.md5).collect::<Vec<u8>>());
    let combine = |wanted: &Checksum| {
        let sums =
            parts.iter().map(|part| Some((&part.checksum.as_ref()?.digest, part.size))).collect::<Option<Vec<_>>>()?;
        let digest = match crc_of(wanted.algorithm).filter(|_| !wanted.is_composite) {
            Some((crc, size)) => {
                let number = |digest: &[u8]| digest.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                let append =
                    |sum, (digest, len): &(&Vec<u8>, u64)| crc_fast::checksum_combine(crc, sum, number(digest), *len);
                sums[1..].iter().filter(|(_, len)| *len > 0).fold(number(sums[0].0), append).to_be_bytes()[8 - size..]
                    .to_vec()
            }
            None => {
                let mut hasher = Hasher::new(wanted.algorithm);
                sums.iter().for_each(|(digest, _)| hasher.update(digest));
                hasher.finish()
            }
        };
        Some(Checksum { digest, ..wanted.clone() })
    };
    (format!("{}-{}", hex(&md5), parts.len()), wanted.and_then(combine))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(algorithm: Algorithm, bytes: &[u8]) -> Part {
        let mut digests = Digests::new(&HeaderMap::new(), Some(algorithm)).unwrap();
        digests.update(bytes);
        let (md5, checksum) = digests.finish(&[]).unwrap();
        Part { md5, checksum, size: bytes.len() as u64, ..Part::default() }
    }

    #[test]
    fn the_crc_of_parts_is_that_of_the_whole() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme] {
            let whole = part(algorithm, b"123456789").checksum;
            assert_eq!(of_parts(&[part(algorithm, b"1234"), part(algorithm, b"56789")], whole.as_ref()).1, whole);
        }
        assert_eq!(hex(&part(Algorithm::Crc32, b"123456789").checksum.unwrap().digest), "cbf43926");
    }
}
