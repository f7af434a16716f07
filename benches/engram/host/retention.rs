//! Measures one tenant whose server deletes as many episodes as it adds.
//!
//! The tenant keeps 160,000 episodes, and has deleted up to a million before. A host's peer runs in
//! the same process, and connects over the loopback interface. `SQLite` has no peer.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use benches::{cpu_time, directory_size};
use consilience::{ConnectionSettings, Host, Tenant};

use crate::servers::{Result, Server, Update, open};
use crate::{BELIEFS, EPISODES_PER_RUN, Engine, MEGABYTE, list, memory};

pub const DELETED: [usize; 3] = [0, 100_000, 1_000_000];
const TENANT: &str = "tenant";
const KEPT_PER_BELIEF: usize = 8_000;
const REPEATED_PER_BELIEF: usize = 1_296;
/// The episodes of a large deletion.
const MANY: usize = 1_000;
const SAMPLES: usize = 30;
/// The health check is read after each of this many deletions, one a second.
const HEALTH_CHECKS: usize = 30;
const ADDRESSES: [&str; 2] = ["/ip4/127.0.0.1/tcp/47471", "/ip4/127.0.0.1/tcp/47472"];

/// The episodes that the tenant has when the measurements begin.
fn kept() -> Vec<Update> {
    Engine::new(1).run(KEPT_PER_BELIEF)
}

/// Reports and deletes `deleted` episodes, and leaves the [`kept`] ones.
pub fn age(name: &str, directory: &Path, deleted: usize) -> Result<Vec<(&'static str, f64)>> {
    let mut server = open(name, directory)?;
    let mut engine = Engine::new(2);
    server.report(TENANT, &kept())?;
    let mut left = deleted / BELIEFS;
    while left > 0 {
        let count = left.min(KEPT_PER_BELIEF);
        let run = engine.run(count);
        server.report(TENANT, &run)?;
        forget_all(&mut *server, &run)?;
        left -= count;
    }
    server.compact()?;
    drop(server);
    Ok(vec![(
        "disk, MB",
        directory_size(directory) as f64 / MEGABYTE,
    )])
}

/// Returns the mean CPU time of `work` in milliseconds, after one call that is not measured.
fn mean(mut work: impl FnMut() -> Result) -> Result<f64> {
    work()?;
    let start = cpu_time();
    for _ in 0..SAMPLES {
        work()?;
    }
    Ok((cpu_time() - start) / SAMPLES as f64)
}

pub fn retain(name: &str, directory: &Path) -> Result<Vec<(&'static str, f64)>> {
    let mut server = open(name, directory)?;
    let start = cpu_time();
    list(&*server, TENANT)?;
    let first_listing = cpu_time() - start;

    let mut run = kept();
    let mut doomed = run[0].episodes.split_off(REPEATED_PER_BELIEF);
    for update in &mut run {
        update.episodes.truncate(REPEATED_PER_BELIEF);
    }
    let repeat = mean(|| server.repeat(TENANT, &run))?;

    let forget_one = mean(|| {
        server.forget(TENANT, &[&doomed.pop().ok_or("too few episodes")?])?;
        list(&*server, TENANT)
    })?;

    let mut engine = Engine::new(3);
    let mut forget_runs = |episodes_per_belief| {
        let mut runs = report_runs(&mut *server, &mut engine, episodes_per_belief)?;
        mean(|| {
            forget_all(&mut *server, &runs.remove(0))?;
            list(&*server, TENANT)
        })
    };
    let forget_run = forget_runs(EPISODES_PER_RUN)?;
    let forget_many = forget_runs(MANY / BELIEFS)?;

    Ok(vec![
        ("first listing, ms", first_listing),
        ("a report that repeats 25,920 episodes, ms", repeat),
        ("one `forget` and a listing, ms", forget_one),
        (
            "`forget` of the 40 episodes of one run, and a listing, ms",
            forget_run,
        ),
        ("`forget` of 1,000 episodes, and a listing, ms", forget_many),
        ("memory, MB", memory("VmRSS:")?),
    ])
}

/// Reports one run for each call of [`mean`], and lists the beliefs.
fn report_runs(
    server: &mut dyn Server,
    engine: &mut Engine,
    episodes: usize,
) -> Result<Vec<Vec<Update>>> {
    let runs: Vec<_> = (0..=SAMPLES).map(|_| engine.run(episodes)).collect();
    for run in &runs {
        server.report(TENANT, run)?;
    }
    list(server, TENANT)?;
    Ok(runs)
}

fn forget_all(server: &mut dyn Server, run: &[Update]) -> Result {
    let episodes = run.iter().flat_map(|update| &update.episodes);
    server.forget(TENANT, &episodes.map(String::as_str).collect::<Vec<_>>())
}

fn count_episodes(tenant: &Tenant) -> usize {
    let beliefs = tenant.beliefs();
    beliefs.iter().map(|belief| belief.episode_count).sum()
}

/// Measures a deletion until a peer's listing shows it, and reads the health of both nodes.
pub fn replicate(directory: &Path) -> Result<Vec<(&'static str, f64)>> {
    let scratch = tempfile::tempdir()?;
    let key_file = scratch.path().join("key");
    fs::write(&key_file, "5".repeat(64))?;
    let start = |directory: &Path, name, address: &str| {
        let mut settings = ConnectionSettings::default();
        settings.key_file = Some(key_file.clone());
        settings.listen = vec![address.into()];
        settings.peers = ADDRESSES.map(String::from).into();
        Host::open(directory, name, &settings)
    };
    let node = start(directory, "node", ADDRESSES[0])?;
    let peer = start(&scratch.path().join("peer"), "peer", ADDRESSES[1])?;
    let [here, there] = [node.tenant(TENANT)?, peer.tenant(TENANT)?];
    let wait = || {
        let expected = count_episodes(&here);
        while count_episodes(&there) != expected {
            thread::sleep(Duration::from_millis(20));
        }
    };
    wait();

    let mut doomed = kept().swap_remove(0).episodes;
    let mut forget = || {
        assert!(here.forget(doomed.pop())?);
        wait();
        Ok(())
    };
    let mut failed = 0;
    for _ in 0..HEALTH_CHECKS {
        let next = Instant::now() + Duration::from_secs(1);
        forget()?;
        failed += u32::from(node.health().is_err() || peer.health().is_err());
        thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    let forget_one = mean(forget)?;

    let mut runs = kept().split_off(1);
    let mut uncited = Engine::new(4);
    let mut forget_run = |cited: usize| {
        let mut ids: Vec<_> = uncited
            .run(EPISODES_PER_RUN)
            .into_iter()
            .flat_map(|update| update.episodes)
            .collect();
        for (index, id) in ids.iter_mut().take(cited).enumerate() {
            let belief = index % runs.len();
            *id = runs[belief].episodes.pop().ok_or("too few episodes")?;
        }
        assert!(here.forget(ids)?);
        wait();
        Ok(())
    };
    let all_cited = mean(|| forget_run(BELIEFS * EPISODES_PER_RUN))?;
    let half_cited = mean(|| forget_run(BELIEFS * EPISODES_PER_RUN / 2))?;

    Ok(vec![
        ("one `forget` and a listing on both nodes, ms", forget_one),
        ("the same for 40 episodes, ms", all_cited),
        ("the same if half are cited by nothing, ms", half_cited),
        ("failed health checks", failed.into()),
    ])
}
