//! Tests the size of the public API, and the handles that `Store` and `Space` lead to.

mod conventions;
mod filters;
mod json;
mod queries;
mod requests;
mod stored_values;
mod streams;
#[cfg(target_os = "linux")]
mod threads;
mod types;

use std::fs;
use std::path::Path;

use consilience::{Conflict, Error, ErrorKind, Observation, PeerId, Store};

/// A public method, as found in the source code.
struct Method {
    name: String,
    is_hidden: bool,
}

/// Collects the methods in the `impl` blocks of `type_name`. Relies on the layout of `rustfmt`.
fn public_methods(path: &Path, type_name: &str, methods: &mut Vec<Method>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            public_methods(&entry.unwrap().path(), type_name, methods);
        }
        return;
    }
    if path.extension().is_none_or(|extension| extension != "rs") {
        return;
    }

    let source = fs::read_to_string(path).unwrap();
    for (start, _) in source.match_indices(&format!("\nimpl {type_name} {{\n")) {
        let is_block_hidden = source[..start].ends_with("#[doc(hidden)]");
        let block = source[start..].split("\n}\n").next().unwrap();
        for item in block.split("\n    }") {
            let Some((attributes, signature)) = item.split_once("\n    pub fn ") else {
                continue;
            };
            methods.push(Method {
                name: signature.split(['(', '<']).next().unwrap().into(),
                is_hidden: is_block_hidden || attributes.contains("#[doc(hidden)]"),
            });
        }
    }
}

fn methods_of(type_name: &str) -> Vec<Method> {
    let mut methods = Vec::new();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/library");
    public_methods(&source, type_name, &mut methods);
    methods
}

fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn store_and_space_have_at_most_25_documented_methods() {
    for (type_name, known) in [("Store", "open"), ("Space", "observe")] {
        let methods = methods_of(type_name).into_iter();
        let documented = methods.filter(|method| !method.is_hidden);
        let names: Vec<String> = documented.map(|method| method.name).collect();
        assert!(names.contains(&known.into()) && names.contains(&"dump".into()));
        assert!(names.len() <= 25, "{type_name}: {names:?}");
    }
}

#[test]
fn options_decide_whether_a_store_is_created_or_shared() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store");
    let options = Store::options;
    for options in [
        options().create(false),
        options().shared().create(false),
        options().read_only(),
        options().attached(),
    ] {
        assert_eq!(kind(options.open(&path)), Some(ErrorKind::NoStore));
        assert!(!path.exists());
    }

    let owner = options().open(&path).unwrap();
    assert_eq!(kind(options().open(&path)), Some(ErrorKind::Locked));
    let shared = options().shared().open(&path).unwrap();
    let attached = options().attached().open(&path).unwrap();
    assert!(shared.is_attached() && attached.is_attached());

    owner.close();
    assert!(attached.spaces().is_err());
    shared.spaces().unwrap();
    assert!(!shared.is_attached());
}

#[test]
fn a_read_only_handle_refuses_writes_but_lets_others_write() {
    let directory = tempfile::tempdir().unwrap();
    let mut backup = Vec::new();
    let store = Store::open(directory.path()).unwrap();
    store.space("s").unwrap().cite("p", ["e"]).unwrap();
    store.dump(&mut backup).unwrap();
    store.close();

    // The first handle has the store open, and the second forwards its calls.
    let options = Store::options().shared().read_only();
    let readers = [(); 2].map(|()| options.open(directory.path()).unwrap());
    for store in &readers {
        let space = store.space("s").unwrap();
        let new = || Observation::new("q").text("new");
        let refusals = [
            kind(space.observe(new())),
            kind(space.queue(new())),
            kind(space.feed("engine").and_then(|feed| feed.report([new()]))),
            kind(space.remove("p")),
            kind(space.trash().put(["p"], "test")),
            kind(space.erase(["p"], std::time::Duration::ZERO)),
            kind(store.load(&mut backup.as_slice(), None)),
            kind(store.maintenance().compact()),
            kind(store.maintenance().separate()),
            kind(store.cluster().invite(&[])),
            #[cfg(feature = "net")]
            kind(store.cluster().connect(consilience::Config::default())),
        ];
        for (index, refusal) in refusals.into_iter().enumerate() {
            assert_eq!(refusal, Some(ErrorKind::ReadOnly), "call {index}");
        }

        assert_eq!(kind(store.space("missing")), Some(ErrorKind::ReadOnly));
        assert!(store.status().unwrap().is_read_only);
        assert_eq!(space.query().citing("e").ids().unwrap(), ["p"]);
        let mut dump = Vec::new();
        store.dump(&mut dump).unwrap();
        assert_eq!(dump, backup);
    }

    let writer = Store::options().shared().open(directory.path()).unwrap();
    writer.space("s").unwrap().cite("q", ["e"]).unwrap();
    assert_eq!(readers[0].space("s").unwrap().len().unwrap(), 2);
}

