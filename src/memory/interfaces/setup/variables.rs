//! Expands the variables that assistants allow in the paths of their configurations.

use std::env;
use std::path::PathBuf;

use crate::support::system::expand_home;

/// Expands a leading `~`, `$NAME`, `${NAME}`, `${NAME:-default}`, `${env:NAME}` and `${userHome}`.
///
/// Returns `None` if a variable is not set, or only the assistant knows it (`${workspaceFolder}`).
pub fn expand(text: &str) -> Option<PathBuf> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((literal, reference)) = rest.split_once('$') {
        let (variable, tail) = if let Some(braced) = reference.strip_prefix('{') {
            braced.split_once('}')?
        } else {
            let end = reference.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            reference.split_at(end.unwrap_or(reference.len()))
        };
        expanded += literal;
        expanded += &value_of(variable)?;
        rest = tail;
    }
    expanded += rest;
    Some(expand_home(expanded.into()))
}

fn value_of(variable: &str) -> Option<String> {
    if let Some((name, default)) = variable.split_once(":-") {
        let value = value_of(name).filter(|value| !value.is_empty());
        return Some(value.unwrap_or_else(|| default.to_owned()));
    }
    match variable.trim_start_matches("env:") {
        "userHome" => env::home_dir()?.into_os_string().into_string().ok(),
        name => env::var(name).ok(),
    }
}
