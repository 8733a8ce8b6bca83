//! The socket of one disk, which serves one front end at a time.

use crate::disk::Disk;
use crate::migratable::MigratableVolume;
use crate::session::Session;
use futures::future::LocalBoxFuture;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};

/// Pause after a failed accept. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// How long a new front end waits for the present one to disconnect.
const HANDOVER_MAX: Duration = Duration::from_secs(1);

/// What becomes of a front end. `pid` is missing if this PID namespace does not show it.
#[derive(Clone, Copy, Debug)]
pub enum Notice {
    Connected {
        pid: Option<u32>,
    },
    /// It has closed its connection.
    Closed {
        pid: Option<u32>,
    },
    /// Its connection has failed, or it has broken the protocol.
    Dropped {
        pid: Option<u32>,
    },
}

/// Serves `disk` until the future is dropped. Requests in flight at that time are left for the next server to repeat.
/// With a `volume` the guest can migrate live, and the device of `disk` must pass its requests to that.
pub fn serve(
    listener: UnixListener,
    disk: Disk,
    volume: Option<Rc<MigratableVolume>>,
    notices: Box<dyn Fn(Notice)>,
) -> LocalBoxFuture<'static, !> {
    Box::pin(async move {
        let mut next = None;
        let mut dropped = None;
        loop {
            let stream = match next.take() {
                Some(stream) => stream,
                None => accept(&listener).await,
            };
            let who = peer(&stream);
            tracing::info!("{}: {who} connected", disk.name);
            let pid = pid_of(&stream);
            notices(Notice::Connected { pid });
            // A guest that has made us drop its front end must not escape its fence that way.
            if dropped.take().as_ref() != Some(&who) {
                volume.iter().for_each(|volume| volume.forget());
            }
            let mut session = Session::new(disk.clone(), volume.clone());
            let outcome = {
                let mut running = pin!(session.run(&stream));
                loop {
                    let other = tokio::select! {
                        biased;
                        outcome = &mut running => break outcome,
                        other = accept(&listener) => other,
                    };
                    if let Ok(outcome) = tokio::time::timeout(HANDOVER_MAX, &mut running).await {
                        next = Some(other);
                        break outcome;
                    }
                    tracing::warn!("{}: {} was refused, because {who} uses the disk", disk.name, peer(&other));
                }
            };
            dropped = outcome.is_err().then(|| who.clone());
            notices(if outcome.is_ok() { Notice::Closed { pid } } else { Notice::Dropped { pid } });
            match outcome {
                Ok(()) => tracing::info!("{}: {who} disconnected", disk.name),
                Err(error) => tracing::warn!("{}: {who} was disconnected: {error}", disk.name),
            }
            drop(stream);
            session.end().await;
        }
    })
}

async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => tracing::warn!("accept a vhost-user connection: {error}"),
        }
        tokio::time::sleep(ACCEPT_RETRY).await;
    }
}

fn pid_of(stream: &UnixStream) -> Option<u32> {
    u32::try_from(stream.peer_cred().ok()?.pid()?).ok().filter(|pid| *pid > 0)
}

fn peer(stream: &UnixStream) -> String {
    pid_of(stream).map_or_else(|| "a front end".to_owned(), |pid| format!("process {pid}"))
}
