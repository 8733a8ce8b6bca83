//! Compacts the symbol table of an executable, which is otherwise a quarter of its size. Every function keeps a name.
//!
//! The names of the instances of a generic function differ only in a hash, so they share one string. Functions that the
//! linker has folded keep one name, and the labels of exception tables are dropped. Nothing that is loaded changes.
//! Layout: System V ABI, chapter 4, for 64 bits and little-endian.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::CStr;
use std::ops::Range;

const MAGIC: &[u8] = b"\x7fELF\x02\x01";
const E_SHOFF: Range<usize> = 40..48;
const E_SHNUM: Range<usize> = 60..62;

const SECTION_HEADER_SIZE: usize = 64;
const SH_TYPE: Range<usize> = 4..8;
const SH_FLAGS: Range<usize> = 8..16;
const SH_OFFSET: Range<usize> = 24..32;
const SH_SIZE: Range<usize> = 32..40;
const SH_LINK: Range<usize> = 40..44;
const SH_INFO: Range<usize> = 44..48;
const SHT_SYMTAB: usize = 2;
const SHT_STRTAB: usize = 3;
const SHF_ALLOC: usize = 2;

const SYMBOL_SIZE: usize = 24;
const ST_NAME: Range<usize> = 0..4;
const ST_INFO: usize = 4;
/// The address and the size.
const ST_EXTENT: Range<usize> = 8..24;
const STT_FUNC: u8 = 2;

/// `17h`, 16 hexadecimal digits and `E`.
const HASH_SIZE: usize = 20;

/// The compacted file. `None` unless it ends with the symbols and string tables, and nothing refers to a symbol.
pub fn compact(file: &[u8]) -> Option<Vec<u8>> {
    let header = file.get(..E_SHNUM.end).filter(|header| header.starts_with(MAGIC))?;
    let headers = file.get(get(header, E_SHOFF)..)?.get(..get(header, E_SHNUM) * SECTION_HEADER_SIZE)?;
    let mut sections: Vec<Vec<u8>> = headers.chunks(SECTION_HEADER_SIZE).map(<[u8]>::to_vec).collect();
    let content = |section: &[u8]| file.get(get(section, SH_OFFSET)..)?.get(..get(section, SH_SIZE));

    let symbols_index = sections.iter().position(|section| get(section, SH_TYPE) == SHT_SYMTAB)?;
    let (before, [symbols, after @ ..]) = sections.split_at(symbols_index) else { return None };
    let (start, names_index) = (get(symbols, SH_OFFSET), get(symbols, SH_LINK));
    let stays = |section: &Vec<u8>| get(section, SH_OFFSET) <= start && get(section, SH_LINK) != symbols_index;
    let can_move = |section: &Vec<u8>| get(section, SH_TYPE) == SHT_STRTAB && get(section, SH_FLAGS) & SHF_ALLOC == 0;
    if !before.iter().all(stays) || !after.iter().all(can_move) || names_index <= symbols_index {
        return None;
    }
    let table = Table::compact(content(symbols)?, content(sections.get(names_index)?)?)?;
    set(&mut sections[symbols_index], SH_INFO, table.local_count);

    let mut output = file[..start].to_vec();
    for (index, section) in sections.iter_mut().enumerate().skip(symbols_index) {
        let bytes = match index {
            _ if index == symbols_index => &table.symbols,
            _ if index == names_index => &table.names,
            _ => content(section)?,
        };
        set(section, SH_OFFSET, output.len());
        set(section, SH_SIZE, bytes.len());
        output.extend_from_slice(bytes);
    }
    let headers_offset = output.len().next_multiple_of(8);
    output.resize(headers_offset, 0);
    output.extend_from_slice(&sections.concat());
    set(&mut output, E_SHOFF, headers_offset);
    Some(output)
}

#[derive(Default)]
struct Table {
    symbols: Vec<u8>,
    names: Vec<u8>,
    /// The local symbols come first.
    local_count: usize,
}

impl Table {
    fn compact(symbols: &[u8], names: &[u8]) -> Option<Self> {
        let (mut table, mut offsets, mut functions) = (Self::default(), BTreeMap::new(), BTreeSet::new());
        for symbol in symbols.chunks_exact(SYMBOL_SIZE) {
            let name = CStr::from_bytes_until_nul(names.get(get(symbol, ST_NAME)..)?).ok()?.to_bytes();
            let is_rust_function = symbol[ST_INFO] & 0xf == STT_FUNC && without_hash(name) != name;
            if name.starts_with(b"GCC_except_table") || (is_rust_function && !functions.insert(&symbol[ST_EXTENT])) {
                continue;
            }
            // The first hash stays, because tools know the name of a Rust function by it.
            let offset = *offsets.entry(without_hash(name)).or_insert_with(|| {
                let offset = table.names.len();
                table.names.extend_from_slice(name);
                table.names.push(0);
                offset
            });
            let start = table.symbols.len();
            table.symbols.extend_from_slice(symbol);
            set(&mut table.symbols[start..], ST_NAME, offset);
            table.local_count += usize::from(symbol[ST_INFO] >> 4 == 0);
        }
        Some(table)
    }
}

fn without_hash(name: &[u8]) -> &[u8] {
    let (path, hash) = name.split_at(name.len().saturating_sub(HASH_SIZE));
    if path.starts_with(b"_ZN") && hash.starts_with(b"17h") && hash.ends_with(b"E") { path } else { name }
}

fn get(record: &[u8], field: Range<usize>) -> usize {
    record[field].iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

fn set(record: &mut [u8], field: Range<usize>, value: usize) {
    let size = field.len();
    record[field].copy_from_slice(&(value as u64).to_le_bytes()[..size]);
}
