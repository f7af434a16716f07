//! Bounds the number of HTTP sessions, which protocol revisions before 2026-07-28 use.
//!
//! Many clients exit without ending their session, and many do not recover when theirs expires.
//! Sessions therefore live long, and the least recently used one is evicted at the limit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use consilience::lock;
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::streamable_http_server::{SessionId, SessionManager};

/// Maximum number of sessions. Concurrent handshakes can exceed it until the next one.
const MAX_SESSIONS: usize = 128;
/// A session without a request or an open stream ends after this long.
const IDLE_TIMEOUT: Duration = Duration::from_hours(24);

/// rmcp's sessions, and how recently each was used.
pub struct Sessions {
    manager: Arc<LocalSessionManager>,
    activity: Mutex<HashMap<SessionId, Activity>>,
}

/// Protects a session from eviction until it is dropped.
#[derive(Clone, Default)]
pub struct SessionGuard(Arc<()>);

struct Activity {
    last_request: Instant,
    /// Cloned for each open request.
    guard: SessionGuard,
}

impl Sessions {
    pub fn new() -> Self {
        let mut manager = LocalSessionManager::default();
        manager.session_config.keep_alive = Some(IDLE_TIMEOUT);
        Self {
            manager: Arc::new(manager),
            activity: Mutex::default(),
        }
    }

    pub fn manager(&self) -> Arc<LocalSessionManager> {
        self.manager.clone()
    }

    /// Records a request in a session. Returns `None` if there is no such session.
    pub async fn touch(&self, id: &str) -> Option<SessionGuard> {
        let sessions = self.manager.sessions.read().await;
        let (id, _) = sessions.get_key_value(id)?;

        let mut activity = lock(&self.activity);
        let activity = activity.entry(id.clone()).or_insert_with(Activity::new);
        activity.last_request = Instant::now();
        Some(activity.guard.clone())
    }

    /// Evicts idle sessions until another session can be created.
    pub async fn make_room(&self) {
        while let Some(id) = self.next_eviction().await {
            // The session is removed even if its worker reports an error.
            let _ = self.manager.close_session(&id).await;
        }
    }

    async fn next_eviction(&self) -> Option<SessionId> {
        let sessions = self.manager.sessions.read().await;
        let mut activity = lock(&self.activity);
        activity.retain(|id, _| sessions.contains_key(id));
        for id in sessions.keys() {
            activity.entry(id.clone()).or_insert_with(Activity::new);
        }
        if sessions.len() < MAX_SESSIONS {
            return None;
        }

        let idle = activity.iter().filter(|(_, activity)| activity.is_idle());
        let (id, _) = idle.min_by_key(|(_, activity)| activity.last_request)?;
        Some(id.clone())
    }
}

impl Activity {
    fn new() -> Self {
        Self {
            last_request: Instant::now(),
            guard: SessionGuard::default(),
        }
    }

    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.guard.0) == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_session_past_the_limit_ends_an_idle_one() {
        let sessions = Sessions::new();
        let mut ids = Vec::new();
        let mut guards = Vec::new();
        for number in 0..=MAX_SESSIONS {
            assert_eq!(sessions.manager.sessions.read().await.len(), number);
            sessions.make_room().await;
            let (id, transport) = sessions.manager.create_session().await.unwrap();
            let guard = sessions.touch(&id).await.filter(|_| number != 1);
            guards.push((guard, transport));
            ids.push(id);
        }

        let open = sessions.manager.sessions.read().await;
        assert_eq!(open.len(), MAX_SESSIONS);
        assert!(!open.contains_key(&ids[1]), "only this session was idle");
    }
}
