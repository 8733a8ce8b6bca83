//! The fields of a certificate: RFC 5280, section 4.1.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

// Positions among the signed fields, after the version.
const ISSUER: usize = 2;
const VALIDITY: usize = 3;
const SUBJECT: usize = 4;
/// The encoded object identifier 2.5.29.35.
const AUTHORITY_KEY_ID: [u8; 5] = [6, 3, 0x55, 0x1d, 0x23];
/// Bytes in a line of 64 characters.
const PEM_LINE_SIZE: usize = 48;

fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_der(sequence, |it| it.collect_sequence_of(|element| element.read_der())).ok()
}

fn field(certificate: &[u8], position: usize) -> Option<Vec<u8>> {
    let signed = elements(elements(certificate)?.first()?)?;
    // Version 1 leaves out the first field, which has the tag [0].
    let has_version = signed.first()?.first() == Some(&0xa0);
    signed.into_iter().nth(position + usize::from(has_version))
}

/// The start and the end of its validity, in seconds since 1970.
pub(crate) fn validity(certificate: &[u8]) -> Option<[u64; 2]> {
    let seconds = |time: &Vec<u8>| {
        let short = yasna::parse_der(time, |it| it.read_utctime()).map(|it| it.datetime().unix_timestamp());
        let long = |_| yasna::parse_der(time, |it| it.read_generalized_time()).map(|it| it.datetime().unix_timestamp());
        short.or_else(long).ok().map(|seconds| seconds.try_into().unwrap_or(0))
    };
    let times = elements(&field(certificate, VALIDITY)?)?;
    Some([seconds(times.first()?)?, seconds(times.last()?)?])
}

/// True if a certificate of this chain has the name of the issuer of `certificate`.
pub(crate) fn has_issuer_of(chain: &[CertificateDer<'_>], certificate: &[u8]) -> bool {
    chain.iter().any(|other| field(other, SUBJECT) == field(certificate, ISSUER))
}

/// The certificate as PEM, if it is its own issuer.
pub(crate) fn root_pem(certificate: &[u8]) -> Option<String> {
    (field(certificate, ISSUER)? == field(certificate, SUBJECT)?).then(|| {
        let lines: String = certificate.chunks(PEM_LINE_SIZE).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    })
}

/// The encoded subject of a certificate in PEM that has no authority key identifier. OpenSSL then goes by that alone.
pub fn bare_subject(pem: &str) -> Option<Vec<u8>> {
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
    let has_identifier = certificate.windows(AUTHORITY_KEY_ID.len()).any(|bytes| bytes == AUTHORITY_KEY_ID);
    field(&certificate, SUBJECT).filter(|_| !has_identifier)
}
