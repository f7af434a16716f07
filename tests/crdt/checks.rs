//! Checks: pulls that compare digests of the version vectors before they send any row.

use consilience_crdt::model::{Actor, Change, Digest, Hash4};
use consilience_crdt::replica::{
    Client, Error, Memory, Next, Outcome, Replica, Request, Response, Rule, Server, VersionRow,
    without,
};

use crate::support::{Link, ask, copy, episodes, pattern, replica, with_past_writers};

const EQUAL: Outcome = Outcome::UpToDate { has_all: true };

fn cite(replica: &mut Replica<Memory>, episode: &str) {
    let change = Change::CiteMissing(pattern("p"), episodes(&[episode]));
    replica.write(&change, 1).unwrap();
}

/// Two equal replicas to which this many actors have written.
fn pair(actors: u64) -> [Replica<Memory>; 2] {
    let first = with_past_writers(1, actors);
    [copy(&first, 2), first]
}

#[test]
fn a_reconnection_that_missed_nothing_costs_the_same_at_any_age() {
    let cost = |actors| {
        let [mut a, mut b] = pair(actors);
        let mut link = Link::default();
        let (outcome, cost) = link.pull(&mut a, &mut b);
        assert_eq!((outcome, cost.round_trips), (EQUAL, 1));
        (cost.bytes(), link.server.client().dots.len())
    };
    assert_eq!(cost(1500), cost(1));
    assert_eq!(cost(1500).1, 0, "the server keeps nothing");
}

#[test]
fn a_missed_write_costs_about_the_square_root_of_the_vector() {
    for (actors, bytes_max) in [(16, 400), (1600, 1600)] {
        let [mut a, mut b] = pair(actors);
        cite(&mut b, "missed");
        let mut link = Link::default();
        let (outcome, cost) = link.pull(&mut a, &mut b);
        assert_eq!((outcome, a.root().unwrap()), (EQUAL, b.root().unwrap()));
        assert!(cost.bytes() <= bytes_max, "{cost:?}");
        assert!(link.server.client().is_empty(), "the server keeps nothing");
    }
}

#[test]
fn a_server_that_is_far_behind_gets_the_vector_only_once() {
    let mut old = with_past_writers(1, 1000);
    let mut new = replica(2);
    let mut link = Link::default();
    link.pull(&mut old, &mut new);

    cite(&mut old, "later");
    let (outcome, cost) = link.pull(&mut old, &mut new);
    assert_eq!(outcome, Outcome::UpToDate { has_all: false });
    assert!(cost.bytes() < 100, "{cost:?}");
    assert_eq!(link.server.client(), old.versions());

    new.pull_from(&mut old).unwrap();
    for _ in 0..2 {
        let (outcome, cost) = link.pull(&mut old, &mut new);
        assert!(outcome == EQUAL && cost.bytes() < 100, "{cost:?}");
        assert!(link.server.client().is_empty());
    }
}

#[test]
fn both_replicas_can_change_between_a_check_and_its_pull() {
    let [mut a, mut b] = pair(100);
    cite(&mut b, "before the check");
    let Link {
        mut client,
        mut server,
    } = Link::default();
    let buckets = ask(&mut server, &mut b, client.pull(&a).unwrap());
    assert!(matches!(buckets, Response::Buckets(_)));

    // New actors on both sides, most of them in buckets that were equal.
    for id in 10..30 {
        let mut other = replica(id);
        cite(&mut other, &format!("during the check {id}"));
        let changed = if id % 2 == 0 { &mut a } else { &mut b };
        changed.pull_from(&mut other).unwrap();
    }
    let versions = a.versions().clone();

    let mut next = client.receive(&mut a, buckets).unwrap();
    while !matches!(next, Next::Done(_)) {
        let response = ask(&mut server, &mut b, next);
        next = client.receive(&mut a, response).unwrap();
    }
    assert_eq!(next, Next::Done(Outcome::UpToDate { has_all: false }));
    assert_eq!(*server.client(), versions);
    assert!(a.versions() > b.versions());
}

#[test]
fn a_pull_with_wrong_buckets_is_refused_and_changes_nothing() {
    let fork = VersionRow {
        actor: Actor(7),
        events: 0,
        hash: Hash4::UNKNOWN,
    };
    // 100 rows have 10 buckets.
    for (has_checked, length) in [(false, 2), (true, 1), (true, 3), (true, 100_000)] {
        let mut replica = with_past_writers(1, 100);
        let mut server = Server::default();
        if has_checked {
            let check = Request::Check {
                versions: 0,
                root: Some(0),
            };
            server.receive(&mut replica, check).unwrap();
        }
        let pull = Request::Pull {
            root: Some(Digest::default()),
            versions: vec![fork],
            equal_buckets: vec![0xff; length],
        };
        let result = server.receive(&mut replica, pull);
        assert!(matches!(result, Err(Error::Unexpected(_))), "{result:?}");
        assert!(replica.forks().is_empty());
    }
}

#[test]
fn an_invalid_answer_to_a_check_is_refused() {
    let buckets = [0, 7, 9, 8 * 1025].map(|length| Response::Buckets(vec![0; length]));
    for response in buckets
        .into_iter()
        .chain([Response::Done { has_all: true }])
    {
        let [mut a, _] = pair(1);
        let mut client = Client::default();
        client.pull(&a).unwrap();
        let result = client.receive(&mut a, response);
        assert!(matches!(result, Err(Error::Unexpected(_))), "{result:?}");
    }
}

#[test]
fn a_check_finds_a_fork_of_which_only_one_replica_knows() {
    let spreads = |rule| {
        let [mut a, mut b] = pair(10);
        b.add_forks([Actor(7)]).unwrap();
        without(rule, || a.pull_from(&mut b).unwrap());
        a.forks() == b.forks()
    };
    assert!(spreads(None) && !spreads(Some(Rule::DigestForks)));
}
