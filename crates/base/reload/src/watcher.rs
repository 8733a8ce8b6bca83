//! The thread that reads certificate files again. A file system that hangs stalls this thread, and no handshake.

use crate::{Certificate, EXPIRY_WARNING_SECONDS, ServerTls};
use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::time::{Duration, SystemTime};

const PERIOD: Duration = Duration::from_secs(2);
const DAY_SECONDS: u64 = 86_400;

static WATCHED: Mutex<Vec<Weak<ServerTls>>> = Mutex::new(Vec::new());

/// The certificates that this process serves now.
pub fn certificates_in_use() -> Vec<Certificate> {
    watched().iter().filter_map(|tls| tls.certificate()).collect()
}

pub fn watch(tls: &Arc<ServerTls>) {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        if let Err(error) = start() {
            tracing::warn!("a renewed certificate will need a restart: {error}");
        }
    });
    let mut all = WATCHED.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|other| other.strong_count() > 0);
    all.push(Arc::downgrade(tls));
}

fn watched() -> Vec<Arc<ServerTls>> {
    WATCHED.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade).collect()
}

fn start() -> io::Result<()> {
    let (mut hangups, sender) = UnixStream::pair()?;
    hangups.set_read_timeout(Some(PERIOD))?;
    signal_hook::low_level::pipe::register(signal_hook::consts::SIGHUP, sender)?;
    let run = move || {
        let mut warned_day = 0;
        loop {
            let is_asked = hangups.read(&mut [0; 64]).is_ok();
            watched().iter().for_each(|tls| tls.reload(is_asked));
            warn_of_expiry(&mut warned_day);
        }
    };
    std::thread::Builder::new().name("certificates".to_owned()).spawn(run).map(drop)
}

/// Logs once a day.
#[expect(clippy::disallowed_methods, reason = "certificates expire by the wall clock")]
fn warn_of_expiry(warned_day: &mut u64) {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    if std::mem::replace(warned_day, now / DAY_SECONDS) == now / DAY_SECONDS {
        return;
    }
    for Certificate { path, expires, .. } in certificates_in_use() {
        match expires.saturating_sub(now) {
            0 => tracing::error!("the certificate {} has expired", path.display()),
            left @ ..=EXPIRY_WARNING_SECONDS => {
                tracing::warn!("the certificate {} expires within {} d", path.display(), left.div_ceil(DAY_SECONDS));
            }
            _ => {}
        }
    }
}
