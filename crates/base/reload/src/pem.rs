//! Certificates and keys in PEM text, as people join and save it.

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Why a file does not give what it is read for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    #[error("{0}")]
    Unreadable(String),
    #[error(
        "it is not PEM text; convert DER with `openssl x509` or `openssl pkey`, and PKCS #12 with `openssl pkcs12`"
    )]
    Binary,
    #[error("it is encrypted with a passphrase; remove that with `openssl pkey`")]
    Encrypted,
    #[error("it has a PEM section {0:?}, which cannot be used here; convert it with `openssl`")]
    Foreign(String),
    #[error("it has no PEM section that holds one")]
    Missing,
    #[error("a PEM section is cut off or damaged")]
    Damaged,
}

/// Puts each boundary on a line of its own. The parser skips a section whose first line has anything else.
fn with_clean_lines(text: &str) -> String {
    let separated = text.replace("-----BEGIN ", "\n-----BEGIN ").replace("-----END ", "\n-----END ");
    let is_padding = |c: char| c.is_whitespace() || c == '\u{feff}';
    separated.split(['\n', '\r']).flat_map(|line| [line.trim_matches(is_padding), "\n"]).collect()
}

fn labels<'a>(text: &'a str, boundary: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.strip_prefix(boundary)?.split("-----").next())
}

/// All certificates of a file, or none: a chain that lacks one fails only at the clients.
pub(crate) fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, Unusable> {
    let text = with_clean_lines(text);
    let is_foreign = |label: &&str| *label != "CERTIFICATE" && (label.ends_with("CERTIFICATE") || *label == "PKCS7");
    if let Some(label) = labels(&text, "-----BEGIN ").find(is_foreign) {
        return Err(Unusable::Foreign(label.to_owned()));
    }
    let sections = |boundary| labels(&text, boundary).filter(|label| *label == "CERTIFICATE").count();
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(chain) if chain.len() != sections("-----BEGIN ") || chain.len() != sections("-----END ") => {
            Err(Unusable::Damaged)
        }
        Ok(chain) if chain.is_empty() => Err(Unusable::Missing),
        parsed => parsed.map_err(|_| Unusable::Damaged),
    }
}

pub(crate) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, Unusable> {
    let text = with_clean_lines(text);
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        let other = labels(&text, "-----BEGIN ").find(|label| label.ends_with("PRIVATE KEY"));
        match (error, other) {
            _ if text.contains("ENCRYPTED") => Unusable::Encrypted,
            (pem::Error::NoItemsFound, Some(label)) => Unusable::Foreign(label.to_owned()),
            (pem::Error::NoItemsFound, None) => Unusable::Missing,
            _ => Unusable::Damaged,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(label: &str, content: &str) -> String {
        format!("-----BEGIN {label}-----\n{content}\n-----END {label}-----\n")
    }

    #[test]
    fn a_joined_chain_is_read_whole() {
        let [leaf, issuer] = ["AQID", "BAUG"].map(|content| section("CERTIFICATE", content));
        let key = section("PRIVATE KEY", "BwgJ");
        for text in [
            format!("{leaf}{issuer}"),
            format!("{}{issuer}", leaf.trim_end()),
            format!("{leaf}\u{feff}{issuer}"),
            format!("{}\u{feff}{issuer}", leaf.trim_end()),
            format!("{leaf}subject=CN = x\n{issuer}"),
            format!("{leaf}{}", issuer.replace('\n', "\r\n")),
            format!("{leaf}  {}", issuer.replace('\n', " \n  ")),
            format!("{}{leaf}{issuer}", key.trim_end()),
        ] {
            let chain = certificates(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(chain, [vec![1, 2, 3], vec![4, 5, 6]].map(CertificateDer::from), "{text}");
        }
    }

    #[test]
    fn a_chain_with_a_part_that_would_be_skipped_is_refused() {
        let leaf = section("CERTIFICATE", "AQID");
        for (rest, expected) in [
            (&leaf[..30], Unusable::Damaged),
            (&leaf[2..], Unusable::Damaged),
            (&section("TRUSTED CERTIFICATE", "AQID"), Unusable::Foreign("TRUSTED CERTIFICATE".into())),
            (&section("PKCS7", "AQID"), Unusable::Foreign("PKCS7".into())),
        ] {
            assert_eq!(certificates(&format!("{leaf}{rest}")), Err(expected), "{rest}");
        }
        assert_eq!(certificates(&section("CERTIFICATE REQUEST", "AQID")), Err(Unusable::Missing));
    }

    #[test]
    fn a_key_that_cannot_be_read_names_the_cause() {
        let old = section("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAQID");
        for (text, expected) in [
            (section("ENCRYPTED PRIVATE KEY", "AQID"), Unusable::Encrypted),
            (old, Unusable::Encrypted),
            (section("OPENSSH PRIVATE KEY", "AQID"), Unusable::Foreign("OPENSSH PRIVATE KEY".into())),
            (section("PUBLIC KEY", "AQID"), Unusable::Missing),
        ] {
            assert_eq!(private_key(&text).err(), Some(expected), "{text}");
        }
    }
}