#[test]
fn a_read_only_handle_does_not_migrate_a_store() {
    let directory = tempfile::tempdir().unwrap();
    // A store of format 0 is recognized by its database.
    fs::write(directory.path().join("CURRENT"), "gen-1\n").unwrap();
    fs::create_dir(directory.path().join("gen-1")).unwrap();
    fs::write(directory.path().join("gen-1/db"), "").unwrap();

    let opened = Store::options().read_only().open(directory.path());
    assert_eq!(kind(opened), Some(ErrorKind::ReadOnly));
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
}

#[test]
fn the_trash_lists_and_restores_what_was_put_into_it() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let tea = Observation::new("tea").episodes(["e"]).text("Likes tea.");
    space.observe(tea).unwrap();
    let trash = space.trash();

    assert_eq!(trash.put(["tea", "missing"], "ada").unwrap(), 1);
    assert!(space.is_empty().unwrap() && trash.was_removed("tea").unwrap());
    let listed = trash.list().unwrap();
    assert_eq!((listed.len(), listed[0].by.as_str()), (1, "ada"));

    assert!(trash.restore("tea").unwrap() && !trash.restore("missing").unwrap());
    let restored = space.get("tea").unwrap().unwrap();
    assert_eq!(restored.text.unwrap(), "Likes tea.");
    assert_eq!(trash.list().unwrap(), []);
}

#[test]
fn the_trash_removes_nothing_if_a_pattern_is_too_large_to_keep() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.cite("small", ["e"]).unwrap();
    let episodes = (0..65_536).map(|number| number.to_string());
    space.cite("large", episodes).unwrap();

    let error = space.trash().put(["large", "small"], "ada").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("\"large\""), "{error}");
    assert_eq!(space.len().unwrap(), 2);
}

#[test]
fn conflicts_are_sorted_by_evidence_and_resolved_by_a_new_description() {
    let [a, b] = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    for (space, vector) in [(&a, [1.0, -1.0]), (&b, [-1.0, 1.0])] {
        let queue = Observation::new("queue").episodes(["1"]);
        let tea = Observation::new("tea").episodes(["2", "3"]);
        let observations = [queue, tea].map(|observation| observation.vector(&vector));
        space.observe_all(observations).unwrap();
    }
    // Another meaning for the same episodes is no conflict.
    let coffee = Observation::new("coffee").episodes(["2", "3"]);
    a.observe(coffee.vector(&[1.0, 1.0])).unwrap();
    crate::support::pull(&a, &b);

    let conflict = |id: &str| Conflict::Descriptions(id.try_into().unwrap());
    assert_eq!(
        a.inspect().conflicts().unwrap(),
        ["tea", "queue"].map(conflict)
    );
    a.observe(Observation::new("tea").vector(&[0.0, 1.0]))
        .unwrap();
    assert_eq!(a.inspect().conflicts().unwrap(), ["queue"].map(conflict));
}

#[test]
fn a_store_that_was_never_connected_separates_without_a_peer_id() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    store.space("s").unwrap().cite("p", ["e"]).unwrap();

    let maintenance = store.maintenance();
    assert_eq!(maintenance.separate(), Ok(None));
    assert_eq!(
        maintenance.separate_since(std::time::SystemTime::now()),
        Ok(None)
    );
    assert_eq!(maintenance.incarnations().unwrap(), []);
}

