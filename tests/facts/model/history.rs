//! The steps of a history, and their generator.
//!
//! Any sequence of steps is valid, because a step whose fact is missing is skipped. Independent
//! random steps would rarely interact, so a history consists of scenes about one fact each.

use std::fmt;

/// Named like the followed notes `door` and `gate` of the project `shop`.
pub const ENTITIES: [&str; 2] = ["shop: door", "shop: gate"];
/// No text is part of another one. The last three restate the first two.
pub const TEXTS: [&str; 6] = [
    "Smells of anise",
    "Smells of basil",
    "Smells of cumin",
    "smells of anise.",
    "SMELLS of anise (spice, odor)",
    "smells of basil (herb, scent)",
];
/// The texts that make different statements.
pub const DISTINCT_TEXTS: &[&str] = TEXTS.split_at(3).0;
pub const PROJECTS: [&str; 2] = ["north", "south"];
const SCENES: usize = 7;
/// The width of a habit, which spans two to four related actions.
const HABIT_PERCENT: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fact {
    pub entity: &'static str,
    pub text: &'static str,
}

/// Returns what a text states, whatever its wording.
pub fn smell(text: &str) -> &'static str {
    let mut smells = ["anise", "basil", "cumin"].into_iter();
    smells.find(|smell| text.contains(smell)).unwrap()
}

impl Fact {
    /// Returns the other facts that a correction of this one to `text` deletes.
    pub fn outdated_by(self, text: &str) -> Vec<Self> {
        let is_outdated = |other: &&str| {
            *other != self.text && smell(other) == smell(self.text) && smell(other) != smell(text)
        };
        let texts = TEXTS.into_iter().filter(is_outdated);
        texts.map(|text| Self { text, ..self }).collect()
    }
}

/// One memory on one machine. All machines belong to the same user.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    pub machine: usize,
    pub is_shared: bool,
}

/// Notes that a machine imports again and again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    Tracked,
    /// One note of Claude Code, whose name decides the entity of all its lines.
    Followed,
}

/// A command that names a fact.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Edit {
    StateIn(&'static str),
    CorrectTo(&'static str),
    AssignTo(&'static str),
    Pin,
    Unpin,
    Delete,
    Restore,
    Erase,
    /// Copies the fact to the machine's other memory.
    Copy,
    Move,
}

/// What happens to notes before they are imported.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Change {
    Nothing,
    Add(Fact),
    Remove(Fact),
    Rename,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Action {
    Edit(Edit, Fact),
    Import(Source, Change),
    Export,
    /// Imports the latest export of any site.
    ImportExport,
    /// Pulls the facts, tombstones and erase requests of another machine.
    PullFacts(usize),
    PullPins(usize),
    Recall,
    NewSession,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Crash {
    pub after_writes: usize,
    pub is_repeated: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub struct Step {
    pub site: Site,
    pub action: Action,
    pub crash: Option<Crash>,
}

impl Site {
    pub fn personal(self) -> Self {
        Self {
            is_shared: false,
            ..self
        }
    }

    pub fn other_memory(self) -> Self {
        Self {
            is_shared: !self.is_shared,
            ..self
        }
    }

    pub fn step(self, action: Action) -> Step {
        Step {
            site: self,
            action,
            crash: None,
        }
    }
}

impl fmt::Display for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = if self.is_shared { "shared" } else { "personal" };
        write!(f, "{memory}-{}", self.machine)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.site, self.action)?;
        self.crash.map_or(Ok(()), |crash| write!(f, ", {crash:?}"))
    }
}

struct Generator {
    random: blake3::OutputReader,
    texts: &'static [&'static str],
    steps: Vec<Step>,
    /// The start of the range in [`Generator::action`] that this history favors.
    habit: usize,
}

pub fn generate(seed: u64, texts: &'static [&'static str]) -> Vec<Step> {
    let random = blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof();
    let mut generator = Generator {
        random,
        texts,
        steps: Vec::new(),
        habit: 0,
    };
    generator.habit = generator.below(100);
    let machines = generator.pick(&[2, 2, 3]);
    let shared_percent = generator.pick(&[0, 0, 20, 70]);
    for _ in 0..SCENES {
        let is_shared = generator.chance(shared_percent);
        let machines = if is_shared { 2 } else { machines };
        let first = generator.below(machines);
        let second = (first + 1 + generator.below(machines - 1)) % machines;
        generator.scene([first, second].map(|machine| Site { machine, is_shared }));
    }
    generator.steps
}

