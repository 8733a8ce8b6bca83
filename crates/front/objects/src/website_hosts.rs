//! The host names under which the gateways serve buckets as websites.
//!
//! Only an operator names them. If every host with a bucket of its name were a website, a user could take over a name
//! at which others reach the API.

use crate::catalog::{Catalog, GatewaySettings, SETTINGS, View};
use cairn_macros::boxed;
use cairn_service::Error;
use cairn_types::name::NameRule;
use cairn_wire::mds::MdsError;
use std::sync::Arc;

/// They are all in one record.
const HOSTS_MAX: usize = 4000;
const HOST_SIZE_MAX: usize = 128;
const WILDCARD: &str = "*.";

/// The website that a host name belongs to.
#[derive(Debug, PartialEq, Eq)]
pub struct Site<'a> {
    pub bucket: &'a str,
    /// The end of the host name that an operator has named.
    pub domain: &'a str,
}

impl GatewaySettings {
    /// `host` is in lower case, and has no port. The longest entry that matches decides.
    pub fn site_of<'a>(&self, host: &'a str) -> Option<Site<'a>> {
        if self.website_hosts.is_empty() || host.contains('*') || host.len() > 2 * HOST_SIZE_MAX {
            return None;
        }
        if self.website_hosts.contains(host) {
            return Some(Site { bucket: host, domain: host });
        }
        let mut splits = host.match_indices('.').map(|(at, _)| Site { bucket: &host[..at], domain: &host[at + 1..] });
        splits.find(|site| self.website_hosts.contains(&format!("{WILDCARD}{}", site.domain)))
    }

    /// True if a bucket of this name would answer for a whole host, so that only an operator may create it.
    pub fn reserves(&self, bucket: &str) -> bool {
        self.website_hosts.contains(bucket)
    }

    /// The host names of a bucket's website.
    pub fn hosts_of(&self, bucket: &str) -> Vec<String> {
        let domains = self.website_hosts.iter().filter_map(|host| host.strip_prefix(WILDCARD));
        let hosts = [bucket.to_owned()].into_iter().chain(domains.map(|domain| format!("{bucket}.{domain}")));
        hosts.filter(|host| self.site_of(host).is_some_and(|site| site.bucket == bucket)).collect()
    }
}

fn check_host(host: &str) -> Result<(), MdsError> {
    let domain = host.strip_prefix(WILDCARD).unwrap_or(host);
    let is_name = domain.split('.').all(|label| NameRule::new(63, "-_").allows(label));
    let is_address = domain.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    if !is_name || is_address || !host.contains('.') || host.len() > HOST_SIZE_MAX {
        let rule = "a website host is a name such as www.example.com or *.sites.example.net, without a port";
        return Err(MdsError::Invalid(rule.into()));
    }
    Ok(())
}

impl Catalog {
    /// Serves the bucket with the name `host` under that name, or with `*.DOMAIN` each bucket as `BUCKET.DOMAIN`.
    #[boxed]
    pub async fn add_website_host(&self, host: &str) -> Result<(), Error> {
        let host = host.to_ascii_lowercase();
        check_host(&host)?;
        let add = |settings: &mut GatewaySettings| {
            settings.website_hosts.insert(host.clone());
            if settings.website_hosts.len() > HOSTS_MAX {
                return Err(MdsError::Refused(format!("a cluster has at most {HOSTS_MAX} website hosts")));
            }
            Ok(())
        };
        self.change_settings(&add).await
    }

    /// Undoes [`Catalog::add_website_host`].
    #[boxed]
    pub async fn remove_website_host(&self, host: &str) -> Result<(), Error> {
        let host = host.to_ascii_lowercase();
        let remove = |settings: &mut GatewaySettings| {
            let was_known = settings.website_hosts.remove(&host);
            was_known.then_some(()).ok_or_else(|| MdsError::NotFound(format!("website host `{host}`")))
        };
        self.change_settings(&remove).await
    }

    /// Takes the settings of a lost site. Website hosts that were added here stay.
    #[boxed]
    pub async fn restore_settings(&self, restored: &GatewaySettings) -> Result<(), Error> {
        let merge = |settings: &mut GatewaySettings| {
            settings.access_log = restored.access_log;
            settings.website_hosts.extend(restored.website_hosts.iter().cloned());
            Ok(())
        };
        self.change_settings(&merge).await
    }

    pub(crate) async fn change_settings(
        &self,
        change: &(dyn Fn(&mut GatewaySettings) -> Result<(), MdsError> + Sync),
    ) -> Result<(), Error> {
        let plan = move |view: Arc<View>| async move {
            let mut settings = view.settings().await?.clone();
            change(&mut settings)?;
            Ok((Some(self.audit.clone().put(SETTINGS, &settings)), ()))
        };
        self.change(plan).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_named_host_or_one_below_a_wildcard_is_a_website() {
        let hosts = ["*.sites.test", "*.eu.sites.test", "shop.test"];
        let settings = GatewaySettings { access_log: false, website_hosts: hosts.map(str::to_owned).into() };
        let bucket = |host: &'static str| settings.site_of(host).map(|site| site.bucket);
        assert_eq!(["a.b.sites.test", "a.eu.sites.test", "shop.test"].map(bucket), ["a.b", "a", "shop.test"].map(Some));
        assert_eq!(["sites.test", "www.shop.test", "mysites.test", "*.sites.test", "s3.test"].map(bucket), [None; 5]);
        assert_eq!(settings.hosts_of("shop.test"), ["shop.test", "shop.test.eu.sites.test", "shop.test.sites.test"]);
        assert_eq!(settings.hosts_of("a.eu"), ["a.eu.eu.sites.test"]);
        assert_eq!(["shop.test", "a", "a.sites.test"].map(|name| settings.reserves(name)), [true, false, false]);
    }

    #[test]
    fn a_website_host_is_a_name_in_a_domain() {
        for host in ["*.localhost", "www.example.com"] {
            check_host(host).unwrap();
        }
        for host in ["", "*", "*.", "localhost", "10.0.0.1", "*.0.0.1", "a.test:80", "https://a.test", "a.*.test"] {
            assert!(check_host(host).is_err(), "{host}");
        }
    }
}
