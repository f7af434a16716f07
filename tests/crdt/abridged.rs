//! Catch-ups that leave out the episodes which the client already has.

use std::collections::BTreeSet;
use std::ops::Range;

use consilience_crdt::model::codec::{FRAME_MAX, Sequence, digest, encode, frames};
use consilience_crdt::model::{Actor, Change, Dot, Entry, EpisodeId, Versions};
use consilience_crdt::replica::{
    Error, Memory, Next, Outcome, Piece, Replica, Request, Response, Rule, State, Storage, without,
};

use crate::support::{Link, ask, copy, describe, pattern, replica, text};

const BELIEFS: usize = 8;

/// Episode ids that compress no better than random ones.
fn episodes(numbers: Range<usize>) -> BTreeSet<EpisodeId> {
    let id = |number: usize| digest(&number.to_le_bytes()).to_string();
    numbers
        .map(|number| EpisodeId::new(&id(number)).unwrap())
        .collect()
}

fn cite(replica: &mut Replica<Memory>, belief: usize, numbers: Range<usize>) {
    let change = Change::CiteMissing(pattern(&belief.to_string()), episodes(numbers));
    replica.write(&change, 1).unwrap();
}

fn retract(replica: &mut Replica<Memory>, belief: usize, number: usize) {
    let change = Change::Retract(pattern(&belief.to_string()), episodes(number..number + 1));
    assert_eq!(replica.write(&change, 1).unwrap().len(), 1);
}

/// Two equal replicas whose beliefs have this many episodes, `per_entry` of them in each entry.
fn pair(count: usize, per_entry: usize) -> [Replica<Memory>; 2] {
    let mut server = replica(1);
    for belief in 0..BELIEFS {
        for first in (0..count).step_by(per_entry).map(|at| belief * count + at) {
            cite(&mut server, belief, first..first + per_entry);
        }
    }
    [copy(&server, 2), server]
}

/// Adds an episode to each belief, and compacts the log.
fn add_and_compact(server: &mut Replica<Memory>) {
    for belief in 0..BELIEFS {
        cite(server, belief, 1_000_000..1_000_001);
    }
    server.truncate(u64::MAX).unwrap();
}

/// Runs a catch-up, and calls `before_request` whenever the client sends one. Returns the bytes
/// that the client has received.
fn catch_up(
    [client, server]: [&mut Replica<Memory>; 2],
    mut before_request: impl FnMut(&Request, &mut Replica<Memory>, &mut Replica<Memory>),
) -> usize {
    let mut link = Link::default();
    let mut bytes = 0;
    let mut next = link.client.pull(client).unwrap();
    while !matches!(next, Next::Done(_)) {
        if let Next::Send(requests) = &next {
            before_request(requests.last().unwrap(), client, server);
        }
        let response = ask(&mut link.server, server, next);
        bytes += frames(&response).concat().len();
        next = link.client.receive(client, response).unwrap();
    }
    assert_eq!(next, Next::Done(Outcome::Merging { was_damaged: false }));
    client.merge_all().unwrap();
    bytes
}

#[test]
fn a_catch_up_transfers_at_most_a_tenth_of_the_changed_beliefs() {
    let cost = |is_busy: bool| {
        let [mut client, mut server] = pair(1000, 200);
        let whole = Link::default().pull(&mut replica(3), &mut server).1;
        add_and_compact(&mut server);

        let mut number = 2_000_000;
        let bytes = catch_up([&mut client, &mut server], |_, _, server| {
            for belief in (0..BELIEFS).filter(|_| is_busy) {
                number += 1;
                cite(server, belief, number..number + 1);
            }
        });
        assert_eq!(client.root().unwrap(), server.root().unwrap());
        100 * bytes / whole.received
    };
    for is_busy in [false, true] {
        assert!(cost(is_busy) <= 10);
    }
}

#[test]
fn concurrent_retractions_from_one_entry_both_persist() {
    // The server retracts before the catch-up, or just before it answers `Finish`.
    let converges = |is_late: bool| {
        let [mut client, mut server] = pair(10, 10);
        retract(&mut client, 0, 1);
        if !is_late {
            retract(&mut server, 0, 2);
        }
        add_and_compact(&mut server);

        let mut is_due = is_late;
        catch_up([&mut client, &mut server], |request, _, server| {
            if matches!(request, Request::Finish { .. }) && std::mem::take(&mut is_due) {
                retract(server, 0, 2);
            }
        });
        let kept = client.entries(&pattern("0")).unwrap().episodes();
        server.pull_from(&mut client).unwrap();
        kept.len() == 9
            && kept.is_disjoint(&episodes(1..3))
            && client.root().unwrap() == server.root().unwrap()
    };
    for is_late in [false, true] {
        assert!(converges(is_late));
        assert!(!without(Some(Rule::VerifyAbridged), || converges(is_late)));
    }
}

#[test]
fn only_the_belief_with_a_missed_retraction_is_sent_in_full_and_only_once() {
    let [mut client, mut server] = pair(1000, 1000);
    let whole = Link::default().pull(&mut replica(3), &mut server).1;
    retract(&mut server, 0, 2);
    add_and_compact(&mut server);

    let bytes = catch_up([&mut client, &mut server], |request, _, server| {
        if let Request::Finish { .. } = request {
            cite(server, 0, 2_000_000..2_000_001);
        }
    });
    assert_eq!(client.root().unwrap(), server.root().unwrap());
    assert!(bytes < whole.received / BELIEFS * 3 / 2, "{bytes}");
}

