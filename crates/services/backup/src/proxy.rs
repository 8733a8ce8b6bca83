//! The proxy of a target. Every viewer sees its URL, so its password is stored with the secret key.

use crate::targets::BackupTarget;
use cairn_admin::{Error, Result};
use ureq::Proxy;

const SIZE_MAX: usize = 1024;

/// The proxy that a target names.
pub(crate) fn of(target: &BackupTarget) -> Result<Option<Proxy>> {
    let wrong = || Error::Invalid("a proxy is http://[USER@]HOST:PORT, and its password needs that user".to_owned());
    let Some(url) = &target.proxy else {
        return if target.proxy_password.is_some() { Err(wrong()) } else { Ok(None) };
    };
    let is_usable = (url.starts_with("http://") || url.starts_with("https://"))
        && url.len().max(target.proxy_password.as_ref().map_or(0, String::len)) <= SIZE_MAX;
    // A slash in a password would make the rest of it a path.
    let is_whole = |proxy: &Proxy| proxy.uri().path_and_query().is_none_or(|rest| matches!(rest.as_str(), "" | "/"));
    let proxy = Proxy::new(url).ok().filter(|it| is_usable && is_whole(it)).ok_or_else(wrong)?;
    let Some(password) = &target.proxy_password else { return Ok(Some(proxy)) };
    let builder = Proxy::builder(proxy.protocol()).host(proxy.host()).port(proxy.port());
    builder.username(proxy.username().ok_or_else(wrong)?).password(password).build().map(Some).map_err(|_| wrong())
}

/// Moves a password out of the URL.
pub(crate) fn separate_password(target: &mut BackupTarget) -> Result<()> {
    let Some(password) = of(target)?.and_then(|proxy| proxy.password().map(str::to_owned)) else { return Ok(()) };
    let without = |url: &str| {
        let (start, host) = url.rsplit_once('@')?;
        let (scheme, credentials) = start.split_once("://")?;
        Some(format!("{scheme}://{}@{host}", credentials.split(':').next()?))
    };
    target.proxy = target.proxy.as_deref().and_then(without);
    target.proxy_password = Some(password);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_reaches_the_proxy_and_never_stays_in_the_url() {
        let separated = |url: &str, password: Option<&str>| {
            let proxy = Some(url.to_owned());
            let proxy_password = password.map(String::from);
            let mut target = BackupTarget { proxy, proxy_password, ..BackupTarget::default() };
            separate_password(&mut target).ok().map(|()| target)
        };
        for (url, password) in [("http://ann:p%40%2F@h:3128", None), ("http://ann@h:3128", Some("p@/"))] {
            let target = separated(url, password).unwrap();
            assert_eq!(target.proxy.as_deref(), Some("http://ann@h:3128"));
            let proxy = of(&target).unwrap().unwrap();
            assert_eq!((proxy.username(), proxy.password(), proxy.port()), (Some("ann"), Some("p@/"), 3128));
        }
        assert!(separated("http://h:3128", None).unwrap().proxy_password.is_none());
        for (url, password) in [("http://h:3128", Some("p")), ("http://ann:1/2@h", None), ("socks5://h", None)] {
            assert!(separated(url, password).is_none(), "{url}");
        }
    }
}
