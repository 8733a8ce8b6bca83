//! The services' key-value table, the change feed and leadership, through the thread-safe handles.

use cairn_env::Buf;
use cairn_env::block::{BlockOp, BlockReply};
use cairn_service::{Batch, Change, Error, Handle, Record, Subscription};
use cairn_tests::cluster::Cluster;
use cairn_tests::process::HANGS;
use cairn_types::VolumeId;
use cairn_wire::mds::layers::ChainOf;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Count(u32);

impl Record for Count {}

fn connect(cluster: &Cluster) -> Handle {
    Handle::spawn(cluster.client_config()).expect("connect")
}

fn block_on(work: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async { tokio::time::timeout(HANGS, work).await.expect("the test ends") });
}

async fn hears(changes: &mut Subscription, wanted: Change) {
    while !changes.next().await.expect("changes").changes.iter().any(|(_, change)| *change == wanted) {}
}

#[test]
fn a_transaction_takes_effect_as_a_whole_or_not_at_all() {
    let cluster = Cluster::shared();
    let handles = [connect(&cluster), connect(&cluster)];
    block_on(async {
        let store = handles[0].store();
        let both = |n| Batch::new().put("txn/a", &Count(n)).put("txn/b", &Count(n));
        let revision = store.commit(both(1).expect("txn/a", 0)).await.expect("commit");
        let refused = store.commit(both(2).expect("txn/a", revision).expect("txn/b", 0)).await;
        assert!(matches!(refused, Err(Error::Conflict { key, revision: at }) if key == "txn/b" && at == revision));
        let listed = store.list::<Count>("txn/").await.expect("list");
        assert_eq!(listed.iter().map(|it| it.value).collect::<Vec<_>>(), [Count(1), Count(1)]);
        let (page, end) = store.page::<Count>("txn/", "", 1).await.expect("page");
        assert_eq!((page[0].key.as_str(), page.len(), end), ("txn/a", 1, false));

        let add = |store: cairn_service::Store| async move {
            for _ in 0..10 {
                let next = |old: Option<Count>| Ok::<_, Error>(old.map(|Count(n)| Count(n + 1)));
                store.update("txn/a", next).await.expect("update");
            }
        };
        for task in handles.each_ref().map(|handle| tokio::spawn(add(handle.store()))) {
            task.await.expect("no panic");
        }
        assert_eq!(store.get::<Count>("txn/a").await.expect("get").expect("a record").value, Count(21));
    });
    assert!(!cluster.cairn(&["kv", "list"]).must_succeed("kv list").contains("txn/"));
    handles.iter().for_each(|handle| handle.shutdown().expect("close"));
}

#[test]
fn leadership_and_ephemeral_keys_end_with_their_session() {
    let cluster = Cluster::shared();
    let first = connect(&cluster);
    let second = connect(&cluster);
    block_on(async {
        let old = first.lead("test").await.expect("lead");
        first.store().commit(old.batch().put_ephemeral("ephemeral", &Count(1))).await.expect("commit");
        let waiting = second.clone();
        let waiting = tokio::spawn(async move { waiting.lead("test").await });
        assert!(second.store().get::<Count>("ephemeral").await.expect("get").is_some());
        assert!(!waiting.is_finished());
        first.shutdown().expect("close");
        let new = waiting.await.expect("no panic").expect("lead");
        assert_eq!(second.store().get::<Count>("ephemeral").await.expect("get"), None);
        assert!(matches!(second.store().commit(old.batch()).await, Err(Error::Conflict { .. })));
        second.store().commit(new.batch()).await.expect("the new leader commits");
    });
    second.shutdown().expect("close");
}

#[test]
fn a_subscriber_hears_of_changes_across_a_change_of_leader() {
    let mut cluster = Cluster::start_with_quorum(HANGS);
    let handle = connect(&cluster);
    let run = |words: &[&str]| cluster.cairn(words).must_succeed(words[1]);
    block_on(async {
        let mut changes = handle.subscribe().await.expect("subscribe");
        run(&["volume", "create", "fed", "1M"]);
        let id = cluster.json(&["volume", "info", "fed"]).expect("info")["id"].as_u64().expect("an id");
        hears(&mut changes, Change::Volume(VolumeId(id))).await;

        let volume = handle.open(ChainOf::Volume(VolumeId(id)), false).await.expect("open");
        volume.run(BlockOp::Write { offset: 5, data: Buf::copy_from(b"x"), fua: true }).await.expect("write");
        let Ok(BlockReply::Data(data)) = volume.run(BlockOp::Read { offset: 5, len: 1 }).await else { panic!("read") };
        assert_eq!(&data[0][..], b"x");
        volume.close().await.expect("close");

        cluster.kill(&cluster.leader());
        run(&["snapshot", "create", "fed", "s"]);
        hears(&mut changes, Change::Snapshots(VolumeId(id))).await;
        handle.store().commit(Batch::new().put("fed", &Count(1))).await.expect("commit");
        hears(&mut changes, Change::Key("fed".into())).await;
    });
    handle.shutdown().expect("close");
    cluster.kill_everything();
}
