//! The machine code in a library, as `objdump` of GNU binutils lists it.

use super::libraries::Library;
use std::collections::BTreeSet;
use std::process::Command;

/// Bytes of machine code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Code {
    /// All executable sections, including those of bundled C code.
    pub size: u64,
    /// The functions among them whose source is in another Cairn crate.
    pub foreign_size: u64,
}

impl Code {
    /// Measures a library. `members` names the crates of the workspace.
    pub fn of(library: &Library, members: &BTreeSet<&str>) -> Result<Self, String> {
        let mut objdump = Command::new("objdump");
        objdump.args(["--section-headers", "--syms", "--demangle", "--wide"]).arg(&library.path).env("LC_ALL", "C");
        Ok(Self::parse(&super::output(&mut objdump)?, &library.name, members))
    }

    fn parse(listing: &str, name: &str, members: &BTreeSet<&str>) -> Self {
        let mut code = Self::default();
        // The compiler merges identical functions, which leaves several symbols at one place.
        let mut counted = BTreeSet::new();
        for line in listing.lines() {
            if line == "SYMBOL TABLE:" {
                counted.clear();
            } else if let Some(function) = Function::parse(line) {
                if is_foreign(function.path, name, members) && counted.insert((function.section, function.offset)) {
                    code.foreign_size += function.size;
                }
            } else if let Some(size) = code_section_size(line) {
                code.size += size;
            }
        }
        code
    }
}

/// Reads `INDEX NAME SIZE VMA LMA OFFSET ALIGNMENT FLAG, FLAG...`.
fn code_section_size(line: &str) -> Option<u64> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let [_, _, size, _, _, _, alignment, flags @ ..] = &words[..] else { return None };
    let is_code = flags.iter().any(|flag| flag.trim_end_matches(',') == "CODE");
    if !alignment.starts_with("2**") || !is_code {
        return None;
    }
    u64::from_str_radix(size, 16).ok()
}

struct Function<'a> {
    section: &'a str,
    offset: &'a str,
    size: u64,
    path: &'a str,
}

impl<'a> Function<'a> {
    /// Reads `OFFSET FLAGS F SECTION`, a tab, and `SIZE [.hidden] PATH`.
    fn parse(line: &'a str) -> Option<Self> {
        let (place, symbol) = line.split_once('\t')?;
        let (flags, section) = place.split_once(" F ")?;
        let (offset, _) = flags.split_once(' ')?;
        let (size, path) = symbol.split_once(' ')?;
        let size = u64::from_str_radix(size, 16).ok()?;
        Some(Self { section, offset, size, path: path.trim_start().trim_start_matches(".hidden ") })
    }
}

/// Whether a function belongs to a Cairn crate other than `name`. Type arguments do not count, so an instance of a
/// generic function of the standard library belongs to none. `<Type as Trait>::method` may be in the crate of either.
fn is_foreign(path: &str, name: &str, members: &BTreeSet<&str>) -> bool {
    let mut crates = vec![first_crate(path)];
    if path.starts_with('<')
        && let Some((_, implemented)) = path.split_once(" as ")
    {
        crates.push(first_crate(implemented));
    }
    !crates.contains(&name) && crates.iter().any(|it| members.contains(it))
}

/// The first segment of a path, without a leading `<`, `&`, `mut` or `dyn`.
fn first_crate(path: &str) -> &str {
    let mut words = path.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.find(|word| !["", "mut", "dyn"].contains(word)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> BTreeSet<&'static str> {
        ["cairn_mds", "cairn_meta"].into()
    }

    #[test]
    fn a_function_belongs_to_the_crate_of_its_path_its_type_or_its_trait() {
        for (path, expected) in [
            ("cairn_meta::Meta<K>::apply::{{closure}}", true),
            ("<cairn_meta::Meta<K> as core::fmt::Debug>::fmt", true),
            ("<&mut cairn_meta::Row as core::fmt::Debug>::fmt", true),
            ("<alloc::vec::Vec<T> as cairn_meta::Table>::get", true),
            ("cairn_mds::<impl cairn_meta::Table for u8>::get", false),
            ("<cairn_mds::Base as cairn_meta::Table>::get", false),
            ("<cairn_meta::Row as cairn_mds::Stored>::get", false),
            ("core::ptr::drop_in_place<cairn_meta::Row>", false),
            ("core::ptr::drop_in_place<<T as cairn_meta::Table>::Row>", false),
            ("cairn_metal::run", false),
        ] {
            assert_eq!(is_foreign(path, "cairn_mds", &members()), expected, "{path}");
        }
    }

    #[test]
    fn merged_functions_count_once_in_each_object() {
        let object = "Sections:\n\
             0 .text.a 00000020 0000 0000 00000040 2**4 CONTENTS, ALLOC, LOAD, READONLY, CODE\n\
             1 .rodata 00000090 0000 0000 00000060 2**4 CONTENTS, ALLOC, LOAD, READONLY, DATA\n\
             SYMBOL TABLE:\n\
             0000 g     F .text.a\t0010 .hidden cairn_meta::get\n\
             0000 l     F .text.a\t0010 cairn_meta::get_mut\n\
             0010 g     F .text.a\t0010 cairn_mds::run\n\
             0000 l     O .rodata\t0090 cairn_meta::TABLE\n";
        assert_eq!(Code::parse(&object.repeat(2), "cairn_mds", &members()), Code { size: 64, foreign_size: 32 });
    }

    #[test]
    fn a_generic_function_weighs_in_the_crate_that_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let compile = |name: &str, source: &str| {
            std::fs::write(dir.path().join(format!("{name}.rs")), source).unwrap();
            let mut rustc = Command::new("rustc");
            rustc.args(["--crate-type=lib", "-L.", &format!("{name}.rs")]).current_dir(&dir);
            assert!(rustc.status().unwrap().success());
            let path = dir.path().join(format!("lib{name}.rlib"));
            Code::of(&Library { name: name.to_owned(), path, is_member: true }, &members()).unwrap()
        };
        assert_eq!(compile("cairn_meta", "pub fn same<T>(value: T) -> T { value }"), Code::default());
        let user = compile("cairn_mds", "extern crate cairn_meta; pub fn run() -> u8 { cairn_meta::same(7) }");
        assert!(0 < user.foreign_size && user.foreign_size < user.size, "{user:?}");
    }
}
