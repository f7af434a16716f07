//! A tenant moves to another cluster with its removals, or not at all.

use std::time::Duration;

use consilience::{ErrorKind, Host, Store, Tenant};

use super::deleting::report;
use super::host;

fn new_host() -> Host {
    host(&Store::in_memory().unwrap())
}

/// Repeats the whole state of an engine, which knows of no removal or deletion.
fn run(tenant: &Tenant) {
    report(tenant, "kept", &["1", "deleted"], [1.0, 0.0]);
    report(tenant, "wrong", &["2"], [0.0, 1.0]);
}

/// Returns a host with the tenants `acme`, which has a removal and a deletion, and `rival`.
fn old_host() -> Host {
    let host = new_host();
    run(&host.tenant("rival").unwrap());
    let tenant = host.tenant("acme").unwrap();
    run(&tenant);
    tenant.forget(["deleted"]).unwrap();
    let wrong = tenant.recall_vector(&[0.0, 1.0], 0.9, 1).unwrap();
    tenant.remove(wrong[0].belief.id()).unwrap();
    host
}

fn export(host: &Host, tenant: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    host.export(tenant, &mut bytes).unwrap();
    bytes
}

fn listing(host: &Host) -> Vec<(String, usize)> {
    let beliefs = host.tenant("acme").unwrap().try_beliefs().unwrap();
    let row = |belief: &consilience::BeliefSummary| (belief.id().into(), belief.episode_count);
    beliefs.iter().map(|belief| row(belief)).collect()
}

#[test]
fn a_moved_tenant_lists_the_same_beliefs_after_its_next_run() {
    let old = old_host();
    let exported = export(&old, "acme");
    assert!(!String::from_utf8_lossy(&exported).contains("rival"));
    let mut backup = Vec::new();
    old.store().dump(&mut backup).unwrap();

    for input in [exported, backup] {
        let new = new_host();
        assert_eq!(listing(&new), []);
        for _repeated in 0..2 {
            new.import("acme", &mut &input[..]).unwrap();
            run(&new.tenant("acme").unwrap());
            assert_eq!(listing(&new), listing(&old));
        }
        assert_eq!(listing(&new).len(), 1);
        assert!(new.store().existing_space("rival").is_err());
    }
}

#[test]
fn a_tenant_without_an_engine_can_be_moved() {
    let old = new_host();
    old.store()
        .space("acme")
        .unwrap()
        .cite("tea", ["1"])
        .unwrap();
    let new = new_host();
    new.import("acme", &mut &export(&old, "acme")[..]).unwrap();
    assert_eq!(listing(&new), [("tea".into(), 1)]);
}

#[test]
fn an_import_that_would_lose_removals_or_mix_tenants_stores_nothing() {
    let old = old_host();
    let mut plain = Vec::new();
    old.store().space("acme").unwrap().dump(&mut plain).unwrap();
    let mut backup = Vec::new();
    old.store().dump(&mut backup).unwrap();
    let refuses = |host: &Host, tenant: &str, input: &[u8], why: &str| {
        let before = host.store().spaces().unwrap();
        let error = host.import(tenant, &mut &input[..]).unwrap_err();
        let message = error.to_string();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{message}");
        assert!(
            message.contains(why) && !message.contains("rival"),
            "{message}"
        );
        assert_eq!(host.store().spaces().unwrap(), before);
    };

    let new = new_host();
    refuses(&new, "acme", &plain, "plain dump");
    refuses(
        &new,
        "acme",
        &export(&old, "rival"),
        "no space of that name",
    );
    refuses(&new, "other", &backup, "no space of that name");

    report(&new.tenant("acme").unwrap(), "own", &["3"], [-1.0, 0.0]);
    refuses(&new, "acme", &backup, "other data");
    assert_eq!(listing(&new).len(), 1);

    old.tenant("acme")
        .unwrap()
        .erase_all(Duration::ZERO)
        .unwrap();
    refuses(&old, "acme", &backup, "erased");
    assert_eq!(listing(&old), []);
}

#[test]
fn the_error_for_a_damaged_backup_quotes_no_other_tenant() {
    let mut backup = Vec::new();
    old_host().store().dump(&mut backup).unwrap();
    let backup = String::from_utf8(backup).unwrap();

    let new = new_host();
    let damaged = backup.replace("\"patterns\":", "\"patterns\":\"rival\",\"count\":");
    let cause = new.store().load(&mut damaged.as_bytes(), None).unwrap_err();
    assert!(cause.to_string().contains("rival"), "{cause}");

    let mut inputs = vec![damaged];
    let line_ends = backup.trim_end().match_indices('\n');
    inputs.extend(line_ends.map(|(end, _)| backup[..=end].to_string()));
    for input in inputs {
        let error = new.import("acme", &mut input.as_bytes()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(!format!("{error} {error:?}").contains("rival"), "{error}");
    }
    assert_eq!(listing(&new), []);
}
