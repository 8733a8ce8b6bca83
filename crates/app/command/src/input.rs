//! Reads the files and the secrets that commands are given. The path `-` is standard input.

use crate::exit::usage;
use anyhow::{Context, Result, bail};
use cairn_types::text;
use std::io::{BufRead, IsTerminal, Read};
use std::path::Path;

/// A text, however its editor has saved it.
pub fn text(path: &Path) -> Result<String> {
    let read = if path == Path::new("-") { text::read(std::io::stdin()) } else { text::read_file(path) };
    let explain = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => usage(error.to_string()),
        _ => error.into(),
    };
    read.map_err(explain).with_context(|| format!("read {}", name_of(path)))
}

/// The first line of a file, without the white space around it. Of standard input it takes only the next line.
pub fn secret(path: &Path) -> Result<String> {
    let text = if path == Path::new("-") { next_line().context("read standard input")? } else { text(path)? };
    match text.split(['\r', '\n']).next().unwrap_or_default().trim() {
        "" => Err(usage(format!("{} is empty, or begins with an empty line", name_of(path)))),
        line => Ok(line.to_owned()),
    }
}

/// As [`secret`], for a setting that `/dev/null` removes.
pub fn secret_or_none(path: &Path) -> Result<String> {
    if path == Path::new("/dev/null") { Ok(String::new()) } else { secret(path) }
}

/// The [`secret`] in `file`, or else from a terminal or standard input. A terminal asks twice for one that `is_new`.
pub fn ask_secret(what: &str, file: Option<&Path>, is_new: bool) -> Result<String> {
    let failed = || format!("read the {what}");
    if file.is_some() || !std::io::stdin().is_terminal() {
        return secret(file.unwrap_or(Path::new("-"))).with_context(failed);
    }
    let typed = rpassword::prompt_password(format!("Enter the {what}: ")).with_context(failed)?;
    if is_new && typed.trim() != typed {
        return Err(usage(format!("the {what} begins or ends with white space, which a file cannot give")));
    }
    if is_new && rpassword::prompt_password("Repeat it: ").with_context(failed)? != typed {
        bail!("the two entries differ");
    }
    Ok(typed)
}

/// Whoever writes to the pipe may keep it open, or give another secret on the next line.
fn next_line() -> std::io::Result<String> {
    let mut line = Vec::new();
    std::io::stdin().lock().take(text::FILE_SIZE_MAX + 1).read_until(b'\n', &mut line)?;
    // In little-endian UTF-16, the line feed has a second byte.
    if line.starts_with(b"\xff\xfe") {
        std::io::stdin().lock().take(line.len() as u64 % 2).read_to_end(&mut line)?;
    }
    text::read(&line[..])
}

fn name_of(path: &Path) -> String {
    if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_the_same_however_its_file_was_saved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| std::fs::write(&file, bytes).map(|()| secret(file.path())).unwrap();
        for saved in ["grüne Kanne", "grüne Kanne\n", "grüne Kanne \r\n", "grüne Kanne\rnote", " grüne Kanne\t\nnote"]
        {
            let marked = format!("\u{feff}{saved}");
            let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [saved.into(), marked.into_bytes(), little, big] {
                assert_eq!(read(&bytes).unwrap(), "grüne Kanne", "{bytes:?}");
            }
        }
        for (bytes, cause) in [(&b""[..], "empty"), (b" \r\nsecret", "empty"), (b"gr\xfcne Kanne", "not UTF-8")] {
            assert!(format!("{:#}", read(bytes).unwrap_err()).contains(cause), "{bytes:?}");
        }
        assert!(format!("{:#}", secret(Path::new("/dev/zero")).unwrap_err()).contains("larger than 1 MiB"));
    }
}
