//! Tests for what a repeated import retracts, and for what it must leave alone.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use serde_json::json;

use super::entity;
use super::machine::Machine;

const BOTH: [&str; 2] = ["Anna: Likes tea", "Anna: Owns a bike"];
const ONLY_TEA: [&str; 1] = ["Anna: Likes tea"];

/// Returns a machine that has imported two facts from `notes/Anna.md`.
fn with_anna() -> Machine {
    let machine = Machine::new();
    add_bike(&machine);
    machine
}

fn add_bike(machine: &Machine) -> String {
    machine.write("notes/Anna.md", "- Likes tea\n- Owns a bike");
    machine.import("notes")
}

fn drop_bike(machine: &Machine) -> String {
    machine.write("notes/Anna.md", "- Likes tea");
    machine.import("notes")
}

fn ledger(machine: &Machine) -> String {
    let entries = fs::read_dir(machine.path("store/imports")).unwrap();
    entries
        .map(|entry| fs::read_to_string(entry.unwrap().path()).unwrap())
        .collect()
}

#[test]
fn a_fact_goes_and_returns_with_its_line() {
    let machine = with_anna();
    for _ in 0..2 {
        let printed = drop_bike(&machine);
        assert!(printed.contains("Anna.md: Anna: Owns a bike"), "{printed}");
        assert_eq!(machine.facts(), ONLY_TEA);
        assert!(machine.run(&["removed"]).contains("Owns a bike"));

        let root = machine.run(&["root"]);
        assert!(!drop_bike(&machine).contains("retracted"));
        assert_eq!(machine.run(&["root"]), root);

        add_bike(&machine);
        assert_eq!(machine.facts(), BOTH);
    }
}

#[test]
fn a_deleted_file_takes_its_entities_along() {
    let machine = with_anna();
    machine.write("notes/work/Ben.md", "Is tall");
    machine.write("notes-2/Cleo.md", "Sings");
    machine.import("notes/work/Ben.md");
    machine.import("notes-2");
    fs::remove_dir_all(machine.path("notes/work")).unwrap();
    machine.delete("notes-2/Cleo.md");

    machine.import("notes/Anna.md");
    assert_eq!(machine.entities().len(), 3);
    assert!(machine.import("./notes/").contains("Ben: Is tall"));
    assert_eq!(machine.entities(), ["Anna: note", "Cleo: note"]);

    machine.write("notes/work/Ben.md", "Is tall");
    machine.import("notes");
    assert_eq!(machine.entities().len(), 3);
}

