//! Forwards the library's log messages to Python's `logging` module.

use std::fmt::{Debug, Write};
use std::{env, thread};

use consilience_memory::support::relay::relay;
use pyo3::prelude::*;
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, registry};

/// Forwards messages to `logging`, under logger names such as `consilience.net`. If
/// `CONSILIENCE_LOG` is set, they go to stderr instead.
pub fn init_logging() {
    if env::var_os("CONSILIENCE_LOG").is_some() {
        return consilience_cli::log_to_stderr();
    }
    // Dependencies are too verbose to forward.
    let only = Targets::new().with_target("consilience", Level::INFO);
    // Does nothing if the process already has a subscriber.
    let _ = registry().with(ToPython.with_filter(only)).try_init();
}

struct ToPython;

impl<S: Subscriber> Layer<S> for ToPython {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // Format the message text first, then the other fields.
        let mut message = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _ = match field.name() {
                "message" => write!(message, "{value:?}"),
                name => write!(message, " {name}={value:?}"),
            };
        });
        let name = event.metadata().target().replace("::", ".");
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            _ => 20,
        };
        let log = move || {
            // Does nothing while the interpreter shuts down.
            Python::try_attach(|py| {
                let logger = py.import("logging")?.call_method1("getLogger", (name,))?;
                logger.call_method1("log", (level, "%s", message)).map(drop)
            });
        };
        // The library names its threads, which a blocked handler must not stop. Other threads work
        // for a Python caller, and may hold the GIL.
        match thread::current().name() {
            Some(_) => relay(log),
            None => log(),
        }
    }
}
