//! Tests that no import of notes stores a secret.

use std::path::Path;

use consilience_memory::Import;
use serde_json::json;

use super::machine::Machine;
use crate::assistants::mcp::client::Client;

/// Made up.
const TOKEN: &str = concat!("ghp", "_Ab3xAb3xAb3xAb3xAb3xAb3xAb3xAb3xAb3x");

#[test]
fn an_import_skips_secrets_and_names_their_lines() {
    let machine = Machine::new();
    let note = format!(
        "---\ntags: []\n---\n# Site\n\n- Built with Hugo\n- Export {TOKEN} first\n\n\
         ## Token {TOKEN}\n\nExpires in May\n"
    );
    machine.write("notes/site.md", note);
    machine.write("notes/servers.md", format!("- Staging\n  - {TOKEN}\n"));
    machine.write(&format!("notes/{TOKEN}.md"), "# Other\n- Harmless\n");
    for args in [&["--dry-run"][..], &[]] {
        let path = machine.path("notes");
        let output = machine.run(&[&["mcp", "--import", path.to_str().unwrap()], args].concat());
        for line in [7, 11] {
            let place = format!("site.md: line {line} skipped: it appears to contain");
            assert!(output.contains(&place), "{output}");
        }
        assert!(
            output.contains("servers.md: lines 1 to 2 skipped"),
            "{output}"
        );
        assert!(!output.contains(TOKEN), "{output}");
    }
    assert_eq!(machine.facts(), ["Site: Built with Hugo"]);
    assert!(!machine.run(&["dump"]).contains(TOKEN));
}

#[test]
fn the_file_of_another_server_is_imported_whole() {
    let machine = Machine::new();
    let entity = json!({ "name": "Site", "entityType": "", "observations": [TOKEN] });
    machine.write("memory.json", entity.to_string());
    let parsed = Import::read(Path::new(&machine.path("memory.json"))).unwrap();
    assert_eq!(parsed.entities()[0].observations, [TOKEN]);
}

#[test]
fn a_secret_from_an_earlier_import_is_retracted_and_reaches_no_assistant() {
    // The file of another server is not checked, so it stands in for an earlier version's import.
    let machine = Machine::new();
    let entity = json!({
        "type": "entity", "name": "Site", "entityType": "note", "observations": [TOKEN],
    });
    machine.write("site.md", entity.to_string());
    machine.import("site.md");
    assert_eq!(machine.facts(), [format!("Site: {TOKEN}")]);

    machine.write("site.md", format!("# Site\n- {TOKEN}\n"));
    let output = machine.import("site.md");
    assert!(
        output.contains("retracted") && output.contains("erase"),
        "{output}"
    );
    assert!(!output.contains(TOKEN), "{output}");
    assert_eq!(machine.facts(), [] as [&str; 0]);

    let mut client = Client::start(machine.command().arg("mcp"));
    for tool in ["deleted_memories", "restore_memories", "search_nodes"] {
        let result = client.call(tool, &json!({ "query": "Site" })).to_string();
        assert!(
            !result.contains(TOKEN) && !result.contains("nknown tool"),
            "{result}"
        );
    }
    client.close();
    assert_eq!(machine.facts(), [] as [&str; 0]);
}
