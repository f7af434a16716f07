//! Stops a command between two writes, by unwinding from the event that precedes each write.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Once;

use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

thread_local! {
    static WRITES_LEFT: Cell<Option<usize>> = const { Cell::new(None) };
}

struct Interrupter;

/// Runs `command`, and returns `None` if it was stopped because it takes more than `writes`.
pub fn after<T>(writes: Option<usize>, command: impl FnOnce() -> T) -> Option<T> {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| tracing::subscriber::set_global_default(Interrupter).unwrap());

    WRITES_LEFT.set(writes);
    let result = catch_unwind(AssertUnwindSafe(command));
    WRITES_LEFT.set(None);
    match result {
        Err(panic) if !panic.is::<Interrupter>() => resume_unwind(panic),
        result => result.ok(),
    }
}

impl Subscriber for Interrupter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == "consilience_memory::facts::commit"
    }

    fn event(&self, _: &Event<'_>) {
        match WRITES_LEFT.get() {
            Some(0) => resume_unwind(Box::new(Self)),
            Some(left) => WRITES_LEFT.set(Some(left - 1)),
            None => {}
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
