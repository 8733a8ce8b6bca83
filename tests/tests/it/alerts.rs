//! Alerts, their delivery and `cairn explain`.
