//! Every planted bug of this crate is seen by one of the tests.

use cairn_stdx::planted;

#[test]
fn each_planted_bug_is_seen() {
    if !planted::available() {
        return;
    }
    let plants: [(&'static str, fn()); 13] = [
        (
            "cs_skip_epoch_check_on_unmap",
            crate::basics::only_the_fenced_epoch_reads_and_writes_across_kill_and_power_cut,
        ),
        ("cs_epoch_compared_loosely", crate::basics::only_the_fenced_epoch_reads_and_writes_across_kill_and_power_cut),
        ("cs_epoch_only_in_memory", crate::basics::only_the_fenced_epoch_reads_and_writes_across_kill_and_power_cut),
        ("cs_mark_counts_undurable", crate::basics::durable_marks_follow_flushes_and_the_timer),
        ("cs_old_link_still_served", crate::basics::packets_of_an_older_link_never_follow_those_of_a_newer),
        ("cs_rebuilt_without_tail", crate::rebuilds::what_is_copied_stands_under_the_write_it_comes_from),
        (
            "cs_holes_copied_without_tail",
            crate::rebuilds::a_write_sent_again_to_a_copy_made_of_a_later_trim_has_no_effect,
        ),
        ("cs_settle_forgets_doubts", crate::rebuilds::what_a_copy_left_out_of_a_take_over_has_alone_does_not_survive),
        ("cs_half_begun_rebuild_goes_on", crate::rebuilds::a_rebuild_whose_beginning_was_cut_short_begins_anew),
        ("cs_rebuild_begins_when_durable", crate::rebuilds::a_copy_serves_nothing_from_the_moment_its_rebuild_begins),
        ("cs_settles_before_doubts_are_durable", crate::rebuilds::a_settled_mark_waits_for_the_tags_it_stands_behind),
        ("cs_source_may_be_stale", crate::rebuilds::a_stale_source_is_no_source_and_the_next_one_is_tried),
        ("cs_copy_of_one_source", crate::rebuilds::a_copy_has_the_highest_unsettled_writes_of_all_its_sources),
    ];
    for (bug, test) in plants {
        test();
        planted::activate(Some(bug));
        let caught = std::panic::catch_unwind(test).is_err();
        planted::activate(None);
        assert!(caught, "nobody saw {bug}");
    }
}
