//! The state machine from outside: commands in, answers and effects out.

mod audit_log;
mod backlog;
mod bugs;
mod colocation;
mod directory_quotas;
mod directory_snapshots;
mod health_events;
mod jobs;
mod leases;
mod live_merge;
mod locality;
mod mds_health;
mod misc;
mod moves;
mod namespace;
mod packs;
mod probation;
mod quota;
mod rebalance;
mod recover;
mod relocate;
mod rename;
mod repair;
mod replace;
mod stripes;
mod support;
