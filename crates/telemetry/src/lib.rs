//! Collects metrics from the cluster, keeps their history and exposes them to Prometheus.
