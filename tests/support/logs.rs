//! Captures what the library logs.

/// Calls `run` and returns the log output that it produced on this thread.
pub fn log(run: impl FnOnce()) -> String {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(log.reopen().unwrap())
        .finish();
    tracing::subscriber::with_default(subscriber, run);
    std::fs::read_to_string(log.path()).unwrap()
}
