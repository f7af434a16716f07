//! Runs random histories of edits on the real stores of two or three machines, and checks what
//! their user expects. `src/memory/facts.rs` has the rules that make this hold.
//!
//! `history` generates steps, and `world` passes each to a `replica`. `expect` compares the `view`s
//! before and after a step, and `traces` searches the files after an erasure. A seed determines the
//! steps, but the stores choose their own ids, which can decide a conflict.

#![allow(clippy::unwrap_used)]

mod expect;
mod fault;
mod history;
mod interrupt;
mod knowledge;
mod notes;
mod replica;
#[path = "../../support/seeds.rs"]
mod seeds;
mod traces;
mod view;
mod world;

use itertools::Itertools;

use self::fault::Fault;
use self::history::{Action, Change, ENTITIES, Edit, Fact, Site, Source, Step, TEXTS};

/// Seeds whose histories combine an undo, a pin or an erasure with a rename or a correction.
const REGRESSIONS: [u64; 15] = [
    5164, 5309, 5491, 5832, 6004, 10_085, 10_331, 10_691, 12_455, 21_332, 30_327, 40_641, 40_926,
    41_386, 41_751,
];

/// Drops steps and interruptions for as long as the history has the same kind of fault.
fn shrink(mut steps: Vec<Step>, mut fault: Fault) -> (Vec<Step>, Fault) {
    let mut attempt = |steps: &mut Vec<Step>, simpler: Vec<Step>| {
        if simpler != *steps
            && let Err(found) = world::run(&simpler)
            && found.kind == fault.kind
        {
            (*steps, fault) = (simpler, found);
        }
    };

    for size in [16, 8, 4, 2, 1, 1] {
        for start in (0..steps.len()).step_by(size).rev() {
            let mut shorter = steps.clone();
            shorter.drain(start..steps.len().min(start + size));
            attempt(&mut steps, shorter);
        }
    }
    for index in 0..steps.len() {
        let mut simpler = steps.clone();
        simpler[index].crash = None;
        attempt(&mut steps, simpler);
    }
    (steps, fault)
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn random_edits_do_what_the_user_expects() {
    for seed in seeds::seeds(6, 25) {
        run_history(seed, &TEXTS);
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn histories_that_once_failed_do_what_the_user_expects() {
    for seed in REGRESSIONS {
        run_history(seed, history::DISTINCT_TEXTS);
    }
}

fn run_history(seed: u64, texts: &'static [&'static str]) {
    let steps = history::generate(seed, texts);
    if let Err(fault) = world::run(&steps) {
        let (steps, fault) = shrink(steps, fault);
        panic!(
            "seed {seed}: {fault}\nhistory:\n  {}",
            steps.iter().format("\n  ")
        );
    }
}

#[test]
fn a_concurrently_renamed_note_does_not_bring_back_a_corrected_text() {
    let [here, there] = [0, 1].map(|machine| Site {
        machine,
        is_shared: false,
    });
    let fact = Fact {
        entity: ENTITIES[0],
        text: TEXTS[0],
    };
    let rename = there.step(Action::Import(Source::Followed, Change::Rename));
    for creation in [
        Action::Import(Source::Tracked, Change::Add(fact)),
        Action::Edit(Edit::StateIn("north"), fact),
    ] {
        let steps = [
            here.step(creation),
            rename,
            there.step(Action::Import(Source::Followed, Change::Add(fact))),
            here.step(Action::Edit(Edit::CorrectTo(TEXTS[1]), fact)),
            rename,
        ];
        world::run(&steps).unwrap_or_else(|fault| panic!("{fault}"));
    }
}

#[test]
fn a_renamed_note_does_not_undo_a_concurrent_deletion() {
    let [here, there] = [0, 1].map(|machine| Site {
        machine,
        is_shared: false,
    });
    let fact = Fact {
        entity: ENTITIES[1],
        text: TEXTS[0],
    };
    let rename = here.step(Action::Import(Source::Followed, Change::Rename));
    let steps = [
        here.step(Action::Import(Source::Followed, Change::Add(fact))),
        rename,
        there.step(Action::PullFacts(0)),
        rename,
        there.step(Action::Edit(Edit::Delete, fact)),
    ];
    world::run(&steps).unwrap_or_else(|fault| panic!("{fault}"));
}

#[test]
fn a_restored_fact_follows_its_renamed_note_and_merges_with_its_other_line() {
    let site = Site {
        machine: 0,
        is_shared: false,
    };
    let fact = |entity: usize, text: usize| Fact {
        entity: ENTITIES[entity],
        text: TEXTS[text],
    };
    let actions = [
        Action::Import(Source::Followed, Change::Add(fact(0, 0))),
        Action::Import(Source::Followed, Change::Add(fact(0, 1))),
        Action::Edit(Edit::Delete, fact(0, 1)),
        Action::Edit(Edit::Restore, fact(0, 1)),
        Action::Import(Source::Followed, Change::Rename),
        Action::Edit(Edit::CorrectTo(TEXTS[2]), fact(1, 1)),
        Action::Edit(Edit::CorrectTo(TEXTS[0]), fact(1, 2)),
    ];
    world::run(&actions.map(|action| site.step(action))).unwrap_or_else(|fault| panic!("{fault}"));
}

#[test]
fn a_commit_can_be_interrupted() {
    let store = consilience::Store::in_memory().unwrap();
    let memory = consilience_memory::Memory::new(store.space("default").unwrap());
    let fact = consilience_memory::NewFact::new(None, "Drinks tea").unwrap();

    assert!(interrupt::after(Some(0), || memory.remember(&fact)).is_none());
    assert!(memory.space().is_empty().unwrap());
}
