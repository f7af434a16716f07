//! The Rust side of `features.py`, which describes the workload and runs this program. It reads its
//! input from stdin, and prints the milliseconds of each feature, both as JSON.

use std::error::Error;
use std::fs::File;
use std::hint::black_box;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use benches::{listen, median};
use consilience::{Filter, Observation, Store};
use consilience_memory::{Memory, NewFact, recall};
use serde::Deserialize;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const CALLS: usize = 9;
const RESULTS: usize = 10;
const TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Deserialize)]
struct Input {
    dump: PathBuf,
    ticket: String,
    folder: PathBuf,
    questions: Vec<String>,
    vectors: Vec<Vec<f32>>,
}

/// Collects milliseconds by feature.
#[derive(Default)]
struct Timer(Vec<(&'static str, f64)>);

impl Timer {
    fn once<T>(&mut self, feature: &'static str, call: impl FnOnce() -> Result<T>) -> Result<()> {
        self.0.push((feature, milliseconds(call)?));
        Ok(())
    }

    fn each<T>(
        &mut self,
        feature: &'static str,
        mut call: impl FnMut(usize) -> Result<T>,
    ) -> Result<()> {
        let times = (0..CALLS).map(|number| milliseconds(|| call(number)));
        self.0
            .push((feature, median(times.collect::<Result<_>>()?)));
        Ok(())
    }
}

fn milliseconds<T>(call: impl FnOnce() -> Result<T>) -> Result<f64> {
    let start = Instant::now();
    black_box(call()?);
    Ok(1000.0 * start.elapsed().as_secs_f64())
}

fn time_patterns(timer: &mut Timer, input: &Input) -> Result<()> {
    let open = || Store::open(input.folder.join("patterns"));
    timer.once("load a dump", || {
        let mut dump = BufReader::new(File::open(&input.dump)?);
        Ok(open()?.load(&mut dump, None)?)
    })?;
    timer.each("open, get and close", |_| {
        Ok(open()?.space("default")?.get("p0")?)
    })?;

    let store = open()?;
    let space = store.space("default")?;
    timer.each("get", |n| Ok(space.get(format!("p{n}"))?))?;
    timer.each("observe", |n| {
        let new = Observation::new(format!("new-{n}")).text(&input.questions[n]);
        Ok(space.observe(new)?)
    })?;
    timer.each("cite", |n| Ok(space.cite(format!("p{n}"), ["added"])?))?;
    timer.each(
        "retract",
        |n| Ok(space.retract(format!("p{n}"), ["added"])?),
    )?;
    timer.each("remove", |n| Ok(space.remove(format!("new-{n}"))?))?;
    timer.each("history", |n| {
        Ok(space.inspect().history(format!("p{n}"))?)
    })?;

    let query = || space.query().limit(RESULTS);
    let search = |n: usize| Ok(query().text(&input.questions[n]).run()?);
    let similar = |n: usize| query().vector(&input.vectors[n]);
    timer.once("first search", || search(0))?;
    timer.each("search", search)?;
    timer.each("similar", |n| Ok(similar(n).run()?))?;
    timer.each("similar, one user", |n| {
        Ok(similar(n).filter(Filter::equals("user", "u1")).run()?)
    })?;
    timer.each("citing", |n| Ok(query().citing(format!("e{n}")).ids()?))?;

    timer.once("list all", || {
        Ok(space.iter().try_for_each(|pattern| pattern.map(drop))?)
    })?;
    timer.once("beliefs", || Ok(space.current_beliefs()?))?;
    timer.once("dump", || {
        let mut file = BufWriter::new(File::create(input.folder.join("dump"))?);
        store.dump(&mut file)?;
        file.flush()?;
        Ok(file.get_ref().sync_all()?)
    })?;
    timer.once("verify", || Ok(store.maintenance().verify()?))?;
    timer.once("compact", || Ok(store.maintenance().compact()?))?;
    timer.once("erase", || Ok(space.erase(["p0"], TIMEOUT)?))
}

fn sync(input: &Input) -> Result<()> {
    let store = Store::open(input.folder.join("synced"))?;
    listen(&store)?;
    store.cluster().join(&input.ticket.parse()?)?;
    store.cluster().wait(TIMEOUT)?;
    store.close();
    Ok(())
}

fn time_facts(timer: &mut Timer, input: &Input) -> Result<()> {
    let store = Store::open(input.folder.join("facts"))?;
    let memory = Memory::new(store.space("default")?);
    memory.start_session("rust@benchmark");

    let searcher = memory.searcher();
    let search = |n: usize| Ok(searcher.search_statements(&input.questions[n], RESULTS)?);
    timer.once("facts: first search", || search(0))?;
    timer.each("facts: search", search)?;
    timer.each("facts: recall", |n| {
        Ok(recall(memory.space(), &input.questions[n])?)
    })?;

    let mut new = Vec::new();
    timer.each("facts: remember", |n| {
        let fact = NewFact::new(None, &format!("Owns key k{n}"))?;
        new.extend(memory.remember(&fact)?.pattern);
        Ok(())
    })?;
    timer.each("facts: remove", |n| Ok(memory.forget([&new[n]])?))?;
    timer.each("facts: restore", |n| Ok(memory.bring_back([&new[n]])?))?;
    timer.each("facts: correct", |n| {
        let old = memory.space().get(&new[n])?.ok_or("a fact is missing")?;
        Ok(memory.correct(&old, &format!("Lost key k{n}"))?)
    })?;
    timer.once("facts: erase", || {
        Ok(memory.erase([&new[0]], &store, TIMEOUT)?)
    })
}

fn main() -> Result<()> {
    let input: Input = serde_json::from_reader(io::stdin())?;
    let mut timer = Timer::default();
    time_patterns(&mut timer, &input)?;
    timer.once("initial sync", || sync(&input))?;
    time_facts(&mut timer, &input)?;
    Ok(serde_json::to_writer(io::stdout(), &timer.0)?)
}
