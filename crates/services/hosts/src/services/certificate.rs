//! The generated certificate of a service.
//!
//! Clients trust the very file. So a certificate that is replaced is kept, and returns when its names do.

use crate::{Result, failed, write_file};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const HEADING: &str = "# The certificate is for ";
const FORMER_MAX: usize = 32;

/// The contents of the two files.
#[derive(Serialize, Deserialize)]
struct Pair {
    certificate: String,
    key: String,
}

impl Pair {
    /// The first line, which has the names.
    fn heading(&self) -> &str {
        self.certificate.split_inclusive('\n').next().unwrap_or_default()
    }
}

pub(super) struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    former: PathBuf,
    service: String,
}

impl CertificateFiles {
    pub fn new(dir: &Path, service: &str) -> Self {
        let path = |extension| dir.join(format!("{service}.{extension}"));
        Self { certificate: path("crt"), key: path("key"), former: path("former"), service: service.to_owned() }
    }

    /// Puts a certificate for `names` in place, unless there is another and `may_replace` says no. Returns a comment
    /// line with the names of the one that is in place.
    pub fn provide(&self, names: Vec<String>, may_replace: &dyn Fn() -> Result<bool>) -> Result<String> {
        let heading = format!("{HEADING}{}\n", names.join(" "));
        let current =
            read(&self.certificate)?.zip(read(&self.key)?).map(|(certificate, key)| Pair { certificate, key });
        if let Some(current) = current.as_ref().filter(|pair| pair.heading().starts_with(HEADING))
            && (current.heading() == heading || !may_replace()?)
        {
            return Ok(current.heading().to_owned());
        }
        let mut former = self.read_former()?;
        if let Some(current) = current {
            former.retain(|pair| pair.heading() != current.heading());
            former.insert(0, current);
            self.write_former(&former)?;
        }
        let next = match former.iter().position(|pair| pair.heading() == heading) {
            Some(position) => former.remove(position),
            None => {
                let made = cairn_listen::SelfSigned::generate(&self.service, names).map_err(failed)?;
                Pair { certificate: format!("{heading}{}", made.certificate), key: made.key }
            }
        };
        // After a crash, no certificate must stand beside the key of another.
        let _ = std::fs::remove_file(&self.certificate);
        write_file(&self.key, &next.key, 0o600)?;
        write_file(&self.certificate, &next.certificate, 0o644)?;
        if self.former.exists() {
            former.truncate(FORMER_MAX);
            self.write_former(&former)?;
        }
        Ok(heading)
    }

    fn read_former(&self) -> Result<Vec<Pair>> {
        let Some(text) = read(&self.former)? else { return Ok(Vec::new()) };
        serde_json::from_str(&text)
            .map_err(|error| failed(format!("{} is damaged; delete it: {error}", self.former.display())))
    }

    fn write_former(&self, former: &[Pair]) -> Result<()> {
        write_file(&self.former, &serde_json::to_string(former).expect("it is JSON"), 0o600)
    }
}

/// A file that cannot be read for the moment is not missing, and must not be replaced.
fn read(path: &Path) -> Result<Option<String>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed(format!("read {}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provide(files: &CertificateFiles, name: &str, may_replace: bool) -> [String; 2] {
        files.provide(vec![name.to_owned()], &|| Ok(may_replace)).unwrap();
        [&files.certificate, &files.key].map(|path| std::fs::read_to_string(path).unwrap())
    }

    #[test]
    fn a_certificate_returns_with_its_names_unless_it_was_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = CertificateFiles::new(dir.path(), "s3");
        let trusted = provide(&files, "10.0.0.12", false);
        assert_eq!(provide(&files, "10.0.0.112", false), trusted);
        for name in ["10.0.0.112", "localhost"] {
            assert_ne!(provide(&files, name, true), trusted);
        }
        assert_eq!(provide(&files, "10.0.0.12", true), trusted);
        std::fs::remove_file(&files.key).unwrap();
        assert_ne!(provide(&files, "10.0.0.12", true)[1], trusted[1]);
    }

    #[test]
    fn a_stored_list_of_former_certificates_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let files = CertificateFiles::new(dir.path(), "s3");
        std::fs::write(&files.former, r##"[{"certificate":"# The certificate is for a\nC","key":"K"}]"##).unwrap();
        assert_eq!(provide(&files, "a", true), ["# The certificate is for a\nC", "K"]);
    }
}