#[test]
fn a_client_with_a_lost_pattern_asks_for_whole_states() {
    let [mut client, mut server] = pair(10, 10);
    server.write(&describe("0", 1, text("lost")), 1).unwrap();
    client.pull_from(&mut server).unwrap();
    client.lose_contents(client.key(&pattern("0"))).unwrap();
    add_and_compact(&mut server);
    catch_up([&mut client, &mut server], |request, _, _| {
        let may_abridge = matches!(
            request,
            Request::Finish {
                may_abridge: true,
                ..
            }
        );
        assert!(!may_abridge && !matches!(request, Request::FetchAbridged(_)));
    });
    assert!(client.lost().is_empty() && client.root().unwrap() == server.root().unwrap());
}

/// Passes the client one forged response, made from the abridged answer to its first fetch. Returns
/// the error, and how many records the client has logged.
fn refusal(count: usize, forge: impl Fn(Vec<Piece>, usize) -> Response) -> (String, u64) {
    let [mut client, mut server] = pair(count, count);
    add_and_compact(&mut server);
    let root = client.root().unwrap();
    let end = client.storage().log_end();

    let mut link = Link::default();
    let mut next = link.client.pull(&client).unwrap();
    let mut all_pieces = Vec::new();
    let mut omitted = 0;
    loop {
        next = match ask(&mut link.server, &mut server, next) {
            Response::Abridged {
                pieces,
                omitted_bytes,
            } => {
                all_pieces.extend(Sequence::<Piece>::new(&pieces).flatten());
                omitted += omitted_bytes;
                Next::Wait
            }
            Response::Unmatched(_) if !all_pieces.is_empty() => break,
            response => link.client.receive(&mut client, response).unwrap(),
        };
    }

    let forged = forge(all_pieces, omitted);
    let error = link.client.receive(&mut client, forged).unwrap_err();
    assert!(matches!(error, Error::Unexpected(_)), "{error}");
    assert_eq!(client.root().unwrap(), root);
    (error.to_string(), client.storage().log_end() - end)
}

fn abridged(pieces: &[Piece], omitted_bytes: usize) -> Response {
    Response::Abridged {
        pieces: pieces.iter().flat_map(encode).collect(),
        omitted_bytes,
    }
}

#[test]
fn malformed_abridged_states_are_refused_before_they_are_logged() {
    type Forge = fn(Vec<Piece>, usize) -> Response;
    let forgeries: [(&str, Forge); 4] = [
        ("wrong length", |mut pieces, omitted| {
            pieces[0].abridgement.as_mut().unwrap().omitted.push(0);
            abridged(&pieces, omitted)
        }),
        ("another request", |mut pieces, omitted| {
            pieces[0].continues = true;
            abridged(&pieces, omitted)
        }),
        ("omit too much", |pieces, _| abridged(&pieces, 1)),
        ("omit too much", |pieces, _| {
            Response::States(encode(&pieces[0]))
        }),
    ];
    for (reason, forge) in forgeries {
        let (error, logged) = refusal(10, forge);
        assert!(error.contains(reason) && logged == 0, "{error}, {logged}");
    }
}

#[test]
fn short_responses_cannot_fill_the_log() {
    let repeat = |pieces: Vec<Piece>, _| abridged(&vec![pieces[0].clone(); 1000], usize::MAX);
    let (error, logged) = refusal(10, repeat);
    assert!(error.contains("twice") && logged == 1, "{error}, {logged}");

    // Each belief fills half of a frame, so an honest response has two.
    let all = |pieces: Vec<Piece>, _| abridged(&pieces, usize::MAX);
    let (error, logged) = refusal(FRAME_MAX / 2 / 32, all);
    assert!(
        error.contains("omit too much") && logged == 2,
        "{error}, {logged}"
    );
}

#[test]
#[ignore = "slow"]
fn an_abridged_state_can_have_several_pieces() {
    const ENTRIES: u64 = 30_000;
    let actor = Actor(u64::MAX);
    let entry = |(counter, episode)| {
        let entry = Entry {
            episodes: [episode].into(),
            ..Entry::default()
        };
        (Dot { actor, counter }, entry)
    };
    let state = State {
        pattern: pattern("0"),
        entries: (1..=ENTRIES).zip(episodes(0..30_000)).map(entry).collect(),
        contents: Vec::new(),
    };
    let versions = Versions::from(crdts::Dot::new(actor, ENTRIES));
    let loaded = Replica::from_states("space", versions, vec![state], []).unwrap();

    let mut client = copy(&loaded, 1);
    let mut server = copy(&loaded, 2);
    let whole = Link::default().pull(&mut replica(3), &mut server).1;
    add_and_compact(&mut server);

    let bytes = catch_up([&mut client, &mut server], |_, _, _| {});
    assert_eq!(client.root().unwrap(), server.root().unwrap());
    assert!(bytes < whole.received / 4, "{bytes} of {whole:?}");
}