impl Generator {
    /// Usually, one machine learns a fact, and two edit it concurrently, sync and edit it again.
    fn scene(&mut self, [here, there]: [Site; 2]) {
        let mut fact = Fact {
            entity: ENTITIES[usize::from(self.chance(20))],
            text: self.pick(self.texts),
        };
        let creation = self.creation(fact);
        self.push(here, creation);
        if self.chance(25) {
            self.push(there, creation);
        }
        if self.chance(35) {
            self.push(here, Action::Edit(Edit::Pin, fact));
        }
        let is_note_scene = matches!(creation, Action::Import(Source::Followed, _));
        if is_note_scene && self.chance(40) {
            self.rename(here, &mut fact);
        }
        self.maybe_pull(there, here);

        if is_note_scene && self.chance(40) {
            self.push(there, Action::Edit(Edit::Delete, fact));
            if self.chance(50) {
                self.push(there, Action::Edit(Edit::Restore, fact));
                self.maybe_pull(here, there);
            }
            self.rename(here, &mut fact);
        }
        for site in [here, there] {
            self.edits(site, fact);
        }
        self.maybe_pull(here, there);
        self.maybe_pull(there, here);

        if self.chance(40) {
            fact.text = self.pick(self.texts);
        }
        self.edits(here, fact);
    }

    /// Later steps must name the fact by its new entity, or they would be skipped.
    fn rename(&mut self, site: Site, fact: &mut Fact) {
        let rename = Action::Import(Source::Followed, Change::Rename);
        self.push(site, rename);
        let renames = self
            .steps
            .iter()
            .filter(|step| (step.site, step.action) == (site, rename));
        fact.entity = ENTITIES[renames.count() % 2];
    }

    fn creation(&mut self, fact: Fact) -> Action {
        match self.below(4) {
            0 => Action::Import(Source::Tracked, Change::Add(fact)),
            1 => Action::Import(Source::Followed, Change::Add(fact)),
            _ => Action::Edit(Edit::StateIn(self.pick(&PROJECTS)), fact),
        }
    }

    fn restatement(&mut self, mut fact: Fact) -> Action {
        let mut wordings = self.texts.to_vec();
        wordings.retain(|text| smell(text) == smell(fact.text));
        if wordings.len() > 1 {
            fact.text = self.pick(&wordings);
        }
        self.creation(fact)
    }

    fn edits(&mut self, site: Site, mut fact: Fact) {
        for _ in 0..self.pick(&[1, 1, 2, 3]) {
            let action = self.action(fact);
            self.push(site, action);
            match action {
                Action::Edit(Edit::CorrectTo(text), _) if self.chance(70) => fact.text = text,
                Action::Edit(Edit::Delete, _) if self.chance(25) => {
                    self.push(site, Action::Edit(Edit::Restore, fact));
                }
                _ => {}
            }
        }
    }

    fn action(&mut self, fact: Fact) -> Action {
        let source = self.pick(&[Source::Tracked, Source::Followed]);
        let roll = if self.chance(40) {
            self.habit + self.below(HABIT_PERCENT)
        } else {
            self.below(100)
        };
        let edit = match roll % 100 {
            0..22 => Edit::CorrectTo(self.pick(self.texts)),
            22..37 => Edit::Delete,
            37..44 => Edit::Restore,
            44..52 => Edit::AssignTo(self.pick(&PROJECTS)),
            52..56 => self.pick(&[Edit::Pin, Edit::Unpin]),
            56..61 => Edit::Erase,
            61..66 => self.pick(&[Edit::Copy, Edit::Move, Edit::Move]),
            66..78 => return self.restatement(fact),
            78..85 => return Action::Import(source, Change::Remove(fact)),
            85..90 => return Action::Import(Source::Followed, Change::Rename),
            90..96 => return self.pick(&[Action::Export, Action::ImportExport]),
            _ => return self.pick(&[Action::Recall, Action::NewSession]),
        };
        Action::Edit(edit, fact)
    }

    fn maybe_pull(&mut self, site: Site, from: Site) {
        if self.chance(70) {
            self.steps.push(site.step(Action::PullFacts(from.machine)));
        }
        if self.chance(40) {
            self.steps
                .push(site.personal().step(Action::PullPins(from.machine)));
        }
    }

    fn push(&mut self, site: Site, action: Action) {
        let crash = self.chance(25).then(|| Crash {
            after_writes: self.pick(&[1, 1, 2, 3]),
            is_repeated: self.chance(70),
        });
        self.steps.push(Step {
            site,
            action,
            crash,
        });
    }

    fn below(&mut self, limit: usize) -> usize {
        let mut bytes = [0; 2];
        self.random.fill(&mut bytes);
        usize::from(u16::from_le_bytes(bytes)) % limit
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}
