//! Every planted bug of the client is seen by a test that passes without it.

use crate::faults::{
    earlier_holder_beside_all_copies, one_never_returns, release_makes_durable, reopening_goes_on,
    silent_server_is_given_up, stale_replica_is_not_read,
};
use crate::full::{volumes_open_while_servers_are_full, what_a_full_server_lost_comes_back};
use crate::lost_lease::flush_after_a_lost_lease;
use crate::moved_chunks::{
    moved_chunks_are_found, process_of_a_replaced_disk_is_left_alone, uncreated_chunks_find_another_place,
};
use crate::random_faults::storm;
use crate::short_logs::{
    neither_of_two_written_stores_is_let_in, shorter_log_is_found_out, undone_start_is_not_used_by_the_next,
    writer_dies_with_a_disk_that_lied,
};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Where a bug is rare, `scenario` starts at a seed that is known to expose it.
fn found(name: &'static str, seeds: u64, scenario: impl Fn(u64)) {
    cairn_stdx::planted::activate(Some(name));
    let seen = (0..seeds).any(|seed| catch_unwind(AssertUnwindSafe(|| scenario(seed))).is_err());
    cairn_stdx::planted::activate(None);
    assert!(seen, "{name} was not seen within {seeds} seeds");
}

#[test]
fn acknowledging_before_all_replicas_is_seen() {
    found("acknowledge_before_all_replicas", 500, |seed| storm(5066 + seed));
}

#[test]
fn forgetting_a_replica_in_a_version_change_is_seen() {
    found("forget_replica_in_version_change", 2000, |seed| storm(5000 + seed));
}

#[test]
fn taking_the_lower_epoch_in_a_tail_merge_is_seen() {
    found("tail_merge_takes_lower_epoch", 500, |seed| storm(5202 + seed));
}

#[test]
fn trusting_the_clock_too_long_is_seen() {
    found("holder_trusts_its_clock_too_long", 10, |seed| stale_replica_is_not_read(62 + seed));
}

#[test]
fn releasing_before_draining_is_seen() {
    found("release_before_drain", 1, |_| release_makes_durable());
}

#[test]
fn reusing_a_sequence_after_reopening_is_seen() {
    found("sequence_reused_after_reopen", 1, |_| reopening_goes_on());
}

#[test]
fn taking_a_moved_chunk_for_one_never_written_is_seen() {
    found("absence_not_confirmed", 24, |seed| moved_chunks_are_found(81 + seed));
}

#[test]
fn vouching_for_what_was_lost_is_seen() {
    found("cs_vouches_for_what_it_lost", 4, what_a_full_server_lost_comes_back);
}

#[test]
fn waiting_for_room_at_a_take_over_is_seen() {
    found("take_over_needs_room", 1, |_| volumes_open_while_servers_are_full());
}

#[test]
fn waiting_for_a_lost_server_to_create_a_chunk_is_seen() {
    found("uncreated_chunks_stay", 1, |_| uncreated_chunks_find_another_place());
}

#[test]
fn opening_beside_an_earlier_holder_is_seen() {
    found("opened_beside_an_earlier_holder", 1, |seed| earlier_holder_beside_all_copies(25 + seed));
}

#[test]
fn copies_that_leave_while_none_is_there_are_seen() {
    found("copies_leave_unheard", 3, |missing| one_never_returns(1 + missing as usize));
}

#[test]
fn waiting_for_a_stuck_server_is_seen() {
    found("client_waits_for_stuck_server", 1, |_| silent_server_is_given_up(13));
}

#[test]
fn ignoring_what_clients_heard_of_a_log_is_seen() {
    found("heard_logs_ignored", 1, |seed| shorter_log_is_found_out(90 + seed, false));
}

#[test]
fn using_a_process_that_was_turned_away_is_seen() {
    for has_a_link in [false, true] {
        found("client_trusts_any_process", 1, |_| undone_start_is_not_used_by_the_next(160, has_a_link));
    }
}

#[test]
fn forgetting_writes_to_a_start_that_is_undone_is_seen() {
    found("writes_to_undone_start_forgotten", 1, |_| neither_of_two_written_stores_is_let_in(170));
}

#[test]
fn settling_what_nobody_else_has_been_told_is_seen() {
    found("settled_before_witnessed", 20, |seed| writer_dies_with_a_disk_that_lied(130 + seed));
}

#[test]
fn a_flush_that_vouches_for_lost_writes_is_seen() {
    found("flush_vouches_for_lost_writes", 1, |seed| flush_after_a_lost_lease(170 + seed, 3));
}

#[test]
fn writing_to_the_process_of_a_replaced_disk_is_seen() {
    found("client_writes_to_old_disk", 1, |seed| process_of_a_replaced_disk_is_left_alone(100 + seed));
}
