//! The targets: one file each, and one for all control messages.

use crate::Target;

mod arguments;
mod auth;
mod backup;
mod backup_catalogue;
mod backup_index;
mod bridge;
mod client_core;
mod cluster_files;
mod control;
mod cs_core;
mod cs_tag;
mod cutter;
mod data;
mod forward;
mod frames;
mod id_token;
mod image_redb;
mod iscsi;
mod journal_disk;
mod limited_host;
mod listings;
mod mds_core;
mod meta_command;
mod metric_report;
mod nbd;
mod nfs;
mod nvme;
mod nvme_auth;
mod pack_record;
mod qcow2;
mod raft_log;
mod raft_message;
mod repository;
mod s3_call;
mod s3_chunks;
mod s3_form;
mod s3_policy;
mod sealed_index;
mod shared_ring;
mod snapshot_stream;
mod store_disk;
mod tls_files;
mod tls_records;
mod vhost_ring;

/// All of them, in the order of the table.
pub static TARGETS: &[Target] = &[
    frames::TARGET,
    cutter::TARGET,
    shared_ring::TARGET,
    auth::TARGET,
    tls_records::TARGET,
    data::TARGET,
    control::MDS_CALL,
    control::MDS_REPLY,
    control::MDS_PUSH,
    control::IMAGE_PIECE,
    control::CS_CALL,
    control::CS_REPLY,
    raft_message::TARGET,
    nbd::TARGET,
    nvme::TARGET,
    nvme_auth::TARGET,
    iscsi::TARGET,
    nfs::TARGET,
    vhost_ring::TARGET,
    forward::TARGET,
    bridge::TARGET,
    s3_form::TARGET,
    s3_policy::TARGET,
    s3_call::TARGET,
    s3_chunks::TARGET,
    store_disk::TARGET,
    journal_disk::TARGET,
    cs_tag::TARGET,
    raft_log::TARGET,
    image_redb::TARGET,
    meta_command::TARGET,
    limited_host::TARGET,
    cs_core::TARGET,
    mds_core::TARGET,
    client_core::TARGET,
    repository::TARGET,
    cluster_files::TARGET,
    arguments::TARGET,
    tls_files::TARGET,
    listings::TARGET,
    backup::TARGET,
    snapshot_stream::TARGET,
    qcow2::TARGET,
    pack_record::TARGET,
    sealed_index::TARGET,
    backup_index::TARGET,
    backup_catalogue::TARGET,
    metric_report::TARGET,
    id_token::TARGET,
];
