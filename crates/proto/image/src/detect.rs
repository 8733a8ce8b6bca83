//! Tells the format of an image from its first bytes.

use crate::{ImageError, qcow2};

/// The number of bytes that [`detect`] and [`qcow2::Header::parse`] look at.
pub const HEAD_SIZE: usize = 512;

/// A format that can be read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The bytes of the disk.
    Raw,
    Qcow2,
}

impl Format {
    /// Its name, which is also the usual extension of a file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
        }
    }
}

const fn packed(what: &'static str, advice: &'static str) -> ImageError {
    ImageError::Packed { what, advice }
}

/// The offset and the bytes of the signature of each format that would make a useless volume.
const FOREIGN: [(usize, &[u8], ImageError); 25] = [
    (0, b"KDMV", ImageError::OtherFormat("VMDK")),
    (0, b"COWD", ImageError::OtherFormat("VMDK")),
    (0, b"# Disk DescriptorFile", ImageError::OtherFormat("VMDK")),
    (0, b"vhdxfile", ImageError::OtherFormat("VHDX")),
    (0, b"conectix", ImageError::OtherFormat("VHD")),
    (64, b"\x7f\x10\xda\xbe", ImageError::OtherFormat("VDI")),
    (0, b"QED\0", ImageError::OtherFormat("QED")),
    (0, b"WithoutFreeSpace", ImageError::OtherFormat("Parallels")),
    (0, b"WithouFreSpacExt", ImageError::OtherFormat("Parallels")),
    (0, b"\x1f\x8b\x08", packed("a gzip file", "decompress it with `gzip -d`")),
    (0, b"\xfd7zXZ\0", packed("an xz file", "decompress it with `xz -d`")),
    (0, b"\x28\xb5\x2f\xfd", packed("a zstd file", "decompress it with `zstd -d`")),
    (4, b"1AY&SY", packed("a bzip2 file", "decompress it with `bzip2 -d`")),
    (0, b"\x04\x22\x4d\x18", packed("an lz4 file", "decompress it with `lz4 -d`")),
    (0, b"\x02\x21\x4c\x18", packed("an lz4 file", "decompress it with `lz4 -d`")),
    (0, b"LZIP\x01", packed("an lzip file", "decompress it with `lzip -d`")),
    (0, b"\x89LZO\0", packed("an lzop file", "decompress it with `lzop -d`")),
    (0, b"\x5d\0\0", packed("an lzma file", "decompress it with `xz -d`")),
    (0, b"\x1f\x9d\x90", packed("a file of `compress`", "decompress it with `gzip -d`")),
    (0, b"Rar!\x1a\x07", packed("a RAR archive", "extract the disk with `unrar x`")),
    (0, b"PK\x03\x04", packed("a zip archive", "extract the disk with `unzip`")),
    (0, b"7z\xbc\xaf\x27\x1c", packed("a 7z archive", "extract the disk with `7z x`")),
    (257, b"ustar", packed("a tar or OVA archive", "extract the disk with `tar -xf`")),
    (0, b"VMA\0", packed("a Proxmox backup", "extract the disk with `vma extract`")),
    (0, b"CAIRNSNP", packed("a snapshot stream", "read it with `cairn snapshot receive`")),
];

/// The format of the image that starts with `head`. With `stated` as raw, the content is not looked at: a guest can
/// write any header to the start of its disk.
///
/// # Errors
/// When the image is empty, has a known format that is not read, or is not the qcow2 that was stated.
pub fn detect(head: &[u8], stated: Option<Format>) -> Result<Format, ImageError> {
    match stated {
        _ if head.is_empty() => return Err(ImageError::Empty),
        Some(Format::Raw) => return Ok(Format::Raw),
        _ if head.starts_with(qcow2::MAGIC) => return Ok(Format::Qcow2),
        _ => {}
    }
    // A skippable frame, with which pzstd begins: RFC 8878, section 3.1.2. The format of lz4 has the same.
    if matches!(head, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) {
        return Err(packed("a zstd or lz4 file", "decompress it with `zstd -d` or `lz4 -d`"));
    }
    let has = |offset: usize, signature| head.get(offset..).is_some_and(|rest| rest.starts_with(signature));
    match FOREIGN.into_iter().find(|(offset, signature, _)| has(*offset, *signature)) {
        Some((.., error)) => Err(error),
        None if stated.is_some() => Err(ImageError::NotQcow2),
        None => Ok(Format::Raw),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_files_are_refused_also_when_they_begin_with_a_skippable_frame() {
        for head in [&b"\x50\x2a\x4d\x18\x04\0\0\0"[..], b"\x5f\x2a\x4d\x18", b"LZIP\x01", b"\x5d\0\0\x80\0"] {
            assert!(matches!(detect(head, None), Err(ImageError::Packed { .. })), "{head:?}");
            assert_eq!(detect(head, Some(Format::Raw)), Ok(Format::Raw));
        }
    }

    #[test]
    fn a_stated_format_overrides_the_content_only_if_it_is_raw() {
        assert_eq!(detect(b"QFI\xfb", None), Ok(Format::Qcow2));
        assert_eq!(detect(b"QFI\xfb", Some(Format::Raw)), Ok(Format::Raw));
        assert_eq!(detect(b"KDMV", Some(Format::Raw)), Ok(Format::Raw));
        assert_eq!(detect(b"KDMV", Some(Format::Qcow2)), Err(ImageError::OtherFormat("VMDK")));
        assert_eq!(detect(&[0; HEAD_SIZE], None), Ok(Format::Raw));
        assert_eq!(detect(b"<html>", Some(Format::Qcow2)), Err(ImageError::NotQcow2));
        assert_eq!(detect(b"", Some(Format::Raw)), Err(ImageError::Empty));
    }
}
