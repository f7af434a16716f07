//! Keeps libp2p's routine complaints out of the application's log.
//!
//! Gossipsub warns of every message that a slow peer's queue cannot take, and of peers that
//! reconnect quickly. mDNS logs an error for each address that is not ready yet. Pulls and retries
//! make up for all of that. An application may have one log level for all crates, so the network
//! thread puts a filter in front of whichever subscriber is installed.

use tracing::dispatcher::{self, DefaultGuard};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// Filters the events of the current thread until it is dropped.
#[derive(Default)]
pub struct LogFilter(Option<DefaultGuard>);

impl LogFilter {
    /// Starts to filter if the application has a subscriber, which it can install at any time.
    pub fn update(&mut self) {
        if self.0.is_some() {
            return;
        }
        let inner = dispatcher::get_default(Dispatch::clone);
        if !inner.is::<NoSubscriber>() {
            self.0 = Some(dispatcher::set_default(&Filtered { inner }.into()));
        }
    }
}

struct Filtered {
    inner: Dispatch,
}

fn is_routine(metadata: &Metadata<'_>) -> bool {
    let level = *metadata.level();
    let target = metadata.target();
    target.starts_with("libp2p_gossipsub") && level == Level::WARN
        || target.starts_with("libp2p_mdns") && level <= Level::WARN
}

impl Subscriber for Filtered {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_routine(metadata) {
            // The other threads of the application may still want the event.
            return Interest::sometimes();
        }
        self.inner.register_callsite(metadata)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        !is_routine(metadata) && self.inner.enabled(metadata)
    }

    /// The highest hint of all subscribers applies, and `inner` gives its own.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.inner.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.inner.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.inner.record_follows_from(span, follows);
    }

    fn event(&self, event: &Event<'_>) {
        self.inner.event(event);
    }

    fn enter(&self, span: &Id) {
        self.inner.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.inner.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.inner.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.inner.try_close(span)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn only_routine_warnings_are_hidden() {
        for level in [Level::INFO, Level::DEBUG] {
            let file = tempfile::NamedTempFile::new().unwrap();
            let subscriber = tracing_subscriber::fmt()
                .with_max_level(level)
                .with_writer(file.reopen().unwrap());
            tracing::subscriber::with_default(subscriber.finish(), || {
                let mut filter = LogFilter::default();
                filter.update();
                tracing::warn!(target: "libp2p_gossipsub::behaviour", "routine");
                tracing::error!(target: "libp2p_mdns::behaviour::iface", "routine");
                tracing::info_span!("pull").in_scope(|| tracing::warn!("serious"));
            });

            let log = fs::read_to_string(file.path()).unwrap();
            assert!(!log.contains("routine"), "{log}");
            assert!(log.contains("pull") && log.contains("serious"), "{log}");
        }
    }
}
