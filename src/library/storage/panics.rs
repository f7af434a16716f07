//! Handles the panics of sled, also in a program whose panics abort.
//!
//! sled panics on some damaged files. A program that cannot catch the panic would end in the same
//! way at every start. A panic hook runs even there, so the hook changes the files in a way that
//! the next start notices. The hook that was installed before still runs afterwards.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};
use std::thread;

use crate::concurrency::lock;

/// The start of the names of the threads that all sled databases share.
const SLED_THREADS: &str = "sled-io-";

/// The handler of each guard, by its id.
static HANDLERS: Mutex<BTreeMap<u64, Box<dyn Fn() + Send>>> = Mutex::new(BTreeMap::new());

thread_local! {
    /// The id of the guard whose call this thread is running.
    static ACTIVE: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Runs the calls to one sled database.
pub struct PanicGuard {
    id: u64,
}

impl PanicGuard {
    /// `on_panic` runs before a panic of this database unwinds or aborts. It must not panic itself.
    pub fn new(on_panic: impl Fn() + Send + 'static) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        static HOOK: Once = Once::new();
        // A panicking thread may not change the hook.
        if !thread::panicking() {
            HOOK.call_once(install_hook);
        }

        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        lock(&HANDLERS).insert(id, Box::new(on_panic));
        Self { id }
    }

    /// Returns `None` if `call` panics.
    pub fn run<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        let outer = ACTIVE.replace(Some(self.id));
        let result = panic::catch_unwind(AssertUnwindSafe(call));
        ACTIVE.set(outer);
        result.ok()
    }
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        lock(&HANDLERS).remove(&self.id);
    }
}

fn install_hook() {
    let previous = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        // One of sled's own threads may have been working for any database.
        let concerns_all = cfg!(panic = "abort")
            && matches!(thread::current().name(), Some(name) if name.starts_with(SLED_THREADS));
        if concerns_all {
            for handler in lock(&HANDLERS).values() {
                handler();
            }
        } else if let Some(id) = ACTIVE.get()
            && let Some(handler) = lock(&HANDLERS).get(&id)
        {
            handler();
        }
        previous(info);
    }));
}
