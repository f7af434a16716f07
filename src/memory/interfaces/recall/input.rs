//! Reads the input of a hook, which differs between assistants.

use serde_json::Value;

use crate::graph::workspace::Workspace;
use crate::platform::native_path;
use crate::support::json::well_formed;

/// The starts of the texts that clients submit as prompts, although the user has not typed them.
const INJECTED: [&str; 6] = [
    "<task-notification",
    "<agent-message",
    "<cross-session-message",
    "<teammate-message",
    "<subagent_notification",
    "Another Claude session sent a message:",
];

/// The assistants that need special treatment.
#[derive(Clone, Copy, PartialEq, Default)]
pub enum Client {
    Cursor,
    GeminiCli,
    #[default]
    Other,
}

#[derive(Clone, Default)]
pub struct Input {
    /// Empty at the start of a session.
    pub prompt: String,
    pub workspace: Option<Workspace>,
    /// Identifies one context, so a subagent has its own.
    pub session_id: Option<String>,
    pub event: Option<String>,
    pub client: Client,
    /// Whether the assistant has just dropped the session's context.
    pub is_context_lost: bool,
}

impl Input {
    /// Parses a prompt in plain text, or a JSON object.
    pub fn parse(input: &str) -> Self {
        let json = well_formed(input.trim_start_matches('\u{feff}').as_bytes());
        let Ok(fields @ Value::Object(_)) = serde_json::from_slice(&json) else {
            return Self {
                prompt: input.trim().into(),
                ..Self::default()
            };
        };
        let field = |pointers: &[&str]| {
            let mut values = pointers
                .iter()
                .filter_map(|pointer| Some(fields.pointer(pointer)?.as_str()?.trim()));
            values.find(|value| !value.is_empty())
        };

        let session_id = field(&["/session_id", "/sessionId", "/conversation_id"]);
        // A client that another one has started inherits its variables.
        let client = if std::env::var("GEMINI_SESSION_ID").is_ok_and(|id| Some(&*id) == session_id)
        {
            Client::GeminiCli
        } else if fields.get("cursor_version").is_some() {
            Client::Cursor
        } else {
            Client::Other
        };
        let directory =
            field(&["/cwd", "/workspace_roots/0"]).or((client == Client::Cursor).then_some(""));
        // Codex gives a subagent the session id of its parent.
        let context_id = |session: &str| match field(&["/agent_id"]) {
            Some(agent) => format!("{session}\0{agent}"),
            None => session.into(),
        };
        let is_context_lost = match field(&["/source"]) {
            Some("clear" | "compact") => true,
            // Gemini CLI restores a session without the messages that hooks have added.
            Some("resume") => client == Client::GeminiCli,
            _ => false,
        };
        Self {
            prompt: without_hook_context(field(&["/prompt"]).unwrap_or_default()).into(),
            workspace: directory.map(|directory| Workspace::new(&native_path(directory))),
            session_id: session_id.map(context_id),
            event: field(&["/hook_event_name", "/hookEventName"]).map(Into::into),
            client,
            is_context_lost,
        }
    }

    pub fn is_injected(&self) -> bool {
        INJECTED.iter().any(|start| self.prompt.starts_with(start))
    }

    /// Gemini CLI runs the hook after `/clear`, but does not use its output. A resumed session is
    /// treated alike, because the client is then replacing its history too.
    pub fn discards_output(&self) -> bool {
        self.client == Client::GeminiCli && self.is_context_lost
    }
}

/// Removes the output of an earlier hook, which Gemini CLI can put at the start of a prompt.
fn without_hook_context(prompt: &str) -> &str {
    let rest = prompt.strip_prefix("<hook_context>");
    let parts = rest.and_then(|rest| rest.split_once("</hook_context>"));
    parts.map_or(prompt, |(_, prompt)| prompt.trim())
}
