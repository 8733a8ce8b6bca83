//! The event loop beside tokio: nothing that is woken on either side is lost.

use super::*;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use tokio::sync::oneshot;

fn in_loop(test: impl Future<Output = ()>) {
    let limited = async {
        start().unwrap();
        tokio::time::timeout(Duration::from_secs(60), test).await.expect("a wake-up was lost");
    };
    crate::block_on_local(limited).unwrap();
}

/// Keeps the thread in the loop for as long as that runs.
fn keep_busy() {
    spawn(Box::pin(async {
        loop {
            note_traffic(clock::monotonic());
            yield_now().await;
        }
    }));
}

async fn receive(watch: &Watch<UnixStream>) -> Option<u8> {
    let mut byte = [0];
    loop {
        watch.ready().await.unwrap();
        if let Ok(count) = watch.try_io(|mut socket| socket.read(&mut byte)) {
            return (count == 1).then_some(byte[0]);
        }
    }
}

#[test]
fn a_watched_socket_delivers_each_byte_and_then_its_end() {
    in_loop(async {
        let (near, mut far) = UnixStream::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        let watch = Watch::readable(near).unwrap();
        let (done, received) = oneshot::channel();
        spawn(Box::pin(async move {
            let mut bytes = Vec::new();
            while let Some(byte) = receive(&watch).await {
                note_traffic(clock::monotonic());
                watch.get_ref().write_all(&[byte]).unwrap();
                bytes.push(byte);
            }
            done.send(bytes).unwrap();
        }));
        let peer = tokio::task::spawn_blocking(move || {
            for byte in 0..=255 {
                far.write_all(&[byte]).unwrap();
                far.read_exact(&mut [0]).unwrap();
            }
        });
        assert_eq!(received.await.unwrap(), (0..=255).collect::<Vec<u8>>());
        peer.await.unwrap();
    });
}

#[test]
fn a_busy_loop_lets_the_timers_sockets_and_tasks_of_tokio_run() {
    in_loop(async {
        keep_busy();
        tokio::time::sleep(5 * HOLD_MAX).await;
        let (near, far) = tokio::net::UnixStream::pair().unwrap();
        spawn(Box::pin(async move {
            tokio::time::sleep(5 * HOLD_MAX).await;
            crate::spawn_local(async move { drop(far) });
        }));
        assert!(near.ready(tokio::io::Interest::READABLE).await.unwrap().is_read_closed());
    });
}

#[test]
fn another_thread_wakes_a_task_of_an_idle_and_of_a_busy_loop() {
    for is_busy in [false, true] {
        in_loop(async {
            if is_busy {
                keep_busy();
            }
            let (done, sum) = oneshot::channel();
            spawn(Box::pin(async move {
                let mut sum = 0;
                for number in 0..200 {
                    sum += tokio::task::spawn_blocking(move || number).await.unwrap();
                }
                done.send(sum).unwrap();
            }));
            assert_eq!(sum.await.unwrap(), (0..200).sum::<u32>());
        });
    }
}

#[test]
fn a_task_that_always_wakes_itself_does_not_starve_a_socket() {
    in_loop(async {
        spawn(Box::pin(poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        })));
        let (near, mut far) = UnixStream::pair().unwrap();
        near.set_nonblocking(true).unwrap();
        let watch = Watch::readable(near).unwrap();
        far.write_all(&[7]).unwrap();
        assert_eq!(receive(&watch).await, Some(7));
    });
}

#[test]
fn a_task_is_dropped_when_it_is_aborted_and_when_its_loop_ends() {
    let held = Rc::new(());
    let hold = || {
        let held = Rc::clone(&held);
        async move {
            std::future::pending::<()>().await;
            drop(held);
        }
    };
    in_loop(async {
        spawn(Box::pin(hold()));
        spawn_abortable(hold()).abort();
        let (done, has_run) = oneshot::channel();
        spawn(Box::pin(async move { done.send(()).unwrap() }));
        has_run.await.unwrap();
        assert_eq!(Rc::strong_count(&held), 2);
    });
    assert_eq!(Rc::strong_count(&held), 1);
    assert!(current().is_none());
}

#[test]
fn a_task_that_ends_with_its_loop_may_spawn_another() {
    struct Spawns(Rc<Cell<bool>>);
    impl Drop for Spawns {
        fn drop(&mut self) {
            crate::spawn_local(async {});
            self.0.set(true);
        }
    }
    let has_spawned = Rc::new(Cell::new(false));
    let spawns = Spawns(Rc::clone(&has_spawned));
    in_loop(async {
        spawn(Box::pin(async move {
            std::future::pending::<()>().await;
            drop(spawns);
        }));
    });
    assert!(has_spawned.get());
}

#[test]
fn a_busy_loop_leaves_the_waiting_to_tokio_while_an_answer_is_expected() {
    in_loop(async {
        let event_loop = current().unwrap();
        event_loop.tasks.take_runtime_wake();
        event_loop.busy_until.set(clock::monotonic() + Duration::from_secs(60));
        let expected = expect_answer();
        assert!(!event_loop.run());
        drop(expected);
        assert!(event_loop.run());
    });
}

#[test]
fn a_main_task_that_is_always_ready_lets_the_other_tasks_run() {
    let test = || async {
        let has_run = Rc::new(Cell::new(0));
        let count = || {
            let has_run = Rc::clone(&has_run);
            async move { has_run.set(has_run.get() + 1) }
        };
        spawn(Box::pin(count()));
        crate::spawn_local(count());
        for _ in 0..1000 {
            coop::consume_budget().await;
        }
        assert_eq!(has_run.get(), 2);
    };
    in_loop(test());
    crate::block_on_local(test()).unwrap();
}
