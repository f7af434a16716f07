//! Searches the files of a node for data that must be gone.

use std::fs;

use consilience::Error;
use consilience::testing::finish_erasures;

use crate::support::files::paths_in;
use crate::whole_store::node::Node;
use crate::whole_store::oracle::{Oracle, Promise, Promises, Subject, id_of, words_of};

/// Checks the promises about erased bytes.
pub fn check_files(
    node: &Node,
    tenant: usize,
    oracle: &Oracle,
    promises: &Promises,
) -> Result<(), Error> {
    let binding = oracle.binding(promises, tenant);
    let mut texts = Vec::new();
    for &(promise, episode) in &binding {
        let is_erased = promise == Promise::ErasureRequested
            && (node.dropped.contains(&tenant) || promises.contains(&(Promise::Erased, episode)));
        if !is_erased {
            continue;
        }
        let is_traceless = oracle.is_traceless(episode);
        let may_be_copied = match oracle.episodes[episode].subject {
            Subject::Note(_) => oracle.trashed.contains(&episode),
            _ => !is_traceless,
        };
        if oracle.have_all_met || !may_be_copied {
            texts.push(words_of(episode));
        }
        texts.extend(is_traceless.then(|| id_of(episode)));
    }
    if !texts.is_empty() {
        finish_erasures(node.store())?;
        assert_absent(node, &texts);
    }
    Ok(())
}

/// Checks that a compaction has removed the ids and the quotes of deleted episodes.
pub fn check_compacted(node: &Node, tenant: usize, oracle: &Oracle, promises: &Promises) {
    let mut texts = Vec::new();
    for (promise, episode) in oracle.binding(promises, tenant) {
        if promise == Promise::Forgotten {
            texts.push(id_of(episode));
            let is_quoted = matches!(oracle.episodes[episode].subject, Subject::Topic(_));
            texts.extend(is_quoted.then(|| words_of(episode)));
        }
    }
    if !texts.is_empty() {
        assert_absent(node, &texts);
    }
}

fn assert_absent(node: &Node, texts: &[String]) {
    for path in paths_in(&node.directory) {
        let bytes = fs::read(node.directory.join(&path)).unwrap_or_default();
        let content = String::from_utf8_lossy(&bytes);
        for text in texts {
            assert!(
                !content.contains(text),
                "{node}: a file has deleted data\n{text} in {}",
                path.display()
            );
        }
    }
}
