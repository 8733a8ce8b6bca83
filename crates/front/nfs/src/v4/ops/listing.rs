//! READDIR. Cookies stay valid while a directory changes, so the cookie verifier is always zero.

use super::attributes::{describe, space};
use crate::procedures::{EXECUTE, IO_SIZE_MAX};
use crate::v4::attributes::{FILEID, MOUNTED_ON_FILEID, RDATTR_ERROR, TYPE, readable};
use crate::v4::compound::Compound;
use crate::v4::namespace::{Node, pseudo_id};
use crate::v4::status::{Outcome, Status, require};
use crate::v4::xdr::{Bitmap, Writer};
use cairn_vfs::ops::dir::Line;
use cairn_wire::mds::Attr;

/// The cookie after `.` and `..`, which version 4 does not list.
const AFTER_DOTS: u64 = 2;
/// The verifier, the end of the list, and the flag for the end of the directory.
const OVERHEAD_SIZE: usize = 16;
/// The attributes that a directory itself has of its entries.
const OF_ENTRY: Bitmap = TYPE | RDATTR_ERROR | FILEID | MOUNTED_ON_FILEID;

struct Page {
    cookie: u64,
    bitmap: Bitmap,
    size_max: usize,
    entries: Writer,
}

impl Page {
    /// Adds an entry if it fits.
    fn add(&mut self, cookie: u64, name: &[u8], attributes: impl FnOnce(&mut Writer)) -> bool {
        let start = self.entries.size();
        attributes(self.entries.bool(true).u64(cookie).opaque(name));
        let fits = self.entries.size() <= self.size_max;
        if !fits {
            self.entries.0.truncate(start);
        }
        fits
    }
}

pub(super) async fn read_directory(call: &mut Compound<'_>) -> Outcome {
    let arguments = &mut call.arguments;
    let cookie = arguments.u64()?;
    let _verifier = arguments.u64()?;
    let _names_size = arguments.u32()?;
    let size = arguments.u32()?.min(IO_SIZE_MAX);
    let bitmap = readable(arguments.bitmap()?, call.minor)?;
    require(cookie == 0 || cookie > AFTER_DOTS, Status::BAD_COOKIE)?;
    let size_max = call.room().min(size as usize).checked_sub(OVERHEAD_SIZE).ok_or(Status::TOOSMALL)?;
    let mut page = Page { cookie: cookie.max(AFTER_DOTS), bitmap, size_max, entries: Writer::default() };
    let is_end = match &call.current()?.node {
        Node::Pseudo(path) => list_pseudo(call, path, &mut page).await?,
        Node::Real(..) => list_real(call, &mut page).await?,
    };
    require(is_end || page.entries.size() > 0, Status::TOOSMALL)?;
    call.out.u64(0).raw(&page.entries.0).bool(false).bool(is_end);
    Ok(())
}

async fn list_real(call: &mut Compound<'_>, page: &mut Page) -> Outcome<bool> {
    let (session, directory) = call.object(Status::NOTDIR).await?;
    // A handle would let the caller past a directory that it may list but not search.
    let has_attributes = page.bitmap & !OF_ENTRY != 0 && session.may(&directory, EXECUTE).await?;
    let space = space(call, &call.current()?.node, page.bitmap).await?;
    let namespace = call.namespace();
    let cookie = page.cookie;
    let mut take = |line: Line| {
        let (attr, bitmap) = match line.stat {
            Some(stat) if has_attributes => (stat.attr, page.bitmap),
            Some(stat) => (stat.attr, page.bitmap & OF_ENTRY),
            None => (Attr { inode: line.inode, kind: line.kind, ..directory }, page.bitmap & OF_ENTRY),
        };
        if has_attributes {
            call.service.paths.borrow_mut().note(directory.inode, &line.name, line.inode);
        }
        let node = namespace.enter(&session.export, line.inode);
        page.add(line.position, &line.name, |out| describe(call, &node, &attr, space.as_ref(), bitmap, out))
    };
    Ok(session.each_entry(&directory, cookie, has_attributes, &mut take).await?)
}

async fn list_pseudo(call: &Compound<'_>, path: &str, page: &mut Page) -> Outcome<bool> {
    let namespace = call.namespace();
    let bitmap = page.bitmap;
    let mut names: Vec<(u64, &str)> =
        namespace.children(path).into_iter().map(|name| (pseudo_id(name), name)).collect();
    names.retain(|(cookie, _)| *cookie > page.cookie);
    names.sort();
    for (cookie, name) in names {
        let Some(node) = namespace.at(&format!("{path}/{name}")) else { continue };
        let attr = match call.attr_of(&node).await {
            // The directory of this export was removed.
            Err(Status::STALE) => continue,
            attr => attr?,
        };
        let space = space(call, &node, bitmap).await?;
        if !page.add(cookie, name.as_bytes(), |out| describe(call, &node, &attr, space.as_ref(), bitmap, out)) {
            return Ok(false);
        }
    }
    Ok(true)
}
