//! The process of one host, which runs the commands on its standard input.

use std::io::{BufWriter, Write, stdin};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use benches::{cpu_time, random_vector};
use consilience::{ConnectionSettings, Host, Observation};
use fastrand::Rng;
use peak_alloc::PeakAlloc;

use crate::{HEALTH_CHECKS, Result, SUMMARIES};

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

const BELIEFS: usize = 5;
/// The shape of a tenant in the measurement of memory.
const RICH_BELIEFS: usize = 20;
const DIMENSIONS: usize = 768;
const EPISODES: usize = 52;
const REPORTING_THREADS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(600);
/// The bytes of each text of an import.
const TEXT_BYTES: usize = 4000;

pub fn name(tenant: usize) -> String {
    format!("tenant-{tenant}")
}

/// Calls `work` for each tenant, on `threads` threads.
fn in_parallel(tenants: Range<usize>, threads: usize, work: impl Fn(usize) + Sync) {
    thread::scope(|scope| {
        for first in 0..threads {
            let share = tenants.clone().skip(first).step_by(threads);
            scope.spawn(|| share.for_each(&work));
        }
    });
}

fn report(host: &Host, tenant: usize) {
    let belief = |number| {
        Observation::new(format!("belief-{number}"))
            .episodes([format!("episode-{tenant}-{number}")])
            .confidence(0.5)
    };
    let tenant = host.tenant(name(tenant)).expect("the name is valid");
    let report = tenant.report((0..BELIEFS).map(belief), |_| None);
    assert_eq!(report.expect("the disk works").changed, BELIEFS);
}

/// Reports beliefs with embeddings and quotes, and then lists and recalls them.
fn serve_tenant(host: &Host, tenant: usize) {
    let mut random = Rng::with_seed(tenant as u64);
    let mut belief = |number| {
        let vector = random_vector(&mut random, DIMENSIONS);
        let episodes: Vec<_> = (0..EPISODES)
            .map(|_| format!("{:036x}", random.u128(..)))
            .collect();
        let belief = Observation::new(format!("belief-{number}")).episodes(episodes);
        belief.vector(&vector).confidence(0.5)
    };
    let run: Vec<_> = (0..RICH_BELIEFS).map(&mut belief).collect();
    let episode = |id: &str| {
        let words = format!("ordered tea {} at shop {} last week", &id[30..], &id[33..]);
        Some((SystemTime::now(), words))
    };

    let tenant = host.tenant(name(tenant)).expect("the name is valid");
    let report = tenant.report(run, episode).expect("the disk works");
    assert_eq!(report.refused, []);
    assert_eq!(tenant.beliefs().len(), RICH_BELIEFS);
    let by_text = tenant.recall_text("tea", 10);
    let by_vector = tenant.recall_vector(&[1.0; DIMENSIONS], -1.0, 10);
    for hits in [by_text, by_vector] {
        assert_eq!(hits.expect("the disk works").len(), 10);
    }
}

/// Writes random texts of `bytes` bytes in all.
fn import(host: &Host, tenant: usize, bytes: usize) -> Result {
    let text = |number| {
        let text: String = (0..TEXT_BYTES).map(|_| fastrand::alphanumeric()).collect();
        Observation::new(format!("text-{number}")).text(text)
    };
    let space = host.store().space(name(tenant))?;
    space.observe_all((0..bytes / TEXT_BYTES).map(text))?;
    Ok(())
}

/// Returns the number that follows `label` in a file of `/proc/self`.
fn process_figure(file: &str, label: &str) -> Result<f64> {
    let text = fs::read_to_string(Path::new("/proc/self").join(file))?;
    let mut words = text.split_whitespace().skip_while(|word| *word != label);
    Ok(words.nth(1).ok_or("the figure is missing")?.parse()?)
}

/// Runs one command of the parent process, and returns its result.
fn execute(host: &Host, folder: &Path, command: &str, numbers: &[usize]) -> Result<f64> {
    let store = host.store();
    let cluster = store.cluster();
    match (command, numbers) {
        ("cpu", []) => return Ok(cpu_time()),
        ("received", []) => {
            let peers = cluster.peers()?;
            return Ok(peers.iter().map(|peer| peer.traffic.received as f64).sum());
        }
        ("memory", []) => return Ok(process_figure("status", "VmRSS:")? * 1024.0 / 1e6),
        ("allocated", []) => return Ok(ALLOCATOR.current_usage() as f64 / 1e6),
        ("written", []) => return process_figure("io", "wchar:"),
        ("patterns", &[tenant]) => {
            let space = store.existing_space(name(tenant));
            return Ok(space.and_then(|space| space.len()).unwrap_or(0) as f64);
        }
        ("report", &[first, end]) => {
            in_parallel(first..end, REPORTING_THREADS, |tenant| report(host, tenant));
        }
        ("serve", &[first, end]) => {
            in_parallel(first..end, 2, |tenant| serve_tenant(host, tenant));
        }
        ("cite", &[tenant, episode]) => {
            let space = store.space(name(tenant))?;
            space.cite("cited", [episode.to_string()])?;
        }
        ("import", &[tenant, bytes]) => import(host, tenant, bytes)?,
        ("wait", []) => cluster.wait(TIMEOUT)?,
        ("list", &[count]) => {
            for tenant in 0..count {
                assert_eq!(host.tenant(name(tenant))?.beliefs().len(), BELIEFS);
            }
        }
        ("health", []) => {
            for _ in 0..HEALTH_CHECKS {
                host.health()?;
            }
        }
        ("metrics", []) => drop(host.metrics()?),
        ("summary", []) => {
            for _ in 0..SUMMARIES {
                host.metrics_summary()?;
            }
        }
        ("backup", []) => {
            let mut file = BufWriter::new(fs::File::create(folder.join("backup"))?);
            store.dump(&mut file)?;
            file.flush()?;
        }
        ("add", &[tenant]) => cluster.add_space(&name(tenant))?,
        ("drop", &[first, end]) => {
            for tenant in first..end {
                cluster.drop_space(&name(tenant), TIMEOUT)?;
            }
        }
        ("erase", &[first, end, threads]) => in_parallel(first..end, threads, |tenant| {
            let nodes = store.maintenance().erase_space(name(tenant), TIMEOUT);
            let nodes = nodes.expect("the disk works");
            assert!(nodes.iter().all(|node| node.is_done));
        }),
        _ => return Err("unknown command".into()),
    }
    Ok(0.0)
}

/// Opens the host `id` in `folder`. The first line of the input has its settings, as JSON.
pub fn serve(folder: &Path, id: &str) -> Result {
    let mut lines = stdin().lines();
    let settings: ConnectionSettings = serde_json::from_str(&lines.next().ok_or("no settings")??)?;
    let host = Host::open(folder.join(id), id, &settings)?;
    for line in lines {
        let line = line?;
        let mut words = line.split(' ');
        let command = words.next().unwrap_or_default();
        let numbers: std::result::Result<Vec<_>, _> = words.map(str::parse).collect();
        println!("{}", execute(&host, folder, command, &numbers?)?);
    }
    host.close();
    Ok(())
}
