//! Tests for clusters that form from `key_file` and `peers`, and for leaving a cluster.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};

use consilience::{
    CachedFeed, ConnectionSettings, Decision, ErrorKind, Host, Monitor, Observation, Store,
};
use serde_json::{Value, from_value, json};
use tempfile::TempDir;

use super::mount::Mount;
use super::{LIMIT, Node, are_connected, config, new, open, until};

/// Three servers whose settings differ only in the port, because they share a machine.
struct Servers {
    directory: TempDir,
    ports: [u16; 3],
    peers: Vec<String>,
}

/// Returns a port below the ephemeral range, which no other test takes while a server is stopped.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(14_000);
    loop {
        let port = NEXT.fetch_add(1, Ordering::Relaxed);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

impl Servers {
    fn new(host: &str) -> Self {
        let ports = [(); 3].map(|()| free_port());
        let servers = Self {
            directory: tempfile::tempdir().unwrap(),
            ports,
            peers: ports.map(|port| format!("{host}{port}")).into(),
        };
        servers.set_key("1");
        servers
    }

    fn key_file(&self) -> PathBuf {
        self.directory.path().join("mounted-secret")
    }

    fn set_key(&self, digit: &str) {
        fs::write(self.key_file(), digit.repeat(64)).unwrap();
    }

    fn store(&self, index: usize) -> PathBuf {
        self.directory.path().join(index.to_string())
    }

    fn start(&self, index: usize) -> Node {
        let store = Store::open(self.store(index)).unwrap();
        self.connect(&store, index);
        Node(store)
    }

    fn connect(&self, store: &Store, index: usize) {
        let settings = json!({
            "listen": [format!("/ip4/127.0.0.1/tcp/{}", self.ports[index])],
            "key_file": self.key_file(),
            "peers": self.peers,
        });
        store
            .cluster()
            .connect_with(&from_value(settings).unwrap())
            .unwrap();
    }

    fn start_connected<const N: usize>(&self, order: [usize; N]) -> [Node; N] {
        let nodes = order.map(|index| self.start(index));
        until("the nodes are connected", || are_connected(&nodes));
        nodes
    }

    fn is_listening(&self, index: usize) -> bool {
        TcpStream::connect(("127.0.0.1", self.ports[index])).is_ok()
    }
}

fn health(node: &Store) -> Result<String, String> {
    Monitor::new(node, "", None).unwrap().health()
}

#[track_caller]
fn assert_key_file(node: &Store, problem: &str) {
    let reasons = health(node).unwrap_err();
    assert!(
        reasons.contains(&format!("mounted-secret {problem}")),
        "{reasons}"
    );
}

#[test]
fn the_same_settings_form_a_cluster_in_any_order() {
    for (host, order) in [
        ("127.0.0.1:", [0, 1, 2]),
        ("localhost:", [2, 1, 0]),
        ("/ip4/127.0.0.1/tcp/", [1, 2, 0]),
        ("/dns4/localhost/tcp/", [1, 0, 2]),
    ] {
        let servers = Servers::new(host);
        for node in &servers.start_connected(order) {
            assert_eq!(node.cluster().peers().unwrap().len(), 2);
            health(node).unwrap();
        }
    }
}

#[cfg(target_os = "linux")]
#[test]
#[ignore = "needs root and iproute2"]
fn a_name_may_resolve_late_and_to_several_nodes() {
    let Some(hosts) = super::child::input() else {
        let hosts = tempfile::NamedTempFile::new().unwrap();
        let child = super::child::command(hosts.path());
        let script = r#"ip link set lo up && mount --bind "$0" /etc/hosts && exec "$@""#;
        let status = std::process::Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", script])
            .arg(hosts.path())
            .arg(child.get_program())
            .args(child.get_args())
            .envs(child.get_envs().map(|(name, value)| (name, value.unwrap())))
            .env("RESOLV_MULTI", "on")
            .status();
        return assert!(status.unwrap().success());
    };

    let servers = Servers::new("");
    let nodes = [2, 3, 4].map(|host| {
        let settings = json!({
            "listen": [format!("/ip4/127.0.0.{host}/tcp/5000")],
            "key_file": servers.key_file(),
            "peers": ["never.test", "all.test"],
        });
        let store = Store::in_memory().unwrap();
        store
            .cluster()
            .connect_with(&from_value(settings).unwrap())
            .unwrap();
        Node(store)
    });
    assert_eq!(nodes[0].cluster().peers().unwrap(), []);

    fs::write(hosts, "127.0.0.2 all.test\n127.0.0.3 all.test\n").unwrap();
    until("the nodes are connected", || are_connected(&nodes));
}

#[test]
fn peers_are_validated_at_once() {
    let directory = tempfile::tempdir().unwrap();
    let connect = |settings: Value| {
        let store = Store::in_memory().unwrap();
        store.cluster().connect_with(&from_value(settings).unwrap())
    };
    // The key file is missing, so nothing is looked up or dialed.
    let with_peer =
        |peer| connect(json!({ "peers": [peer], "key_file": directory.path().join("key") }));

    for peer in ["db_1", "db-1.test.:80", "127.0.0.1", "::1", "[::1]:80"] {
        with_peer(peer).unwrap();
    }
    for peer in [
        "",
        "4747",
        "a,b",
        "a..b",
        "a:0",
        "a:65536",
        "http://a",
        "0.0.0.0",
        "10.0.0.256",
        "/dns/a",
        "/ip4/127.0.0.1/udp/1",
    ] {
        let error = with_peer(peer).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(
            error
                .to_string()
                .contains(&format!("\"{peer}\" in `peers`"))
        );
    }

    let error = connect(json!({ "peers": ["localhost"] })).unwrap_err();
    assert!(error.to_string().contains("key_file"));
}

#[test]
fn a_node_reports_a_missing_key_file_and_waits_for_it() {
    let servers = Servers::new("127.0.0.1:");
    let first = servers.start(0);
    first.write("default", "tea");
    fs::remove_file(servers.key_file()).unwrap();
    assert_key_file(&first, "is missing");

    // Waiting does not keep the store open.
    drop(servers.start(1));
    let second = servers.start(1);
    assert_key_file(&second, "is missing");
    assert_key_file(
        &Store::options().attached().open(servers.store(1)).unwrap(),
        "is missing",
    );
    second.cluster().invite(&[]).unwrap_err();
    assert!(!servers.key_file().exists() && !servers.is_listening(1));

    servers.set_key("");
    assert_key_file(&second, "is damaged");

    let taken = TcpListener::bind(("127.0.0.1", servers.ports[1])).unwrap();
    servers.set_key("1");
    until("the port is reported", || {
        health(&second).is_err_and(|why| why.contains("port is in use"))
    });
    drop(taken);
    until("the pattern arrives", || second.has("default", "tea"));
    health(&second).unwrap();
}

#[test]
fn a_node_that_has_lost_its_store_rejoins_until_the_key_is_new() {
    let servers = Servers::new("127.0.0.1:");
    let [a, b, lost] = servers.start_connected([0, 1, 2]);
    let revoked = lost.id();
    a.cluster().revoke(&revoked).unwrap();
    a.write("default", "tea");
    lost.close();
    fs::remove_dir_all(servers.store(2)).unwrap();
    let lost = servers.start(2);
    until("the pattern arrives", || lost.has("default", "tea"));

    servers.set_key("2");
    assert_key_file(&a, "holds a new key");
    a.close();
    b.close();
    let [a, _b] = servers.start_connected([0, 1]);
    health(&a).unwrap();
    assert_eq!(
        a.cluster().decisions().unwrap(),
        [(revoked, Decision::Revoked)]
    );
    assert!(!a.cluster().has_key_of(&lost.ticket()).unwrap());

    servers.set_key("1");
    a.close();
    let a = servers.start(0);
    assert_key_file(&a, "holds a key that this node has replaced");
    until("the node is excluded", || !lost.is_connected(&a));
    lost.cluster().sync_with(a.address(), LIMIT).unwrap_err();
}

/// Remotes encrypt with the store's copy of the key, so a key change must replace that copy too.
#[test]
#[ignore = "needs root"]
fn a_read_only_copy_of_the_key_fails_a_key_change_without_effect() {
    for is_from_settings in [false, true] {
        let servers = Servers::new("127.0.0.1:");
        let node = Node(Store::open(servers.store(0)).unwrap());
        let copy = servers.store(0).join("cluster.key");
        fs::copy(servers.key_file(), &copy).unwrap();
        if is_from_settings {
            let settings = json!({ "listen": config().listen, "key_file": servers.key_file() });
            let settings = from_value(settings).unwrap();
            node.cluster().connect_with(&settings).unwrap();
        } else {
            let mut config = config();
            config.cluster_key = Some(servers.key_file());
            node.cluster().connect(config).unwrap();
        }
        let ticket = node.ticket();
        let key_in = |path: &PathBuf| fs::read_to_string(path).unwrap().trim().to_owned();

        let mount = Mount::read_only(&copy);
        let error = node.cluster().rotate_key().unwrap_err();
        assert!(error.to_string().contains("cluster.key"), "{error}");
        assert!(node.cluster().has_key_of(&ticket).unwrap());
        assert!(node.cluster().has_key_of(&node.ticket()).unwrap());
        assert_eq!(key_in(&servers.key_file()), key_in(&copy));
        health(&node).unwrap();

        drop(mount);
        node.cluster().rotate_key().unwrap();
        assert!(!node.cluster().has_key_of(&ticket).unwrap());
        assert_eq!(key_in(&servers.key_file()), key_in(&copy));

        let former_keys = || fs::read_to_string(servers.store(0).join("former-keys")).unwrap();
        let before = former_keys();
        let _mount = Mount::read_only(&copy);
        node.cluster().leave().unwrap_err();
        assert_eq!(former_keys(), before);
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_key_reaches_the_store_once_a_full_disk_has_space() {
    for has_peers in [true, false] {
        let mut servers = Servers::new("127.0.0.1:");
        let store = servers.store(0);
        fs::create_dir(&store).unwrap();
        let _mount = Mount::small_disk(&store, "16m");
        servers.start(0).close();
        if !has_peers {
            servers.peers.clear();
        }

        // The index can free space at any time, so it needs a separate disk.
        let _index = Mount::small_disk(&store.join("index"), "16m");
        servers.set_key("2");
        let node = Node(Store::open(&store).unwrap());
        let filler = store.join("filler");
        fs::write(&filler, vec![1; 16 << 20]).unwrap_err();
        servers.connect(&node, 0);
        assert!(!servers.is_listening(0));
        health(&node).unwrap_err();

        fs::remove_file(filler).unwrap();
        until("the network starts", || servers.is_listening(0));
        let copy = fs::read_to_string(store.join("cluster.key")).unwrap();
        assert_eq!(copy.trim(), "2".repeat(64));
    }
}

#[test]
fn the_key_file_does_not_undo_a_rotation() {
    let servers = Servers::new("127.0.0.1:");
    let [a, b] = servers.start_connected([0, 1]);
    a.cluster().rotate_key().unwrap();
    let ticket = a.ticket();
    b.cluster().leave_and_join(&ticket).unwrap();
    a.close();
    b.close();

    let nodes = servers.start_connected([0, 1]);
    for node in &nodes {
        assert!(node.cluster().has_key_of(&ticket).unwrap());
        assert_key_file(node, "holds a key that this node has replaced");
    }
    fs::copy(servers.store(0).join("cluster.key"), servers.key_file()).unwrap();
    health(&nodes[1]).unwrap();
}

#[test]
fn without_peers_a_key_file_neither_connects_nor_reinstates_a_key() {
    let mut servers = Servers::new("");
    servers.peers.clear();
    let node = servers.start(0);
    assert!(!servers.is_listening(0));
    node.ticket();
    node.cluster().rotate_key().unwrap();
    health(&node).unwrap();
    let rotated = fs::read(servers.key_file()).unwrap();
    let ticket = node.ticket();
    node.close();

    servers.set_key("1");
    let node = servers.start(0);
    assert_key_file(&node, "holds a key that this node has replaced");
    assert_eq!(node.ticket(), ticket);
    node.close();

    // A store that has never adopted its key has none to go on with.
    fs::remove_file(servers.store(0).join("cluster.key")).unwrap();
    let node = servers.start(0);
    assert_key_file(&node, "holds a key that this node has replaced");
    assert!(!servers.is_listening(0));

    fs::write(servers.key_file(), &rotated).unwrap();
    until("the node listens", || servers.is_listening(0));
    node.cluster().leave().unwrap();
    node.close();
    let _node = servers.start(0);
    assert!(!servers.is_listening(0));
    assert_eq!(fs::read(servers.key_file()).unwrap(), rotated);
}

/// Not even root can replace a file in `/proc`.
#[cfg(target_os = "linux")]
#[test]
fn without_peers_a_read_only_key_file_does_not_prevent_a_rotation() {
    use std::os::fd::AsRawFd;

    let servers = Servers::new("");
    let file = fs::File::open(servers.key_file()).unwrap();
    let link = format!("/proc/self/fd/{}", file.as_raw_fd());
    let settings = from_value(json!({ "listen": config().listen, "key_file": link })).unwrap();
    let start = || {
        let store = Store::open(servers.store(0)).unwrap();
        store.cluster().connect_with(&settings).unwrap();
        Node(store)
    };
    let node = start();
    node.ticket();
    node.cluster().rotate_key().unwrap();
    node.close();

    let node = start();
    assert!(node.cluster().has_key_of(&node.ticket()).unwrap());
    assert!(health(&node).unwrap_err().contains("has replaced"));
}

#[test]
fn leaving_closes_the_port_until_a_join_succeeds() {
    let servers = Servers::new("localhost:");
    let [a, b] = servers.start_connected([0, 1]);
    b.cluster().leave().unwrap();
    b.write("default", "tea");
    assert!(!servers.is_listening(1));
    let ticket = a.ticket();
    a.close();
    b.fails_to_join(&ticket);
    assert!(!servers.is_listening(1));
    b.close();

    servers.set_key("2");
    let [a, b] = [0, 1].map(|index| servers.start(index));
    assert!(!servers.is_listening(1) && b.cluster().peers().unwrap().is_empty());
    health(&b).unwrap();

    b.join(&a);
    until("the pattern arrives", || a.has("default", "tea"));
    b.close();
    let b = servers.start(1);
    assert!(servers.is_listening(1));
    health(&b).unwrap();
}

#[test]
fn leaving_also_works_while_the_server_is_stopped() {
    let servers = Servers::new("127.0.0.1:");
    servers.start(0).close();
    open(&servers.store(0)).cluster().leave().unwrap();
    // Commands such as `forget` connect the store too.
    open(&servers.store(0)).close();

    let _node = servers.start(0);
    assert!(!servers.is_listening(0));
}

#[test]
fn an_in_memory_node_keeps_its_id_and_paused_spaces_when_it_leaves_and_invites() {
    let [a, b] = [(); 2].map(|()| new(config()));
    let id = a.id();
    a.write("private", "tea");
    a.write("default", "tea");
    a.cluster().pause_space("private").unwrap();
    a.cluster().leave().unwrap();
    assert_eq!(a.cluster().addresses().unwrap(), [] as [String; 0]);

    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();
    assert_eq!(a.id(), id);
    assert!(b.has("default", "tea") && !b.has("private", "tea"));
}

#[test]
fn a_new_key_in_the_file_does_not_take_a_node_out_of_another_cluster() {
    let servers = Servers::new("127.0.0.1:");
    let other = new(config());
    let node = servers.start(0);
    node.cluster().leave().unwrap();
    node.join(&other);
    node.close();

    servers.set_key("2");
    // An earlier version would have left no history.
    for has_history in [true, false] {
        if !has_history {
            fs::remove_file(servers.store(0).join("key-history.json")).unwrap();
        }
        let node = servers.start(0);
        assert!(node.cluster().has_key_of(&other.ticket()).unwrap());
        assert_key_file(&node, "may belong to another cluster");
        node.close();
    }
}

#[test]
fn an_invitation_does_not_replace_a_key_whose_file_is_missing() {
    let mut servers = Servers::new("");
    servers.peers.clear();
    let node = servers.start(0);
    let ticket = node.ticket();
    node.close();

    fs::remove_file(servers.key_file()).unwrap();
    let node = servers.start(0);
    assert_eq!(node.ticket(), ticket);
    node.close();

    fs::remove_file(servers.store(0).join("cluster.key")).unwrap();
    servers.start(0).cluster().invite(&[]).unwrap_err();
    assert!(!servers.key_file().exists());
}

#[test]
fn connecting_after_a_leave_opens_the_port() {
    let node = new(config());
    node.cluster().leave().unwrap();
    node.cluster().connect(config()).unwrap();
    assert_ne!(node.cluster().addresses().unwrap(), [] as [String; 0]);
}

#[test]
fn a_wrong_key_is_corrected_on_a_running_or_a_stopped_server() {
    for is_running in [true, false] {
        let servers = Servers::new("127.0.0.1:");
        let [a, b] = servers.start_connected([0, 1]);
        b.close();
        servers.set_key("2");
        servers.start(1).close();
        a.write("default", "tea");

        servers.set_key("1");
        let mut b = servers.start(1);
        assert!(health(&b).unwrap_err().contains("join --accept-key"));
        let accept = |store: Store| store.cluster().accept_key(&servers.key_file()).unwrap();
        if is_running {
            assert!(accept(
                Store::options().attached().open(servers.store(1)).unwrap()
            ));
        } else {
            b.close();
            assert!(!accept(Store::open(servers.store(1)).unwrap()));
            b = servers.start(1);
        }
        until("the pattern arrives", || b.has("default", "tea"));
        until("the node is healthy", || health(&b).is_ok());
    }
}

#[test]
fn accepting_the_key_file_returns_a_node_that_has_left_or_joined_another_cluster() {
    for joins in [false, true] {
        let servers = Servers::new("127.0.0.1:");
        let nodes = servers.start_connected([0, 1]);
        nodes[1].cluster().leave().unwrap();
        if joins {
            nodes[1].join(&new(config()));
        }
        nodes[0].write("default", "tea");
        assert!(nodes[1].cluster().accept_key(&servers.key_file()).unwrap());
        until("the pattern arrives", || nodes[1].has("default", "tea"));
    }
}

#[test]
fn a_server_that_waits_for_a_key_starts_once_it_is_accepted() {
    let mut servers = Servers::new("");
    servers.peers.clear();
    let node = servers.start(0);
    node.ticket();
    node.cluster().rotate_key().unwrap();
    node.close();

    servers.set_key("1");
    fs::remove_file(servers.store(0).join("cluster.key")).unwrap();
    let node = servers.start(0);
    assert!(!node.cluster().accept_key(&servers.key_file()).unwrap());
    until("the node listens", || servers.is_listening(0));
}

#[test]
fn three_servers_take_a_new_key_one_after_the_other() {
    let servers = Servers::new("127.0.0.1:");
    let mut nodes = Vec::from(servers.start_connected([0, 1, 2]));
    let old = nodes[0].ticket();
    servers.set_key("2");
    for index in 0..3 {
        assert_key_file(&nodes[0], "holds a new key");
        nodes[0].write("default", &index.to_string());
        nodes.remove(0).close();
        nodes.push(servers.start(index));
    }
    for node in &nodes {
        until("all writes arrive", || {
            ["0", "1", "2"].iter().all(|id| node.has("default", id))
        });
        until("the node is healthy", || health(node).is_ok());
        assert!(!node.cluster().has_key_of(&old).unwrap());
    }
}

#[test]
fn a_server_that_has_lost_its_store_serves_no_beliefs_until_its_first_sync() {
    let servers = Servers::new("127.0.0.1:");
    let run = [("rain", [1.0, 0.0]), ("sun", [0.0, 1.0])]
        .map(|(id, vector)| Observation::new(id).episodes([id]).vector(&vector));
    let served = |node: &Node| {
        let feed = node.space("s").unwrap().feed("engine").unwrap();
        let feed = CachedFeed::summarizing(feed, |belief| Some(belief.pattern.id.to_string()));
        assert_eq!(feed.report(run.clone(), ()).unwrap().refused, []);
        feed.snapshot().beliefs.to_vec()
    };
    let nodes = servers.start_connected([0, 1]);
    until("two empty nodes serve", || served(&nodes[0]).len() == 2);
    nodes[0].space("s").unwrap().remove("rain").unwrap();
    drop(nodes);
    fs::remove_dir_all(servers.store(1)).unwrap();

    for _restart in 0..2 {
        let lost = servers.start(1);
        assert_eq!(served(&lost), [] as [String; 0]);
        let host = consilience::Host::new(lost.0.clone(), &ConnectionSettings::default()).unwrap();
        for tenant in ["s", "unknown"].map(|name| host.tenant(name).unwrap()) {
            assert_eq!(tenant.try_beliefs().unwrap_err().kind(), ErrorKind::Busy);
            assert_eq!(tenant.remove("sun").unwrap_err().kind(), ErrorKind::Busy);
        }
        drop(host);
        assert!(
            lost.space("s")
                .unwrap()
                .query()
                .beliefs()
                .unwrap()
                .is_empty()
        );
        assert!(health(&lost).unwrap_err().contains("first sync"));
    }

    let nodes = [servers.start(0), servers.start(1)];
    until("it has synced", || {
        let beliefs = served(&nodes[1]);
        assert!(beliefs.len() < 2, "{beliefs:?}");
        beliefs == ["sun"]
    });
    drop(nodes);
    assert_eq!(served(&servers.start(1)), ["sun"]);
}

#[test]
fn only_a_store_that_has_served_without_peers_keeps_its_beliefs_when_it_gets_some() {
    let servers = Servers::new("127.0.0.1:");
    let no_peers = ConnectionSettings::default();
    let run = [Observation::new("rain").episodes(["1"]).vector(&[1.0])];

    let mut dump = Vec::new();
    let host = Host::open(servers.store(0), "", &no_peers).unwrap();
    let report = host.tenant("s").unwrap().report(run.clone(), |_| None);
    assert_eq!(report.unwrap().changed, 1);
    host.store().dump(&mut dump).unwrap();
    drop(host);

    let loaded = Store::open(servers.store(1)).unwrap();
    loaded.cluster().connect_with(&no_peers).unwrap();
    loaded.load(&mut dump.as_slice(), None).unwrap();
    drop(loaded);

    // This server ends before it has applied its settings.
    let space = Store::open(servers.store(2)).unwrap().space("s").unwrap();
    let feed = CachedFeed::summarizing(space.feed("engine").unwrap(), |_| Some(()));
    assert_eq!(feed.report(run, ()).unwrap().changed, 1);
    assert_eq!(feed.snapshot().beliefs.len(), 1);
    drop((space, feed));

    for (index, expected) in [(0, 1), (1, 0), (2, 0)].repeat(2) {
        let node = servers.start(index);
        let space = node.space("s").unwrap();
        let feed = CachedFeed::<(), ()>::summarizing(space.feed("engine").unwrap(), |_| Some(()));
        assert_eq!(space.len().unwrap(), 1);
        assert_eq!(feed.snapshot().beliefs.len(), expected, "{index}");
        assert_eq!(space.query().beliefs().unwrap().len(), expected);
    }
}
