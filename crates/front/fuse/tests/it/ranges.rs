//! Ranges of a file that is changed elsewhere at the same time, without a kernel: that lets changes come one by one.

use crate::world::Cluster;
use cairn_env::Buf;
use cairn_fuse::MountOptions;
use cairn_fuse::backend::Backend;
use cairn_fuse::driver::{Files, Outcome, Range};
use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Asks at once; what is given ends with the answer.
fn ask<T: 'static>(how: impl FnOnce(Outcome<T>)) -> impl Future<Output = T> {
    let (done, answered) = oneshot::channel();
    how(Box::new(move |result| drop(done.send(result))));
    async { answered.await.expect("an answer").expect("it ends well") }
}

/// Runs `test` in the thread of a new cluster: what the file holds then.
fn held_after<F: Future<Output = Vec<u8>> + 'static>(seed: u64, test: fn(Cluster, Rc<dyn Backend>) -> F) -> Vec<u8> {
    let (told, heard) = mpsc::channel();
    let cluster = Cluster::start(seed);
    let changed = cluster.clone();
    cluster.runner().start(Box::new(move |backend| {
        tokio::task::spawn_local(async move { told.send(test(changed, backend).await) });
    }));
    heard.recv().expect("it comes to its end")
}

/// Punches all of a file while another handle writes behind its end: what it holds then.
async fn punch_while_it_grows(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::new(backend, &MountOptions::new("test", "/"));
    let (inode, handle) = ask(|done| files.create(b"file".to_vec(), done)).await;
    let other = ask(|done| files.open(inode, true, done)).await;
    ask(|done| files.write(handle, 0, Buf::copy_from(&[1; 4000]), false, false, done)).await;
    change(&cluster, |cluster| cluster.set_lacking(true)).await;
    let behind = ask(|done| files.write(other, 4000, Buf::copy_from(&[2; 1000]), false, false, done));
    let punched = ask(|done| files.fallocate(handle, 0, 4000, Range::Punch, done));
    change(&cluster, |cluster| cluster.set_lacking(false)).await;
    behind.await;
    punched.await;
    ask(|done| files.read(handle, 0, 8192, done)).await.to_vec()
}

/// Changes the cluster, which another thread than its own has to ask for.
async fn change(cluster: &Cluster, how: fn(&Cluster)) {
    let cluster = cluster.clone();
    tokio::task::spawn_blocking(move || how(&cluster)).await.expect("it is changed");
}

/// Writes behind the end of a file where an earlier write, which is to fail, is still under way: what it holds then.
async fn write_where_another_fails(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::new(backend, &MountOptions { fail_on_no_space: true, ..MountOptions::new("test", "/") });
    let (_, handle) = ask(|done| files.create(b"file".to_vec(), done)).await;
    ask(|done| files.write(handle, 0, Buf::copy_from(&[1; 4000]), false, false, done)).await;
    let no_room_nor_answers = |cluster: &Cluster| {
        cluster.set_full(true);
        cluster.set_silent(true);
    };
    change(&cluster, no_room_nor_answers).await;
    let fails = Box::new(|result: Result<u32, i32>| assert!(result.is_err()));
    files.write(handle, 4000, Buf::copy_from(&[2; 4096]), false, false, fails);
    change(&cluster, |cluster| cluster.set_full(false)).await;
    let written = ask(|done| files.write(handle, 4000, Buf::copy_from(&[3; 1000]), false, false, done));
    change(&cluster, |cluster| cluster.set_silent(false)).await;
    written.await;
    ask(|done| files.read(handle, 0, 8192, done)).await.to_vec()
}

/// Cuts a file off and writes it anew while a write is still under way whose caller was killed: what it holds then.
async fn cut_off_before_a_write_has_ended(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::new(backend, &MountOptions::new("test", "/"));
    let (inode, handle) = ask(|done| files.create(b"file".to_vec(), done)).await;
    change(&cluster, |cluster| cluster.set_lacking(true)).await;
    files.write(handle, 0, Buf::copy_from(&[1; 5000]), false, false, Box::new(|_| ()));
    let cut = ask(|done| files.truncate(inode, 0, done));
    change(&cluster, |cluster| cluster.set_lacking(false)).await;
    cut.await;
    ask(|done| files.write(handle, 0, Buf::copy_from(b"new"), false, false, done)).await;
    ask(|done| files.read(handle, 0, 8192, done)).await.to_vec()
}

