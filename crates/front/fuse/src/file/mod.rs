//! Open files: their leases, I/O, size and times.

pub(crate) mod attr_updates;
pub(crate) mod concat;
pub(crate) mod eof;
pub(crate) mod io;
pub(crate) mod leases;
pub(crate) mod out_of_space;
pub(crate) mod table;
