//! The metrics of the monthly usage, and of the limits of S3 users.

use cairn_admin::access::Scope;
use cairn_admin::billing::{self, Ledger, UsageRequest, UsageRow};
use cairn_objects::catalog::{Catalog, RateLimits};
use cairn_telemetry::prometheus::Families;
use cairn_types::Timestamp;

/// Users with series: the busiest.
const USERS_MAX: usize = 10_000;

#[derive(Default)]
pub(crate) struct BillingMetrics {
    samples: Vec<(Ledger, Timestamp)>,
    traffic: Vec<UsageRow>,
    limits: Vec<(String, RateLimits)>,
}

impl BillingMetrics {
    pub async fn read(catalog: &Catalog) -> cairn_admin::Result<Self> {
        let mut samples = Vec::new();
        for ledger in [Ledger::Volumes, Ledger::S3, Ledger::Projects] {
            samples.extend(billing::last_sample(&catalog.handle().store(), ledger).await?.map(|time| (ledger, time)));
        }
        let request = UsageRequest { month: "current", by: Some("user"), tag: None, s3_users: None };
        let mut traffic = billing::report(catalog.handle(), &Scope::ALL, request).await?.rows;
        traffic.sort_by_key(|row| std::cmp::Reverse(row.read_requests + row.write_requests));
        traffic.truncate(USERS_MAX);
        let users = catalog.refresh().await?.users().await?;
        let limited = users.iter().filter(|user| !user.limits.is_unlimited()).take(USERS_MAX);
        Ok(Self { samples, traffic, limits: limited.map(|user| (user.name.clone(), user.limits)).collect() })
    }

    pub fn add_to(&self, out: &mut Families) {
        let help = "When the usage of `volumes`, `s3` or `projects` was last sampled for billing.";
        let family = out.gauge("usage_sampled_timestamp_seconds", &["ledger"], help);
        for (ledger, time) in &self.samples {
            family.set(vec![ledger.name().to_owned()], time.as_secs() as f64);
        }
        let mut counter = |name: &str, help: &str, value: fn(&UsageRow) -> u64| {
            let family = out.counter(name, &["user", "user_id"], help);
            for row in &self.traffic {
                let labels = vec![row.user.clone().unwrap_or_default(), row.user_id.clone().unwrap_or_default()];
                family.set(labels, value(row) as f64);
            }
        };
        counter("s3_user_requests", "Billed requests in this month, for the 10,000 busiest users.", |row| {
            row.read_requests + row.write_requests + row.delete_requests
        });
        counter("s3_user_received_bytes", "Bytes in their bodies.", |row| row.received_bytes);
        counter("s3_user_sent_bytes", "Bytes in the bodies of their responses.", |row| row.sent_bytes);
        counter("s3_user_throttled_requests", "Requests that a limit has refused.", |row| row.throttled_requests);
        let mut gauge = |name: &str, help: &str, value: fn(&RateLimits) -> Option<u64>| {
            let family = out.gauge(name, &["user"], help);
            for (user, limit) in self.limits.iter().filter_map(|(user, limits)| Some((user, value(limits)?))) {
                family.set(vec![user.clone()], limit as f64);
            }
        };
        gauge("s3_user_limit_requests", "Most requests per second, if limited.", |limits| limits.requests);
        gauge("s3_user_limit_bytes", "Most bytes per second, if limited.", |limits| limits.bandwidth);
    }
}
