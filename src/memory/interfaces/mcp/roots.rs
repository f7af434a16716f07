//! Asks a client for its roots. Editors start a server in one directory and work in another.

use std::path::PathBuf;
use std::time::Duration;

use rmcp::RoleServer;
use rmcp::service::RequestContext;
use url::Url;

/// The first tool call waits for the answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the client's directory, if it names exactly one, and else the working directory.
/// Returns `None` if the client does not list its roots.
#[expect(
    deprecated,
    reason = "clients of revisions before 2026-07-28 offer roots"
)]
pub async fn directory(context: &RequestContext<RoleServer>) -> Option<PathBuf> {
    context.client_capabilities()?.roots?;
    let answer = tokio::time::timeout(TIMEOUT, context.peer.list_roots())
        .await
        .ok()?
        .ok()?;
    let root = match &answer.roots[..] {
        [root] => Url::parse(&root.uri)
            .ok()
            .and_then(|url| url.to_file_path().ok()),
        _ => None,
    };
    root.or_else(|| std::env::current_dir().ok())
}
