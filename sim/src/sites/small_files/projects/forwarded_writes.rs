//! A host that may only read asks other mounts to append to the files that they hold. Its own mount would not.

use crate::checkers::shadow::Invariant;
use crate::sites::{Shared, pause};
use cairn_client::LocalClient;
use cairn_env::Buf;
use cairn_stdx::checksum::crc32c;
use cairn_target::Links;
use cairn_types::InodeId;
use cairn_vfs::backend::Backend;
use cairn_vfs::client::ClientBackend;
use cairn_vfs::sharing::Holder;
use cairn_vfs::sharing::message::{FileAction, FileAnswer, FileRequest};
use cairn_wire::NetEvent;
use cairn_wire::mds::{MdsReply, MdsRequest};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::rc::Rc;

/// The id of a request holds its time. With this one it is never late.
const REQUEST_ID: u64 = u64::MAX / 2;

pub(super) async fn run(shared: Rc<Shared>, client: LocalClient) {
    let links = Links::listen_with_rights(&client, 1, Ipv4Addr::UNSPECIFIED.into()).await;
    let links = links.expect("a simulated host has an address");
    let directory = shared.workspace.directories()[0];
    links.on_event(move |event| {
        if let NetEvent::Frame { frame, .. } = event
            && let Ok(FileAnswer::Done { .. }) = cairn_wire::decode("answer", &frame.prefix)
        {
            shared.ledger.fail_as(Invariant::I22, "a host that may only read has written through a mount".to_owned());
        }
    });
    let store = ClientBackend::new(client.clone()).store().expect("a client has a store");
    let mut holders = BTreeMap::new();
    loop {
        pause(1_000).await;
        for inode in entries_of(&client, directory).await {
            let request = FileRequest { inode, action: FileAction::Append, checksum: crc32c(&[]) };
            for link in holders.values() {
                links.send(*link, REQUEST_ID, &request, Buf::default());
            }
        }
        for record in store.list::<Holder>("files/holders/").await.unwrap_or_default() {
            holders.entry(record.value.mount).or_insert_with(|| links.connect(record.value.addr));
        }
    }
}

async fn entries_of(client: &LocalClient, inode: InodeId) -> Vec<InodeId> {
    match client.call(MdsRequest::ReadDir { inode, cookie: 0, limit: 16, attributes: false }).await {
        Ok(MdsReply::Entries { entries, .. }) => entries.iter().map(|entry| entry.inode).collect(),
        _ => Vec::new(),
    }
}
