//! `ureq` starts a thread and looks the name up for each request, even if it has a connection to use again.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::NextTimeout;

const LIFETIME: Duration = Duration::from_secs(1);

/// Remembers the last answer.
#[derive(Debug, Default)]
pub(super) struct CachingResolver(Mutex<Option<(Uri, Instant, ResolvedSocketAddrs)>>);

impl Resolver for CachingResolver {
    fn resolve(&self, uri: &Uri, config: &Config, timeout: NextTimeout) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let last = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((known, at, addresses)) = &*last()
            && (known.scheme(), known.authority()) == (uri.scheme(), uri.authority())
            && at.elapsed() < LIFETIME
        {
            return Ok(addresses.clone());
        }
        let addresses = DefaultResolver::default().resolve(uri, config, timeout)?;
        *last() = Some((uri.clone(), Instant::now(), addresses.clone()));
        Ok(addresses)
    }
}
