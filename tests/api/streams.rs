//! Async calls and streams, on a runtime with one thread.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use consilience::platform::environment::{self, Environment};
use consilience::{Change, ErrorKind, Observation, Space, Store, WatchStream, unblock};
use futures_core::FusedStream;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use crate::support::child;

/// The bound that `unblock` documents.
const POOL_THREADS: usize = 64;
/// Long enough for a busy machine.
const LIMIT: Duration = Duration::from_secs(120);

/// Runs `test` in a process of its own, because all tests of a process share the pool. Fails unless
/// that process exits after its runtime has been dropped.
fn alone(test: impl Future<Output = ()>) {
    if child::input().is_some() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(1).build();
        return runtime.unwrap().block_on(test);
    }

    let mut process = child::command("alone")
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    for _ in 0..LIMIT.as_millis() / 10 {
        if let Some(status) = process.try_wait().unwrap() {
            return assert!(status.success());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    process.kill().unwrap();
    process.wait().unwrap();
    panic!("the program has not exited");
}

async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(LIMIT, wait).await.unwrap();
}

/// Returns the id in the next change, or a word for a reset or the end.
async fn next(stream: &mut WatchStream) -> String {
    match timeout(LIMIT, stream.recv())
        .await
        .unwrap()
        .transpose()
        .unwrap()
    {
        Some(Change::Updated(pattern)) => pattern.id.to_string(),
        Some(Change::Removed(id)) => format!("-{id}"),
        Some(Change::Reset) => "reset".into(),
        None => "end".into(),
    }
}

/// Polls a stream that has no change for long enough that it usually becomes idle.
async fn idle(stream: &mut WatchStream) {
    timeout(Duration::from_millis(50), stream.recv())
        .await
        .unwrap_err();
}

fn from_now(space: &Space) -> WatchStream {
    space.watch(Some(space.cursor().unwrap())).into_stream()
}

/// Returns the space `s` of a new store, through the lock holder and through an attached handle.
fn both_handles() -> (tempfile::TempDir, [Space; 2]) {
    let directory = tempfile::tempdir().unwrap();
    let open = |()| Store::options().shared().open(&directory).unwrap();
    let spaces = [(); 2].map(open).map(|store| store.space("s").unwrap());
    assert!(spaces[1].store().is_attached());
    (directory, spaces)
}

#[tokio::test]
async fn a_stream_has_the_changes_and_the_cursors_of_a_watch() {
    for handle in 0..2 {
        let (_directory, spaces) = both_handles();
        let (writer, reader) = (&spaces[0], &spaces[handle]);
        writer.cite("a", ["e"]).unwrap();
        let mut stream = reader.watch(None).into_stream();
        assert_eq!(next(&mut stream).await, "reset");
        assert_eq!(stream.cursor(), None);
        assert_eq!(next(&mut stream).await, "a");

        idle(&mut stream).await;
        let saved = stream.cursor();
        let cites = |id| Observation::new(id).episodes(["e"]);
        writer.observe_all(["b", "c"].map(cites)).unwrap();
        assert_eq!(next(&mut stream).await, "b");
        assert_eq!(stream.cursor(), saved);
        assert_eq!(next(&mut stream).await, "c");

        writer.remove("a").unwrap();
        let resumed = reader.watch(stream.cursor()).next().unwrap().unwrap();
        assert_eq!(resumed, Change::Removed("a".parse().unwrap()));
        assert_eq!(next(&mut stream).await, "-a");

        idle(&mut stream).await;
        reader.store().close();
        assert_eq!(next(&mut stream).await, "end");
        assert!(stream.is_terminated() && stream.recv().await.is_none());
    }
}

#[tokio::test]
async fn a_cancelled_poll_loses_no_change() {
    let (_directory, spaces) = both_handles();
    for (round, reader) in spaces.iter().enumerate() {
        let mut stream = from_now(reader);
        let mut missing: BTreeSet<_> = (0..100).map(|number| format!("{round}-{number}")).collect();
        let (space, ids) = (spaces[0].clone(), missing.clone());
        let writes = tokio::spawn(unblock(move || {
            for id in &ids {
                space.cite(id, ["e"]).unwrap();
            }
        }));

        let mut cancellations = 0;
        let receive = async {
            while !missing.is_empty() {
                tokio::select! {
                    id = next(&mut stream) => { missing.remove(&id); }
                    () = yield_now() => cancellations += 1,
                }
            }
        };
        timeout(LIMIT, receive).await.unwrap();
        writes.await.unwrap();
        assert!(cancellations > 0);
    }
}

#[tokio::test]
async fn a_stream_survives_the_exit_of_the_lock_holder() {
    let (_directory, [holder, attached]) = both_handles();
    let mut stream = from_now(&attached);
    idle(&mut stream).await;
    holder.store().close();

    for id in ["first", "second"] {
        attached.cite(id, ["e"]).unwrap();
        assert_eq!(next(&mut stream).await, id);
        idle(&mut stream).await;
    }
}

#[test]
fn a_stream_survives_a_handover() {
    alone(async {
        let (_directory, [holder, attached]) = both_handles();
        drop(attached);
        let mut stream = from_now(&holder);
        idle(&mut stream).await;

        Store::hand_over_all(|| {});
        holder.cite("later", ["e"]).unwrap();
        assert_eq!(next(&mut stream).await, "later");
    });
}

