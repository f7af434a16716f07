//! Why a space is not a `crdts::Map` of `Orswot`s. Both tests run the same four writes to one key:
//!
//! 1. Node A adds `old`, and nodes B and C receive it.
//! 2. Concurrently, A adds `new`, B removes `old`, and C removes the key.
//!
//! Only `new` should remain, in whichever order the three states are merged.

use consilience_crdt::model::Change;
use crdts::{CmRDT, CvRDT, Map, Orswot};

use crate::support::{copy, episodes, pattern, replica};

const KEY: &str = "key";

type Nested = Map<&'static str, Orswot<&'static str, char>, char>;

/// Merging C into B erases A's dot from the clock of the inner set, which was the set's only record
/// that `old` was removed. If a later version of `crdts` fails this test, revise the rejected
/// alternative in `docs/design.md`.
#[test]
fn a_map_of_orswots_revives_a_removed_member_depending_on_the_merge_order() {
    let context = |map: &Nested, actor| map.read_ctx().derive_add_ctx(actor);
    let mut a = Nested::new();
    a.apply(a.update(KEY, context(&a, 'a'), |set, add| set.add("old", add)));
    let mut b = a.clone();
    let mut c = a.clone();

    a.apply(a.update(KEY, context(&a, 'a'), |set, add| set.add("new", add)));
    b.apply(b.update(KEY, context(&b, 'b'), |set, _| {
        set.rm("old", set.contains(&"old").derive_rm_ctx())
    }));
    c.apply(c.rm(KEY, c.get(&KEY).derive_rm_ctx()));

    let members = |states: [&Nested; 3]| {
        let mut merged = Nested::new();
        for state in states {
            merged.validate_merge(state).unwrap();
            merged.merge(state.clone());
        }
        merged.get(&KEY).val.unwrap().read().val
    };
    assert_eq!(members([&b, &a, &c]), ["new"].into());
    assert_eq!(members([&b, &c, &a]), ["new", "old"].into());
}

#[test]
fn replicas_keep_the_member_removed_in_every_merge_order() {
    let cite = |episode| Change::CiteMissing(pattern(KEY), episodes(&[episode]));
    let [mut a, mut b, mut c] = [1, 2, 3].map(replica);
    a.write(&cite("old"), 0).unwrap();
    b.pull_from(&mut a).unwrap();
    c.pull_from(&mut a).unwrap();

    a.write(&cite("new"), 0).unwrap();
    b.write(&Change::Retract(pattern(KEY), episodes(&["old"])), 0)
        .unwrap();
    c.write(&Change::Remove(pattern(KEY)), 0).unwrap();

    // Without their logs, the replicas can only send states.
    let mut states = [a, b, c];
    for state in &mut states {
        state.truncate(u64::MAX).unwrap();
    }
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        let mut merged = replica(4);
        for index in order {
            merged.merge(copy(&states[index], 5));
        }
        let found = merged.get(&pattern(KEY)).unwrap().unwrap();
        assert_eq!(found.episodes, episodes(&["new"]), "order {order:?}");
    }
}