/// Appends to a file while a truncation is still under way whose caller was killed: what it holds then.
async fn append_before_a_truncation_has_ended(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::new(backend, &MountOptions::new("test", "/"));
    let (inode, handle) = ask(|done| files.create(b"file".to_vec(), done)).await;
    ask(|done| files.write(handle, 0, Buf::copy_from(&[1; 5000]), false, false, done)).await;
    change(&cluster, |cluster| cluster.set_lacking(true)).await;
    files.truncate(inode, 0, Box::new(|_| ()));
    let appended = ask(|done| files.write(handle, 5000, Buf::copy_from(b"new"), true, false, done));
    change(&cluster, |cluster| cluster.set_lacking(false)).await;
    appended.await;
    ask(|done| files.read(handle, 0, 8192, done)).await.to_vec()
}

/// Has the page cache write back through a handle from before a lost lease, while a newer one is open: what the file
/// holds then.
async fn write_back_through_an_old_handle(cluster: Cluster, files: Files) -> Vec<u8> {
    let (inode, old) = ask(|done| files.create(b"file".to_vec(), done)).await;
    ask(|done| files.write(old, 0, Buf::copy_from(b"old"), false, false, done)).await;
    ask(|done| files.fdatasync(old, done)).await;
    change(&cluster, Cluster::fence_all).await;
    let mut opened = Box::pin(ask(|done| files.open(inode, true, done)));
    let new = loop {
        files.forget_pages();
        if let Ok(new) = tokio::time::timeout(Duration::from_millis(1), &mut opened).await {
            break new;
        }
    };
    let (done, answered) = oneshot::channel();
    files.write_back(
        old,
        0,
        Buf::copy_from(b"new"),
        Box::new(move |result| done.send(result.is_ok()).expect("it is awaited")),
    );
    let is_taken = answered.await.expect("an answer");
    let held = ask(|done| files.read(new, 0, 8192, done)).await.to_vec();
    assert_eq!(held == b"new", is_taken, "the answer is true");
    held
}

async fn write_back_on_a_new_kernel(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::on_kernel(backend, &MountOptions::new("test", "/"), true);
    write_back_through_an_old_handle(cluster, files).await
}

async fn write_back_on_an_old_kernel(cluster: Cluster, backend: Rc<dyn Backend>) -> Vec<u8> {
    let files = Files::on_kernel(backend, &MountOptions::new("test", "/"), false);
    write_back_through_an_old_handle(cluster, files).await
}

#[test]
fn an_old_handle_writes_back_for_a_newer_one_only_where_the_kernel_writes_before_it_forgets() {
    assert_eq!(held_after(1, write_back_on_a_new_kernel), b"new");
    assert_eq!(held_after(1, write_back_on_an_old_kernel), b"old");
}

#[test]
fn a_truncation_that_ends_late_takes_nothing_that_was_written_after_it() {
    assert_eq!(held_after(1, append_before_a_truncation_has_ended), b"new");
}

#[test]
fn a_write_that_ends_late_does_not_come_back_after_a_truncation() {
    assert_eq!(held_after(1, cut_off_before_a_write_has_ended), b"new");
}

#[test]
fn a_write_that_fails_late_takes_nothing_from_one_that_came_after_it() {
    let held = held_after(1, write_where_another_fails);
    assert_eq!(held, [&[1u8; 4000][..], &[3; 1000]].concat());
}

#[test]
fn a_range_up_to_the_end_spares_what_is_being_written_behind_it() {
    let held = held_after(1, punch_while_it_grows);
    assert_eq!(held, [&[0u8; 4000][..], &[2; 1000]].concat());
}
