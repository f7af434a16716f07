//! Shrunk histories that have once failed.

#[allow(clippy::enum_glob_use)]
use super::plan::Action::*;
use super::run;

#[test]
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
fn a_log_of_one_empty_file_has_lost_the_others() {
    run(
        140,
        &[
            (1, 0, Learn(1)),
            (1, 0, Learn(0)),
            (1, 0, FillDisk(169)),
            (1, 0, FillDisk(900)),
            (2, 0, Pull(1)),
            (1, 0, Compact),
            (1, 0, RemoveBelief(0)),
            (1, 0, LoseLogFile(5)),
            (1, 0, Pull(2)),
        ],
    );
}
