//! Shrunk histories that have once failed.

#[allow(clippy::enum_glob_use)]
use super::plan::Action::*;
use super::run;

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_tenant_that_was_added_again_still_matches_by_meaning() {
    run(
        58,
        &[
            (0, 0, DropTenant),
            (1, 0, DropTenant),
            (1, 0, AddTenant(0)),
            (2, 0, Learn(0)),
            (1, 0, Overhear(56)),
            (0, 0, AddTenant(1)),
            (0, 0, Retract(51)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_similar_pattern_is_not_exempt_from_the_retraction_of_another_episode() {
    run(
        99_051,
        &[
            (1, 0, Learn(0)),
            (2, 0, Overhear(26)),
            (2, 0, Overhear(59)),
            (2, 0, Retract(45)),
            (1, 0, Pull(2)),
            (1, 0, Retract(17)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_tenant_that_is_dropped_twice_keeps_no_erased_bytes() {
    run(
        100_072,
        &[
            (0, 0, WriteNote(0)),
            (2, 0, Pull(0)),
            (2, 0, EraseNote(0)),
            (2, 0, DropTenant),
            (2, 0, AddTenant(0)),
            (2, 0, DropTenant),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_that_has_lost_its_embedding_to_a_deletion_keeps_no_retracted_episode() {
    run(
        7_000_216,
        &[
            (0, 1, Learn(0)),
            (2, 1, Overhear(50)),
            (1, 0, Pull(2)),
            (0, 1, Forget(22)),
            (1, 0, Pull(0)),
            (2, 1, Overhear(15)),
            (1, 1, Retract(1)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_interrupted_erasure_suppresses_no_later_evidence() {
    run(
        895_035_381,
        &[
            (0, 0, Learn(0)),
            (0, 0, Crash(4)),
            (0, 0, EraseTenant),
            (2, 0, Learn(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_that_has_lost_its_embedding_to_an_erasure_keeps_no_retracted_episode() {
    run(
        1,
        &[
            (2, 1, Learn(0)),
            (1, 0, Pull(2)),
            (1, 1, EraseBelief(0)),
            (2, 1, Learn(0)),
            (1, 1, Overhear(2)),
            (1, 1, Retract(0)),
        ],
    );
    run(
        9_200_179,
        &[
            (2, 0, Learn(0)),
            (1, 0, Overhear(32)),
            (0, 0, Learn(0)),
            (0, 0, Pull(2)),
            (0, 0, EraseBelief(0)),
            (2, 0, Learn(0)),
            (0, 0, Learn(0)),
            (1, 0, Overhear(10)),
            (1, 0, Learn(0)),
            (1, 0, Pull(2)),
            (1, 0, Learn(0)),
            (1, 0, Overhear(4)),
            (1, 0, Retract(16)),
            (2, 0, Overhear(32)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_is_applied_to_the_writes_whose_record_was_repaired() {
    run(
        12_000_432,
        &[
            (1, 0, Learn(0)),
            (0, 0, Overhear(45)),
            (1, 0, DropTenant),
            (0, 0, LoseLogFile(47)),
            (2, 0, WriteNote(0)),
            (0, 0, Repair),
            (2, 0, EraseTenant),
            (1, 0, AddTenant(0)),
            (1, 0, Pull(2)),
            (0, 0, Overhear(30)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_disappears_with_its_last_episode_on_a_full_disk() {
    run(
        14_000_474,
        &[
            (1, 0, Learn(0)),
            (2, 0, Check),
            (2, 0, Pull(1)),
            (2, 0, Forget(55)),
            (2, 0, Retract(42)),
            (2, 0, FillDisk(9)),
            (2, 0, Check),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_episode_that_is_retracted_from_a_pattern_without_an_embedding_does_not_return() {
    run(
        34_058_756,
        &[
            (0, 0, Learn(0)),
            (2, 0, Forget(3)),
            (1, 0, Overhear(17)),
            (2, 0, Pull(1)),
            (1, 0, Learn(0)),
            (2, 0, Retract(59)),
            (1, 1, Pull(2)),
            (1, 0, Retract(41)),
        ],
    );
    run(
        335_342_265,
        &[
            (0, 0, Learn(0)),
            (1, 0, Overhear(18)),
            (2, 0, Pull(1)),
            (0, 0, Pull(2)),
            (0, 0, EraseBelief(0)),
            (2, 0, Learn(0)),
            (0, 0, Pull(2)),
            (0, 0, Retract(20)),
        ],
    );
}

/// The manual accepts that a removal does not reach what a pattern without an embedding hides.
#[test]
#[ignore = "slow"]
fn a_removal_covers_only_the_episodes_that_it_has_seen_of_a_pattern_without_an_embedding() {
    run(
        711_211,
        &[
            (0, 0, Learn(0)),
            (2, 0, Pull(0)),
            (1, 0, Overhear(13)),
            (2, 0, EraseTenant),
            (0, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, Pull(2)),
            (1, 0, Pull(0)),
            (1, 0, RemoveBelief(0)),
        ],
    );
    run(
        711_809,
        &[
            (1, 0, WriteNote(0)),
            (2, 0, Learn(0)),
            (1, 0, Overhear(23)),
            (0, 0, Learn(0)),
            (1, 0, Learn(1)),
            (0, 0, Pull(1)),
            (0, 0, Forget(58)),
            (1, 0, Learn(0)),
            (0, 0, RemoveBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_read_error_while_the_full_index_is_opened_does_not_close_the_store() {
    run(1014, &[(0, 0, FailRead(30)), (0, 0, Place)]);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_peer_that_has_lost_a_pattern_does_not_end_the_repair_of_a_log() {
    run(
        1340,
        &[
            (1, 0, Learn(1)),
            (0, 0, Pull(1)),
            (1, 0, Learn(0)),
            (1, 0, LoseLogFile(53)),
            (0, 0, Pull(1)),
            (1, 0, Learn(0)),
            (2, 0, Pull(1)),
            (1, 0, LoseIndex),
            (1, 0, Pull(2)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_report_of_only_retracted_episodes_does_not_recreate_a_deleted_pattern() {
    run(
        68,
        &[
            (2, 0, AddTenant(0)),
            (2, 0, Learn(0)),
            (2, 0, Retract(23)),
            (2, 0, Retract(26)),
            (2, 0, AddTenant(0)),
            (2, 0, Overhear(7)),
            (1, 0, AddTenant(2)),
            (2, 0, Forget(44)),
            (2, 0, RemoveNote(0)),
            (0, 0, Compact),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_read_error_at_the_end_of_a_compaction_keeps_no_event_from_the_peers() {
    run(
        2_000_160,
        &[(1, 0, Check), (1, 0, FailRead(58)), (1, 0, Compact)],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_that_a_report_does_not_store_gives_no_belief_its_id() {
    run(
        2_000_589,
        &[
            (2, 0, Learn(0)),
            (2, 0, Retract(41)),
            (0, 0, Learn(0)),
            (2, 0, ForgetMany(3)),
            (2, 0, Overhear(39)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_tenant_may_serve_nothing_while_a_full_disk_interrupts_its_erasure() {
    run(
        3_000_048,
        &[
            (2, 0, Learn(0)),
            (2, 0, FillDisk(2916)),
            (2, 0, WriteNote(0)),
            (2, 0, EraseTenant),
            (2, 0, Check),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_regains_its_embedding_in_the_report_with_which_its_belief_returns() {
    run(
        3_000_980,
        &[
            (0, 0, Pull(2)),
            (1, 0, Learn(0)),
            (0, 0, Exchange),
            (0, 0, Check),
            (0, 0, Pull(1)),
            (0, 0, Pull(1)),
            (0, 0, BringBack(0)),
            (2, 0, Pull(1)),
            (0, 0, Pull(1)),
            (2, 0, RemoveBelief(0)),
            (0, 0, Learn(0)),
            (2, 0, Pull(1)),
            (2, 0, Learn(0)),
            (2, 0, BringBack(0)),
            (1, 0, Learn(0)),
            (2, 0, EraseBelief(1)),
            (2, 0, Pull(1)),
            (2, 0, Pull(1)),
            (2, 0, Pull(0)),
            (2, 0, Learn(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_episodes_of_a_pattern_without_an_embedding_are_no_old_evidence_of_a_meaning() {
    run(
        3_001_195,
        &[
            (0, 0, Learn(0)),
            (1, 0, Pull(0)),
            (0, 0, Learn(0)),
            (1, 0, EraseBelief(0)),
            (2, 0, Learn(0)),
            (2, 0, Pull(0)),
            (1, 0, Learn(0)),
            (2, 0, Pull(1)),
            (2, 0, RemoveBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_quote_also_finds_the_belief_whose_member_has_it() {
    run(
        3_000_100,
        &[
            (0, 0, Learn(0)),
            (2, 1, Pull(0)),
            (2, 0, Learn(0)),
            (2, 0, Learn(0)),
            (1, 0, Pull(2)),
            (1, 0, EraseBelief(0)),
            (0, 0, EraseBelief(0)),
            (0, 0, Pull(2)),
            (0, 0, Learn(0)),
            (2, 0, Learn(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_compaction_removes_a_deleted_episode_that_an_unfinished_catch_up_has_fetched() {
    run(
        300_336_647,
        &[
            (0, 1, Learn(0)),
            (2, 1, Learn(0)),
            (2, 0, Learn(1)),
            (2, 0, FillDisk(100)),
            (2, 0, FillDisk(1521)),
            (2, 0, Compact),
            (0, 0, Learn(0)),
            (1, 1, Pull(0)),
            (1, 0, FillDisk(729)),
            (1, 0, Pull(2)),
            (1, 0, FillDisk(3025)),
            (1, 0, ForgetMany(44)),
            (1, 1, Compact),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_without_episodes_disappears_with_the_last_episode_of_its_continuation() {
    run(
        300_336_996,
        &[
            (0, 0, Overhear(44)),
            (0, 1, WriteNote(0)),
            (0, 1, Pull(2)),
            (0, 0, FillDisk(81)),
            (0, 0, Retract(27)),
            (0, 0, Learn(0)),
            (0, 1, WriteNote(1)),
            (0, 0, LoseIndex),
            (0, 1, WriteNote(0)),
            (0, 0, Learn(0)),
            (0, 0, RestoreTenant(53)),
            (0, 0, WriteNote(0)),
            (0, 0, Learn(0)),
            (0, 1, Pull(2)),
            (0, 0, WriteNote(1)),
            (0, 0, LoseIndex),
            (0, 0, WriteNote(1)),
            (0, 0, Retract(37)),
            (0, 0, FillDisk(324)),
            (0, 0, RestoreTenant(46)),
            (0, 1, Retract(59)),
            (0, 0, WriteNote(0)),
            (0, 0, Overhear(13)),
            (0, 0, ForgetMany(31)),
            (0, 0, ForgetMany(8)),
            (1, 0, Retract(9)),
            (0, 0, LoseIndex),
            (0, 0, Retract(41)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn reports_settle_after_one_has_confirmed_the_pattern_of_another_node() {
    run(
        8_000_754,
        &[
            (0, 0, Learn(0)),
            (2, 0, Pull(0)),
            (2, 0, Learn(0)),
            (2, 0, Forget(59)),
            (2, 0, Learn(0)),
            (2, 0, Overhear(56)),
            (2, 0, Learn(0)),
            (2, 0, Pull(1)),
            (1, 0, Overhear(8)),
            (1, 0, Learn(1)),
            (2, 0, Restart),
            (2, 0, Pull(1)),
            (2, 0, RemoveBelief(0)),
            (2, 0, Learn(1)),
            (2, 0, Pull(1)),
            (0, 0, Learn(1)),
            (0, 0, Check),
            (0, 0, Overhear(51)),
            (0, 0, Overhear(30)),
            (0, 0, Pull(2)),
            (0, 0, RemoveBelief(1)),
            (0, 0, Restart),
            (0, 0, Learn(0)),
            (0, 0, Learn(0)),
            (0, 0, Overhear(26)),
            (0, 0, Learn(0)),
            (0, 0, Learn(0)),
            (0, 0, Overhear(25)),
            (2, 0, Forget(57)),
            (2, 0, Forget(23)),
            (0, 0, Forget(36)),
            (1, 0, Forget(0)),
            (1, 0, Restart),
            (1, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, Learn(1)),
            (1, 0, Overhear(27)),
            (1, 0, Learn(0)),
            (0, 0, Restart),
            (0, 0, Overhear(19)),
            (0, 0, Learn(0)),
            (0, 0, Overhear(23)),
            (0, 0, Restart),
            (0, 0, Pull(2)),
            (0, 0, Pull(1)),
            (0, 0, Forget(47)),
            (0, 0, Overhear(54)),
            (0, 0, Learn(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_tenant_whose_erasure_a_crash_interrupts_still_stores_a_manual_write() {
    run(
        8_000_834,
        &[
            (1, 0, Learn(0)),
            (0, 0, Learn(0)),
            (2, 0, Pull(1)),
            (2, 0, EraseTenant),
            (0, 0, WriteNote(0)),
            (0, 1, Pull(2)),
            (0, 0, Crash(2)),
            (0, 0, Check),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_snapshot_whose_events_were_in_a_lost_file_can_be_dumped_and_loaded() {
    run(
        9_100_458,
        &[
            (0, 0, FillDisk(3249)),
            (0, 1, RemoveBelief(0)),
            (0, 0, WriteNote(0)),
            (0, 1, FillDisk(2401)),
            (0, 0, WriteNote(0)),
            (0, 0, Forget(7)),
            (0, 0, Crash(6)),
            (1, 0, RemoveBelief(0)),
            (0, 1, Pull(1)),
            (0, 1, Compact),
            (0, 0, LoseLogFileAndIndex(29)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_removal_uses_the_meaning_that_only_its_tombstone_still_has() {
    run(
        1_680_091,
        &[
            (1, 0, Learn(0)),
            (0, 0, Pull(1)),
            (0, 0, EraseBelief(0)),
            (1, 0, Learn(0)),
            (1, 0, Retract(3)),
            (1, 0, Pull(0)),
            (2, 0, Learn(0)),
            (1, 0, RemoveBelief(0)),
            (2, 0, Learn(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_compaction_after_a_drop_does_not_hide_it_from_an_erasure() {
    run(
        1_680_670,
        &[
            (1, 0, WriteNote(0)),
            (0, 0, Pull(1)),
            (0, 0, EraseNote(0)),
            (2, 0, Pull(0)),
            (2, 0, DropTenant),
            (2, 0, AddTenant(1)),
            (2, 0, DropTenant),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_text_that_one_node_has_lost_takes_no_write_of_a_peer_with_it() {
    run(
        1_681_156,
        &[
            (0, 0, WriteNote(1)),
            (0, 0, EraseTenant),
            (2, 0, WriteNote(0)),
            (0, 0, WriteNote(0)),
            (1, 0, WriteNote(0)),
            (1, 0, LoseStore),
            (1, 0, ForgetMany(32)),
            (1, 1, Pull(2)),
            (1, 0, CiteAgain(50)),
            (2, 0, Retract(53)),
            (2, 0, Pull(0)),
            (2, 0, LoseLogFile(23)),
            (1, 1, Pull(2)),
            (2, 0, WriteNote(0)),
            (2, 0, LoseIndex),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_belief_returns_after_its_tombstone_has_lost_the_embedding_to_damage() {
    run(
        424_763_989,
        &[
            (1, 0, Learn(0)),
            (1, 0, RemoveBelief(0)),
            (0, 0, Pull(1)),
            (1, 1, LoseStore),
            (0, 0, LoseLogFile(5)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_deletion_during_the_erasure_of_a_tenant_leaves_no_active_tombstone() {
    run(
        47,
        &[
            (1, 0, FillDisk(1)),
            (1, 0, FillDisk(1369)),
            (1, 0, Learn(1)),
            (1, 0, RemoveBelief(1)),
            (1, 0, Learn(1)),
            (0, 0, Pull(1)),
            (1, 0, Retain(2)),
            (0, 0, EraseTenant),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn old_evidence_during_the_erasure_of_a_belief_leaves_no_active_tombstone() {
    run(
        551_541_226,
        &[
            (1, 0, Learn(0)),
            (1, 0, RemoveBelief(0)),
            (0, 0, Learn(0)),
            (0, 0, Pull(1)),
            (0, 0, Overhear(11)),
            (1, 0, EraseBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pattern_that_has_lost_its_embedding_to_damage_keeps_no_retracted_episode() {
    run(
        135,
        &[
            (1, 0, Learn(0)),
            (0, 0, Pull(1)),
            (2, 0, Overhear(35)),
            (2, 0, LoseLogFile(32)),
            (0, 0, Retract(18)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_placed_node_sends_no_other_tenant_through_a_folder() {
    run(
        178_315,
        &[
            (1, 0, Place),
            (1, 1, Learn(0)),
            (1, 1, Exchange),
            (0, 1, Exchange),
            (0, 1, Check),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_copy_that_arrives_just_before_a_restart_is_erased() {
    run(
        181_944,
        &[
            (1, 0, Learn(0)),
            (0, 0, Learn(0)),
            (0, 0, Pull(2)),
            (0, 0, EraseTenant),
            (1, 0, Reconsider),
            (2, 0, Overhear(47)),
            (0, 0, Pull(2)),
            (1, 0, Release(false)),
            (1, 0, Release(true)),
            (1, 0, ForgetMany(32)),
            (1, 0, BringBack(1)),
            (0, 0, LoseIndex),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_reaches_the_log_of_a_report_under_another_id_that_was_removed() {
    run(
        190_467,
        &[
            (2, 0, Learn(0)),
            (2, 0, Learn(1)),
            (0, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, Overhear(43)),
            (0, 0, RemoveBelief(0)),
            (1, 0, EraseBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_reaches_the_log_of_a_report_under_another_id_that_was_dropped() {
    run(
        191_501,
        &[
            (1, 0, Learn(0)),
            (1, 0, DropTenant),
            (0, 0, Overhear(18)),
            (0, 0, EraseBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_reaches_the_log_of_a_concurrent_quote() {
    run(
        190_523,
        &[
            (1, 0, Learn(0)),
            (2, 0, Learn(0)),
            (0, 0, Learn(1)),
            (2, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, Pull(0)),
            (2, 0, Learn(1)),
            (0, 0, ForgetMany(29)),
            (0, 0, Learn(0)),
            (1, 0, EraseBelief(1)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_erasure_of_a_damaged_node_covers_what_it_has_lost() {
    run(
        190_109,
        &[
            (1, 0, WriteNote(0)),
            (0, 0, WriteNote(1)),
            (2, 0, Pull(0)),
            (2, 0, Pull(1)),
            (2, 0, LoseLogFileAndIndex(24)),
            (2, 0, Pull(0)),
            (2, 0, EraseTenant),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_reaches_the_log_of_a_report_under_another_id_that_was_deleted() {
    run(
        181_678,
        &[
            (2, 0, Learn(0)),
            (0, 0, Overhear(24)),
            (0, 0, Retain(1)),
            (1, 0, DropTenant),
            (1, 0, AddTenant(2)),
            (1, 0, EraseBelief(0)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_report_need_not_heal_what_is_older_than_a_failed_erasure() {
    run(
        191_756,
        &[
            (2, 0, Check),
            (2, 0, Learn(0)),
            (2, 1, LoseLogFile(3)),
            (2, 0, Repair),
            (2, 0, EraseTenant),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_reaches_the_log_of_a_deleted_report_although_its_author_has_an_incomplete_log() {
    run(
        200_871,
        &[
            (1, 1, Learn(0)),
            (0, 1, Overhear(26)),
            (0, 1, EraseBelief(0)),
            (2, 1, ForgetMany(2)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_retraction_from_a_continuation_without_an_embedding_lasts() {
    run(
        182_432,
        &[
            (1, 0, Learn(0)),
            (2, 0, Pull(1)),
            (2, 0, Learn(0)),
            (2, 0, Learn(0)),
            (1, 0, Pull(2)),
            (2, 0, Learn(0)),
            (1, 0, RemoveBelief(0)),
            (2, 0, Learn(0)),
            (1, 0, Pull(2)),
            (2, 0, Learn(0)),
            (0, 0, Pull(1)),
            (0, 0, Learn(0)),
            (0, 0, Pull(2)),
            (1, 0, Pull(0)),
            (1, 0, Retract(56)),
        ],
    );
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_belief_that_awaits_another_embedding_keeps_its_matches() {
    run(
        250_663,
        &[
            (0, 0, Forget(43)),
            (0, 0, Learn(0)),
            (0, 0, LoseIndex),
            (0, 0, Forget(15)),
            (1, 0, Learn(0)),
            (1, 0, Overhear(0)),
            (2, 0, Forget(54)),
            (2, 0, Pull(0)),
            (2, 0, ForgetMany(57)),
            (2, 0, Learn(0)),
            (2, 0, Pull(0)),
            (2, 0, Compact),
            (2, 0, Pull(1)),
            (2, 0, Forget(42)),
            (2, 0, Overhear(41)),
            (2, 0, Check),
            (2, 0, Learn(0)),
            (2, 0, Check),
            (2, 0, Forget(10)),
            (2, 0, Learn(0)),
            (2, 0, RestoreTenant(23)),
            (2, 0, ForgetMany(45)),
            (2, 0, Crash(0)),
            (2, 0, Learn(0)),
            (1, 0, Learn(0)),
            (1, 0, ForgetMany(58)),
            (1, 0, Check),
            (1, 0, Pull(2)),
            (1, 0, Forget(37)),
            (1, 0, Forget(6)),
        ],
    );
}
