//! The management service: REST API, metrics and web console.