#[cfg(feature = "net")]
#[tokio::test]
async fn a_stream_ends_after_the_error_for_a_dropped_space() {
    let store = Store::in_memory().unwrap();
    let mut stream = from_now(&store.space("s").unwrap());
    idle(&mut stream).await;

    store.cluster().force_drop_space("s").unwrap();
    let last = timeout(LIMIT, stream.recv()).await.unwrap();
    assert_eq!(last.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(next(&mut stream).await, "end");
}

#[tokio::test]
async fn dropping_the_last_stream_closes_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let mut stream = from_now(&Store::open(&directory).unwrap().space("s").unwrap());
    idle(&mut stream).await;
    assert_eq!(
        Store::open(&directory).unwrap_err().kind(),
        ErrorKind::Locked
    );

    drop(stream);
    until(|| Store::open(&directory).is_ok()).await;
}

#[tokio::test]
async fn a_stream_pauses_after_an_error_and_recovers() {
    let (directory, [holder, _]) = both_handles();
    let attached = Store::options().attached().open(&directory).unwrap();
    let mut stream = from_now(&attached.space("s").unwrap());
    holder.store().close();

    let start = std::time::Instant::now();
    for _ in 0..4 {
        stream.recv().await.unwrap().unwrap_err();
    }
    // Another test can shorten only the first pause.
    assert!(start.elapsed() >= Duration::from_millis(250));

    let holder = Store::open(&directory).unwrap().space("s").unwrap();
    holder.cite("tea", ["e"]).unwrap();
    while next(&mut stream).await != "tea" {}
}

#[derive(Default)]
struct Disk {
    is_stalled: AtomicBool,
}

impl Environment for Disk {
    fn before_sync(&self) {
        while self.is_stalled.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

#[test]
fn a_stalled_disk_leaves_the_runtime_free() {
    alone(async {
        let disk = Arc::<Disk>::default();
        environment::enter(disk.clone());
        let directory = tempfile::tempdir().unwrap();
        let space = Store::open(&directory).unwrap().space("s").unwrap();
        let mut stream = from_now(&space);

        disk.is_stalled.store(true, SeqCst);
        let started = Arc::<AtomicUsize>::default();
        let mut writes = JoinSet::new();
        for number in 0..1000 {
            let (space, started) = (space.clone(), started.clone());
            writes.spawn(unblock(move || {
                started.fetch_add(1, SeqCst);
                space.cite(number.to_string(), ["e"]).unwrap();
            }));
        }

        until(|| started.load(SeqCst) >= POOL_THREADS).await;
        for _ in 0..3 {
            idle(&mut stream).await;
            tokio::task::spawn_blocking(|| {}).await.unwrap();
        }
        assert_eq!(started.load(SeqCst), POOL_THREADS);
        assert!(writes.try_join_next().is_none());

        disk.is_stalled.store(false, SeqCst);
        writes.join_all().await;
        assert_eq!(space.len(), Ok(1000));
        next(&mut stream).await.parse::<u32>().unwrap();
    });
}

#[test]
fn a_program_with_open_streams_exits_without_closing() {
    alone(async {
        let (_directory, spaces) = both_handles();
        for space in spaces {
            let mut stream = from_now(&space);
            idle(&mut stream).await;
            tokio::spawn(async move { stream.recv().await });
        }
        yield_now().await;
    });
}

/// Counts the threads of this process whose name starts with `prefix`.
#[cfg(target_os = "linux")]
fn threads(prefix: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let names = tasks.flat_map(|task| std::fs::read_to_string(task?.path().join("comm")));
    names.filter(|name| name.starts_with(prefix)).count()
}

/// Follows `space` with `count` streams, calls `while_idle`, and lets `writer` wake them all.
#[cfg(target_os = "linux")]
async fn wake_streams(space: &Space, writer: &Space, count: usize, while_idle: impl FnOnce()) {
    use std::pin::Pin;
    use std::task::{Context, Waker};

    use futures_core::Stream;

    let mut streams: Vec<_> = (0..count).map(|_| from_now(space)).collect();
    for _ in 0..2 {
        for stream in &mut streams {
            let mut context = Context::from_waker(Waker::noop());
            assert!(Pin::new(stream).poll_next(&mut context).is_pending());
        }
        // The pool runs calls in order, and would never get here if the streams waited in it.
        timeout(LIMIT, unblock(|| {})).await.unwrap();
    }
    while_idle();

    let mut readers = JoinSet::new();
    for mut stream in streams {
        readers.spawn(async move { next(&mut stream).await });
    }
    writer.cite("tea", ["e"]).unwrap();
    assert_eq!(readers.join_all().await, vec!["tea"; count]);
}

#[cfg(target_os = "linux")]
#[test]
fn ten_thousand_streams_need_only_the_threads_of_the_pool() {
    alone(async {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        let before = threads("");
        let check = || assert!(threads("") <= before + POOL_THREADS);
        wake_streams(&space, &space, 10_000, check).await;
        check();
    });
}

#[cfg(target_os = "linux")]
#[test]
fn the_streams_of_another_process_share_a_thread_outside_the_pool() {
    alone(async {
        let (directory, [holder, attached]) = both_handles();
        // Linux keeps 15 bytes of the name.
        let pollers = || threads("consilience-wat");
        wake_streams(&attached, &holder, 500, || assert!(pollers() <= 1)).await;

        let mut stream = from_now(&attached);
        for _ in 0..3 {
            idle(&mut stream).await;
        }
        assert!(pollers() <= 1);

        // The thread ends, and does not take the store over before that.
        drop((stream, attached));
        holder.store().close();
        let _reopened = Store::open(&directory).unwrap();
        until(|| pollers() == 0).await;
    });
}
