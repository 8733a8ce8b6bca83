//! The fields of a certificate: RFC 5280, section 4.1.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

// Positions among the signed fields, after the version.
const ISSUER: usize = 2;
const VALIDITY: usize = 3;
const SUBJECT: usize = 4;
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

/// The end of its validity, in seconds since 1970.
pub(crate) fn not_after(certificate: &[u8]) -> Option<u64> {
    let end = elements(&field(certificate, VALIDITY)?)?.pop()?;
    let short = yasna::parse_der(&end, |it| it.read_utctime()).map(|time| time.datetime().unix_timestamp());
    let long = |_| yasna::parse_der(&end, |it| it.read_generalized_time()).map(|time| time.datetime().unix_timestamp());
    short.or_else(long).ok()?.try_into().ok()
}

/// The certificate as PEM, if it is its own issuer.
pub(crate) fn root_pem(certificate: &[u8]) -> Option<String> {
    (field(certificate, ISSUER)? == field(certificate, SUBJECT)?).then(|| {
        let lines: String = certificate.chunks(PEM_LINE_SIZE).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    })
}

/// The encoded subject of a certificate in PEM.
pub fn subject_of(pem: &str) -> Option<Vec<u8>> {
    field(&CertificateDer::from_pem_slice(pem.as_bytes()).ok()?, SUBJECT)
}
