//! The MCP prompts, with which a user asks the assistant to save or tidy facts.

use rmcp::model::{GetPromptResult, Prompt, PromptArgument, PromptMessage, Role};

const SAVE: &str = "save_session";
const REVIEW: &str = "review_memory";

const SAVE_TEXT: &str = "Save what a later session needs from this one: the decisions with their \
    reasons, and the work that is still open. First call search_nodes to see what is stored. Then \
    add one short, self-contained fact for each point to the project's entity, with \
    add_observations, or with create_entities and the type \"project\" if it has none. Use \
    \"replaces\" for a fact that is now outdated. Do not save a transcript, secrets, or what the \
    repository already says. Finish with a list of what you saved.";
const REVIEW_TEXT: &str = "Review the stored facts about this project. Find them with \
    search_nodes and open_nodes. Look for likely duplicates, for contradictions, and for facts \
    that a newer fact or the repository shows to be outdated. Propose a numbered list of changes, \
    each with the exact text, its memory and your reason, and say which ones affect a shared \
    memory. Change nothing until I have answered. Then make only the changes that I accept, with \
    \"replaces\" in add_observations, and with delete_observations.";

pub fn list() -> Vec<Prompt> {
    let project = PromptArgument::new("project")
        .with_description("The name of the project, by default the current one");
    vec![
        Prompt::new(
            SAVE,
            Some("Save the decisions and open work of this session"),
            None,
        ),
        Prompt::new(
            REVIEW,
            Some("Propose changes to duplicate and outdated facts"),
            Some(vec![project]),
        ),
    ]
}

/// Returns `None` if there is no such prompt.
pub fn get(name: &str, project: Option<&str>) -> Option<GetPromptResult> {
    let text = match (name, project.filter(|name| !name.is_empty())) {
        (SAVE, _) => SAVE_TEXT.into(),
        (REVIEW, None) => REVIEW_TEXT.into(),
        (REVIEW, Some(project)) => format!("The project is {project:?}. {REVIEW_TEXT}"),
        _ => return None,
    };
    Some(GetPromptResult::new(vec![PromptMessage::new_text(
        Role::User,
        text,
    )]))
}