#[test]
fn a_dry_run_lists_retractions_and_writes_nothing() {
    let machine = with_anna();
    machine.write("notes/Anna.md", "- Likes tea");
    machine.write("notes/Ben.md", "Is tall");
    let root = machine.run(&["root"]);

    let dry_run = ["mcp", "--import", "notes", "--dry-run"];
    let printed = machine.run(&dry_run);
    assert!(printed.contains("would retract from"), "{printed}");
    assert!(printed.contains("Anna: Owns a bike"), "{printed}");
    let printed = machine.run(&[&dry_run[..], &["--space", "new"]].concat());
    assert!(!printed.contains("retract"), "{printed}");

    assert_eq!(machine.run(&["root"]), root);
    assert!(!ledger(&machine).contains("Ben.md"));
    let printed = machine.run(&["mcp", "--import", "notes", "--json"]);
    assert!(printed.contains(r#""retracted":1"#), "{printed}");
}

#[test]
fn a_fact_that_an_assistant_stated_before_or_after_stays() {
    let before = Machine::new();
    before.state("assistant", "Anna", &["Owns a bike"]);
    add_bike(&before);
    let after = with_anna();
    after.state("assistant", "Anna", &["Owns a bike"]);

    for machine in [before, after] {
        assert!(drop_bike(&machine).contains("(kept: "));
        assert_eq!(machine.facts(), BOTH);
        let episodes = machine.episodes("bike");
        assert!(matches!(&episodes[..], [only] if only.starts_with("assistant")));
    }
}

#[test]
fn a_fact_stays_until_the_last_file_drops_it() {
    let machine = with_anna();
    machine.write("other/Anna.md", "Owns a bike");
    machine.import("other");
    drop_bike(&machine);
    assert_eq!(machine.facts(), BOTH);

    machine.write("other/Anna.md", "");
    machine.import("other");
    assert_eq!(machine.facts(), ONLY_TEA);
}

#[test]
fn a_fact_that_was_also_piped_in_stays() {
    let machine = with_anna();
    for facts in [["Owns a bike"], ["Likes tea"]] {
        let mut command = machine.command();
        command.args(["mcp", "--import", "-"]).stdin(Stdio::piped());
        let mut process = command.stdout(Stdio::null()).spawn().unwrap();
        let record = entity("Anna", "person", &facts);
        write!(process.stdin.take().unwrap(), "{record}").unwrap();
        assert!(process.wait().unwrap().success());
    }
    drop_bike(&machine);
    assert_eq!(machine.facts(), BOTH);
}

#[test]
fn renaming_a_file_keeps_its_facts_and_their_dates() {
    let machine = Machine::new();
    machine.write("notes/a.md", "# Anna\nOwns a bike");
    machine.import("notes");
    let before = machine.episodes("bike");
    fs::rename(machine.path("notes/a.md"), machine.path("notes/b.md")).unwrap();
    assert!(!machine.import("notes").contains("retracted"));

    let after = machine.episodes("bike");
    assert!(matches!(&after[..], [only] if only.starts_with("import of b.md-")));
    assert_eq!(after[0].split('/').nth(1), before[0].split('/').nth(1));
}

#[test]
fn a_deleted_fact_does_not_return_with_its_line() {
    for is_by_id in [false, true] {
        let machine = with_anna();
        if is_by_id {
            machine.run(&["remove", &machine.id("bike")]);
        } else {
            drop_bike(&machine);
            add_bike(&machine);
            machine.run(&["remove", "--about", "bike", "--yes"]);
        }
        drop_bike(&machine);
        assert!(add_bike(&machine).contains("skipped deleted fact: Anna: Owns a bike"));
        assert_eq!(machine.facts(), ONLY_TEA);
    }
}

#[test]
fn a_fact_whose_deletion_was_undone_stays_with_or_without_its_line() {
    let machine = with_anna();
    machine.run(&["remove", "--about", "bike", "--yes"]);
    machine.run(&["removed", "Owns a bike", "--bring-back"]);
    for edit in [add_bike, drop_bike, add_bike] {
        edit(&machine);
        assert_eq!(machine.facts(), BOTH);
    }
}

#[test]
fn an_import_that_missed_a_deletion_is_retracted() {
    let [laptop, desktop] = [with_anna(), with_anna()];
    laptop.run(&["remove", "--about", "bike", "--yes"]);
    laptop.sync(&desktop);
    add_bike(&laptop);
    assert_eq!(laptop.episodes("bike").len(), 1);
    add_bike(&desktop);
    assert_eq!(desktop.facts(), ONLY_TEA);
}

#[test]
fn an_import_that_missed_an_erasure_says_how_to_finish_it() {
    let [laptop, desktop] = [with_anna(), with_anna()];
    laptop.run(&["remove", "--about", "bike", "--erase", "--yes"]);
    laptop.sync(&desktop);
    let id = desktop.id("bike");
    let said = desktop.import("notes");
    assert!(said.contains(&format!("erase {id}")), "{said}");
}

#[test]
fn an_erasure_drops_the_path_of_a_file_whose_lines_still_stay_away() {
    let machine = with_anna();
    machine.write("notes/lawyer.md", "# Anna\nWants a divorce");
    machine.import("notes");
    machine.run(&["remove", "--about", "Anna", "--erase", "--yes"]);
    assert!(!ledger(&machine).contains("lawyer"));

    machine.write("notes/lawyer.md", "# Wife\nWants a divorce");
    machine.import("notes");
    assert!(machine.facts().is_empty() && !ledger(&machine).contains("lawyer"));
    machine.write("notes/lawyer.md", "Is expensive");
    machine.import("notes");
    assert!(ledger(&machine).contains("lawyer"));
}

#[test]
fn an_empty_directory_retracts_nothing_until_it_is_deleted() {
    let machine = Machine::new();
    machine.write("notes/disk/work/Ben.md", "Is tall");
    add_bike(&machine);
    fs::remove_dir_all(machine.path("notes/disk/work")).unwrap();
    assert!(machine.import("notes").contains("may not be mounted"));
    assert_eq!(machine.facts().len(), 3);
    fs::remove_dir(machine.path("notes/disk")).unwrap();
    machine.import("notes");
    assert_eq!(machine.facts(), BOTH);
}

#[test]
fn a_moved_directory_takes_its_facts_along_and_leaves_those_of_others() {
    let machine = with_anna();
    machine.write("other/Ben.md", "Is tall\n\nSwims");
    machine.import("other");
    fs::remove_dir_all(machine.path("other")).unwrap();
    machine.write("notes/Ben.md", "Is tall");
    machine.import("notes");

    fs::rename(machine.path("notes"), machine.path("vault")).unwrap();
    machine.write("vault/Anna.md", "Sings");
    machine.import("vault");
    assert_eq!(
        machine.facts(),
        ["Anna: Sings", "Ben: Is tall", "Ben: Swims"]
    );
}

#[test]
fn a_retracted_fact_that_the_user_restores_stays_until_it_is_deleted() {
    let machine = with_anna();
    drop_bike(&machine);
    machine.run(&["removed", "Owns a bike", "--bring-back"]);
    drop_bike(&machine);
    assert_eq!(machine.facts(), BOTH);

    machine.run(&["remove", "--about", "bike", "--yes"]);
    add_bike(&machine);
    assert_eq!(machine.facts(), ONLY_TEA);
}

#[test]
fn a_correction_outlives_its_line() {
    for verb in ["correct", "observe"] {
        let machine = with_anna();
        match verb {
            "correct" => machine.run(&[verb, "Owns a bike", "Owns a car"]),
            _ => machine.run(&[verb, &machine.id("bike"), "--text", "Owns a car"]),
        };
        for edit in [add_bike, drop_bike, add_bike] {
            edit(&machine);
            assert_eq!(machine.facts(), ["Anna: Likes tea", "Anna: Owns a car"]);
        }
    }
}

#[test]
fn a_file_that_is_not_read_in_full_retracts_nothing() {
    let machine = with_anna();
    machine.write("notes/Ben.md", "Is tall");
    machine.import("notes");
    let facts = machine.facts();
    let check = |code| {
        let printed = machine.exits(code, &["mcp", "--import", "notes"]);
        assert_eq!(machine.facts(), facts, "{printed}");
    };

    machine.write("notes/Anna.md", b"Likes caf\xe9s");
    check(1);
    machine.write(
        "notes/Anna.md",
        format!("- Likes tea\n- {}", "x".repeat(65_537)),
    );
    check(1);
    let file = fs::File::create(machine.path("notes/Anna.md")).unwrap();
    file.set_len(64_000_001).unwrap();
    check(1);

    machine.write("notes/Anna.md", "");
    machine.write("notes/.gitignore", "Anna.md");
    check(0);

    // An empty or missing directory may be a disk that is not mounted.
    fs::remove_dir_all(machine.path("notes")).unwrap();
    check(3);
    fs::create_dir(machine.path("notes")).unwrap();
    check(3);
}

#[cfg(unix)]
#[test]
fn a_broken_link_retracts_nothing() {
    let machine = with_anna();
    machine.write("notes/disk/Ben.md", "Is tall");
    machine.import("notes");
    fs::remove_dir_all(machine.path("notes/disk")).unwrap();
    machine.delete("notes/Anna.md");
    for link in ["notes/disk", "notes/Anna.md"] {
        std::os::unix::fs::symlink("unmounted", machine.path(link)).unwrap();
    }
    machine.write("notes/Cleo.md", "Sings");
    machine.import("notes");
    assert_eq!(machine.facts().len(), 4);
}

#[test]
fn a_damaged_ledger_stops_the_import() {
    let machine = with_anna();
    machine.write("store/imports/damaged.json", "{");
    machine.write("notes/Anna.md", "Sings");
    let printed = machine.exits(3, &["mcp", "--import", "notes"]);
    assert!(printed.contains("damaged.json"), "{printed}");
    assert_eq!(machine.facts(), BOTH);
}

#[test]
#[ignore = "slow"]
fn a_machine_retracts_only_its_own_import_of_the_same_path() {
    let laptop = with_anna();
    let desktop = Machine::new();
    laptop.sync(&desktop);
    let same_path = laptop.path("notes");
    laptop.write("notes/Anna.md", "- Likes tea");
    desktop.import(same_path.to_str().unwrap());
    assert_eq!(desktop.facts(), BOTH);

    add_bike(&desktop);
    laptop.sync(&desktop);
    drop_bike(&laptop);
    laptop.sync(&desktop);
    assert_eq!(laptop.facts(), BOTH);
    drop_bike(&desktop);
    laptop.sync(&desktop);
    assert_eq!(laptop.facts(), ONLY_TEA);

    // The fact returns on a machine other than the one that removed it.
    add_bike(&laptop);
    assert_eq!(laptop.facts(), BOTH);
}

#[test]
fn a_fact_that_two_offline_machines_retract_goes_with_the_next_import() {
    let [laptop, desktop] = [with_anna(), with_anna()];
    laptop.sync(&desktop);
    drop_bike(&laptop);
    drop_bike(&desktop);
    laptop.sync(&desktop);
    assert!(drop_bike(&laptop).contains("Owns a bike"));
    assert_eq!(laptop.facts(), ONLY_TEA);
}

#[test]
#[ignore = "slow"]
fn concurrent_statements_and_deletions_win_over_a_retraction() {
    for is_deleted in [false, true] {
        let [laptop, desktop] = [with_anna(), Machine::new()];
        laptop.sync(&desktop);
        if is_deleted {
            desktop.run(&["remove", "--about", "bike", "--yes"]);
        } else {
            desktop.state("assistant", "Anna", &["Owns a bike"]);
        }
        drop_bike(&laptop);
        laptop.sync(&desktop);

        if is_deleted {
            add_bike(&laptop);
            assert_eq!(laptop.facts(), ONLY_TEA);
        } else {
            assert_eq!(laptop.facts(), BOTH);
        }
    }
}

#[test]
fn dumps_name_the_file_but_not_its_directory() {
    let machine = Machine::new();
    machine.write("divorce/lawyer/Anna.md", "Likes tea");
    machine.import("divorce");
    let dump = machine.run(&["dump", "--all"]);
    assert!(dump.contains("import of Anna.md-"), "{dump}");
    assert!(!dump.contains("divorce") && !dump.contains("lawyer"));
}

#[test]
fn a_servers_file_is_followed_unless_it_is_replaced_by_an_unrelated_one() {
    let machine = Machine::new();
    let import = |content: &str| {
        machine.write("memory.jsonl", content);
        machine.import("memory.jsonl");
    };
    let anna = |facts| entity("Anna", "person", facts).to_string();
    let ben = entity("Ben", "person", &["Is tall"]);
    let knows = json!({ "type": "relation", "from": "Anna", "to": "Ben", "relationType": "knows" });
    import(&format!(
        "{}\n{ben}\n{knows}",
        anna(&["Likes tea", "Owns a bike"])
    ));
    import("");
    assert_eq!(machine.facts().len(), 3);

    import(&anna(&["Likes tea"]));
    assert_eq!(machine.facts(), ONLY_TEA);
    assert_eq!(machine.entities(), ["Anna: person", "Ben: person"]);

    for _ in 0..2 {
        import(&entity("Cleo", "person", &["Sings"]).to_string());
        assert_eq!(machine.facts(), ["Anna: Likes tea", "Cleo: Sings"]);
    }

    // An entity in common does not make two exports related.
    import(&entity("Cleo", "person", &["Dances"]).to_string());
    assert_eq!(machine.facts().len(), 3);
}

const MONDAY: &str = "# Monday\n## Home\n- Met Anna";
const MET_ANNA: &str = "Monday: Home: Met Anna";

fn import_today(machine: &Machine, note: &str) -> String {
    machine.write("notes/today.md", note);
    machine.import("notes/today.md")
}

#[test]
fn a_note_that_replaces_an_unrelated_one_retracts_nothing_then_or_later() {
    let machine = Machine::new();
    import_today(&machine, MONDAY);
    machine.write("notes/today.md", "# Tuesday\n- Baked");
    let printed = machine.run(&["mcp", "--import", "notes/today.md", "--dry-run"]);
    assert!(!printed.contains("would retract"), "{printed}");
    let printed = machine.import("notes/today.md");
    assert!(printed.contains("nothing in common"), "{printed}");
    assert_eq!(machine.facts(), [MET_ANNA, "Tuesday: Baked"]);

    // From now on, the file stands for Tuesday only.
    import_today(&machine, "# Tuesday\n- Cooked");
    assert_eq!(machine.facts(), [MET_ANNA, "Tuesday: Cooked"]);
    machine.delete("notes/today.md");
    machine.write("notes/other.md", "");
    machine.import("notes");
    assert_eq!(machine.facts(), [MET_ANNA]);
}

#[test]
#[ignore = "slow"]
fn a_note_on_its_own_retracts_only_if_it_is_blank_or_shares_a_heading_or_a_fact() {
    for (before, after, is_retracted) in [
        (MONDAY, " \n", true),
        (MONDAY, "# Monday", true),
        (MONDAY, "# Monday\n## Work\n- Baked", true),
        (MONDAY, "# Tuesday\n- Met Anna", true),
        ("## Home\n- Met Anna", "## Home\n- Baked", true),
        (MONDAY, "# Tuesday", false),
        (MONDAY, "# Tuesday\n## Home\n- Baked", false),
        // The file name that stands in for a title is no heading.
        ("- Met Anna", "- Baked", false),
        ("## Monday\n- Met Anna", "## Tuesday\n- Baked", false),
    ] {
        let machine = Machine::new();
        import_today(&machine, before);
        let fact = machine.facts().remove(0);
        import_today(&machine, after);
        let is_kept = machine.facts().contains(&fact);
        assert_eq!(is_kept, !is_retracted, "{before:?}, then {after:?}");
    }
}

#[test]
fn a_replacement_that_is_first_read_in_part_retracts_nothing_later() {
    let json = |name, fact| entity(name, "note", &[fact]).to_string();
    let long_item = format!("\n- {}", "x".repeat(65_537));
    for (file, monday, tuesday, damage) in [
        ("today.md", MONDAY, "# Tuesday\n- Baked", &*long_item),
        (
            "today.jsonl",
            &json("Monday: Home", "Met Anna"),
            &json("Tuesday", "Baked"),
            "\n{",
        ),
    ] {
        let machine = Machine::new();
        machine.write(file, monday);
        machine.import(file);
        machine.write(file, format!("{tuesday}{damage}"));
        machine.exits(1, &["mcp", "--import", file]);
        machine.write(file, tuesday);
        machine.import(file);
        assert_eq!(machine.facts(), [MET_ANNA, "Tuesday: Baked"], "{file}");
    }
}

#[test]
fn a_rewritten_note_in_an_imported_directory_is_an_edit() {
    let machine = Machine::new();
    import_today(&machine, MONDAY);
    machine.write("notes/today.md", "# Tuesday\n- Baked");
    machine.import("notes");
    assert_eq!(machine.facts(), ["Tuesday: Baked"]);
}

#[test]
fn an_erasure_names_the_fact_whose_undo_hides_a_version_with_the_name() {
    let [laptop, desktop] = [Machine::new(), Machine::new()];
    laptop.run(&["remember", "--about", "Anna", "Works at Initech"]);
    laptop.sync(&desktop);
    let id = laptop.id("Initech");
    laptop.run(&["remove", &id]);
    laptop.run(&["removed", "Initech", "--bring-back", "--yes"]);
    desktop.run(&["correct", "Initech", "Works at Acme"]);
    desktop.run(&["remove", &id]);
    laptop.sync(&desktop);

    let erase = ["remove", "--about", "Acme", "--erase", "--yes"];
    let refused = laptop.command().args(erase).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains(&id), "{said}");

    laptop.run(&["correct", &id, "Still works at Initech"]);
    laptop.run(&erase);
    assert!(!crate::sync::cluster::contains(
        &laptop.path("store"),
        "Acme"
    ));
    assert_eq!(laptop.id("Initech"), id);
}