#[test]
fn a_peer_id_is_validated_when_it_is_parsed_or_deserialized() {
    let text = "12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA";
    let id: PeerId = text.parse().unwrap();
    assert_eq!(serde_json::to_value(&id).unwrap(), text);
    assert_eq!(serde_json::from_value::<PeerId>(text.into()).unwrap(), id);

    for text in ["", "laptop", &text[..40], &text.replace('S', "0")] {
        assert_eq!(kind(text.parse::<PeerId>()), Some(ErrorKind::Invalid));
        assert!(serde_json::from_value::<PeerId>(text.into()).is_err());
    }
}

#[cfg(feature = "net")]
#[test]
fn peer_id_accepts_the_same_texts_as_libp2p() {
    let mut texts = vec![String::new(), "1".repeat(1000)];
    // The multihash codes for identity, SHA-256 and SHA-512.
    for code in [0, 0x12, 0x13] {
        for size in [0, 1, 32, 36, 42, 43, 64, 65] {
            let multihash = [vec![code, size], vec![7; size.into()]].concat();
            let text = bs58::encode(multihash).into_string();
            texts.extend([text[1..].into(), format!("{text}1"), format!(" {text}")]);
            texts.push(text);
        }
    }

    for text in texts {
        let expected = text.parse::<libp2p::PeerId>().is_ok();
        assert_eq!(text.parse::<PeerId>().is_ok(), expected, "{text}");
    }
}

#[cfg(feature = "net")]
#[test]
fn nodes_join_with_a_ticket_and_are_managed_by_peer_id() {
    use consilience::{Config, Decision, Ticket};

    let [a, b] = ["a", "b"].map(|name| {
        let store = Store::in_memory().unwrap();
        assert_eq!(kind(store.cluster().peers()), Some(ErrorKind::NotConnected));
        let config = Config {
            name: name.into(),
            listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
            ..Config::default()
        };
        store.cluster().connect(config).unwrap();
        store
    });
    a.space("s").unwrap().cite("p", ["e"]).unwrap();

    let ticket = a.cluster().invite(&[]).unwrap();
    assert_eq!(format!("{ticket:?}"), "Ticket { .. }");
    let mailed = format!(" {}\n", ticket.as_str().to_uppercase());
    assert_eq!(mailed.parse::<Ticket>().unwrap(), ticket);
    let truncated = ticket.as_str()[..50].parse::<Ticket>();
    assert_eq!(kind(truncated), Some(ErrorKind::Invalid));

    b.cluster().join(&ticket).unwrap();
    b.cluster()
        .wait(std::time::Duration::from_secs(60))
        .unwrap();
    assert_eq!(b.space("s").unwrap().len().unwrap(), 1);

    let peer = b.cluster().find_peer("a").unwrap();
    assert_eq!(peer, a.cluster().peer_id().unwrap());
    b.cluster().revoke(&peer).unwrap();
    let decisions = b.cluster().decisions().unwrap();
    assert!(decisions.contains(&(peer, Decision::Revoked)));
}

#[cfg(feature = "net")]
#[test]
fn an_ordinary_store_refuses_the_ticket_of_a_shared_one_before_it_creates_a_key() {
    let directory = tempfile::tempdir().unwrap();
    let shared = Store::open(directory.path().join("shared")).unwrap();
    let key = consilience::SharedKey::generate("team").unwrap();
    shared.cluster().merge_shared_key(&key).unwrap();
    let config = consilience::Config {
        listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
        ..consilience::Config::default()
    };
    shared.cluster().connect(config).unwrap();
    let ticket = shared.cluster().invite(&[]).unwrap();

    let path = directory.path().join("private");
    let joined = Store::open(&path).unwrap().cluster().join(&ticket);
    assert_eq!(kind(joined), Some(ErrorKind::Invalid));
    assert!(!path.join("cluster.key").exists());
}
