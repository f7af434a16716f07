//! [`Feed`]: the handle through which an engine reports.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, Once};

use consilience_crdt::model::SpaceName;

use super::erasures::ErasureFilter;
use super::run::{Report, Run, Spaces, State};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::{Observation, Space, warn_about_dropped};
use crate::tombstone::{BY_MEANING, Threshold};
use crate::writer::unless_dropped;

/// Accepts the reports of one consolidation engine. Created by [`Space::feed`].
#[derive(Clone)]
pub struct Feed {
    pub(super) spaces: Spaces,
    state: Arc<Mutex<State>>,
    /// See [`Feed::by_meaning`].
    pub(super) is_by_meaning: bool,
    /// Stored before a report, unless the space has a default already.
    default_threshold: Option<Threshold>,
    /// Logs that the space has another threshold than `default_threshold`.
    threshold_warning: Arc<Once>,
}

impl fmt::Debug for Feed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Feed")
            .field("space", &self.spaces.patterns)
            .field("is_by_meaning", &self.is_by_meaning)
            .finish_non_exhaustive()
    }
}

impl Space {
    /// Returns a [`Feed`] for an engine that reports all of its patterns after each run.
    ///
    /// The store records what each engine has reported, so repeating a report changes nothing, even
    /// after a restart. That state is not replicated. Fails with
    /// [`ErrorKind::Invalid`] if `engine` contains a `/`.
    ///
    /// ```
    /// # use consilience::{Observation, Store};
    /// # fn main() -> Result<(), consilience::Error> {
    /// let space = Store::in_memory()?.space("default")?;
    /// let feed = space.feed("engine-1")?;
    /// let rain = Observation::new("walks-after-rain").episodes(["ep-17"]);
    /// assert_eq!(feed.report([rain.clone()])?.changed, 1);
    /// space.remove("walks-after-rain")?;
    /// assert_eq!(feed.report([rain])?.changed, 0);
    /// assert!(space.is_empty()?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn feed(&self, engine: impl AsRef<str>) -> Result<Feed> {
        let feed = Feed::new(self, engine.as_ref())?;
        feed.create_spaces()?;
        Ok(feed)
    }
}

impl Feed {
    fn new(space: &Space, engine: &str) -> Result<Self> {
        if engine.contains('/') {
            let message = format!("engine name \"{engine}\" must not contain \"/\"");
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let store = &space.store;
        let spaces = Spaces {
            patterns: space.clone(),
            reported: store.handle_of(SpaceName::new(&format!(".feed/{}/{engine}", space.name()))?),
            tombstones: space.tombstone_space(),
        };
        Ok(Self {
            spaces,
            state: Arc::default(),
            is_by_meaning: false,
            default_threshold: None,
            threshold_warning: Arc::new(Once::new()),
        })
    }

    /// Returns a feed by meaning that writes nothing until its first report. The space need not
    /// exist.
    pub(crate) fn for_tenant(
        space: &Space,
        engine: &str,
        default_threshold: Option<Threshold>,
    ) -> Result<Self> {
        Ok(Self {
            is_by_meaning: true,
            default_threshold,
            ..Self::new(space, engine)?
        })
    }

    /// Whether this engine has reported to the space on this node.
    pub(crate) fn has_reported(&self) -> bool {
        matches!(self.spaces.reported.exists(), Ok(true))
    }

    /// Creates the missing spaces, and converts the records that list events as episodes.
    fn create_spaces(&self) -> Result<()> {
        for space in [&self.spaces.patterns, &self.spaces.reported] {
            space.store.space(&space.name)?;
        }
        self.spaces.patterns.trash().create()?;
        self.spaces.convert_event_episodes()
    }

    /// Matches reported patterns by embedding instead of by id, for engines whose ids are not
    /// stable.
    ///
    /// Evidence goes to the most similar pattern with the same meaning (as defined by
    /// [`Space::current_beliefs`]), regardless of who wrote it. The engine's id is used only if
    /// there is no such pattern. A pattern keeps its embedding until the episodes that it was
    /// reported with are all deleted, and then takes that of the next matching report. It takes a
    /// label, a text or metadata only if it has none, and other values are logged as ignored.
    ///
    /// A pattern that has lost its embedding to damage, or to a concurrent deletion or erasure,
    /// gets one again from a report that cites all of its episodes.
    ///
    /// Once a pattern has 16,384 episodes, further ones go to **continuations**: patterns of the
    /// same belief, whose ids start with `continued-`. Removing, restoring or erasing a pattern, or
    /// retracting its episodes, includes its continuations. Counts of patterns include them too.
    ///
    /// A removed pattern stays suppressed under any id until most of its evidence is new; see
    /// [`Trash::suppressed`](crate::Trash::suppressed). The first report loads all patterns into
    /// memory.
    pub fn by_meaning(self) -> Result<Self> {
        self.record_matching_by_meaning()?;
        Ok(Self {
            is_by_meaning: true,
            ..self
        })
    }

    /// Makes the removals and retractions of all nodes apply to similar patterns too.
    fn record_matching_by_meaning(&self) -> Result<()> {
        self.spaces
            .tombstones
            .cite_missing(BY_MEANING, [BY_MEANING])
            .map(drop)
    }

    /// Writes whatever the engine has not reported before.
    ///
    /// Reports only add: patterns that are absent from a report are kept, and so are manual writes.
    /// A pattern that cannot be stored is listed in [`Report::refused`] and retried with the next
    /// report.
    ///
    /// Unless it is matched [by meaning](Feed::by_meaning), a pattern that has 65,536 episodes
    /// ignores further ones. Its other fields are still updated, and it is not refused.
    ///
    /// # Removed patterns
    ///
    /// A pattern that was removed on any node is suppressed until more than half of its episodes
    /// are new. It is then restored with only the new episodes. The same applies to a pattern with
    /// a different id if it shares an episode with the removed pattern and their embeddings have a
    /// cosine similarity of at least the [belief threshold](crate::Inspector::belief_threshold). If
    /// the application rewrites the pattern itself, engines can add to it again.
    ///
    /// Reports on all nodes count, but only from the time each node has received the removal. The
    /// episodes that a node wrote before then are old, like those of the removed pattern. So are
    /// those whose [time](Observation::episode_times) is before the removal. An episode that has
    /// counted keeps counting after it is deleted.
    ///
    /// Episodes that were retracted or erased on any node are never restored. Nodes keep tombstones
    /// from the time the first feed is created. After a space was dropped and added again, reports
    /// fail with [`ErrorKind::Busy`] until a peer has sent its tombstones back.
    pub fn report(&self, observations: impl IntoIterator<Item = Observation>) -> Result<Report> {
        let mut state = lock(&self.state);
        if state.generation.is_none() {
            self.create_spaces()?;
        }
        self.discard_state_of_dropped(&mut state)?;
        if self.spaces.patterns.call(Call::awaits_tombstones)? {
            let message = format!(
                "space \"{}\" was added again, and accepts no reports until a peer has sent its \
                 removals back; if no peer has them, drop it by force and add it again",
                self.spaces.patterns.name()
            );
            return Err(Error::new(ErrorKind::Busy, message));
        }

        if let Some(threshold) = self.default_threshold {
            self.spaces
                .patterns
                .inspect()
                .init_threshold(BY_MEANING, threshold)?;
        }
        self.spaces.patterns.store.note_feed();
        let result = self.report_with(&mut observations.into_iter(), &mut state);
        if result.is_err() {
            // The index may contain updates that were never written.
            *state = State {
                overweight: std::mem::take(&mut state.overweight),
                ..State::default()
            };
        }
        result
    }

    /// Caps this node's weights now, which the next report would do too: see `weights.rs`.
    pub(super) fn cap_weights(&self) -> Result<()> {
        let space = &self.spaces.patterns;
        if !self.is_by_meaning || !space.exists()? {
            return Ok(());
        }
        let mut state = lock(&self.state);
        state.overweight.extend(space.call(Call::take_overweight)?);
        if state.overweight.is_empty() {
            return Ok(());
        }
        drop(state);
        self.report([]).map(drop)
    }

    fn report_with(
        &self,
        observations: &mut dyn Iterator<Item = Observation>,
        state: &mut State,
    ) -> Result<Report> {
        let mut run = Run {
            spaces: &self.spaces,
            state,
            is_by_meaning: self.is_by_meaning,
            report: Report::default(),
            filter: None,
        };
        run.reconcile()?;
        self.warn_if_default_is_ignored(run.state.tombstones.threshold());

        let filter = ErasureFilter::new(&self.spaces.patterns, &run.state.tombstones)?;
        run.filter = Some(&filter);
        let mut filtered = Ok(());
        let observations = filter
            .apply(observations)
            .map_while(|kept| kept.map_err(|error| filtered = Err(error)).ok());
        let mut dropped = BTreeSet::new();
        let mut observations = observations.inspect(|observation| {
            dropped.extend(observation.dropped_fields());
            // A description written by an engine has no weight.
            let has_opinion = observation.confidence.or(observation.strength).is_some();
            let has_only_weight = observation.weight.is_some() && !has_opinion;
            if has_only_weight {
                dropped.insert("weight (needs confidence)");
            }
        });
        let ignored = if self.is_by_meaning {
            run.report_by_meaning(&mut observations)
        } else {
            run.report_by_id(&mut observations)
                .map(|()| BTreeSet::new())
        };
        dropped.extend(ignored?);
        filtered?;
        run.report.before_erasure = filter.dropped.get();

        // A report confirms the opinions that it leaves unchanged.
        let space = &self.spaces.patterns;
        if space.store.incarnations()?.replica.is_named() {
            space.call(Call::outrank_predecessors)?;
        }

        warn_about_dropped(dropped);
        Ok(run.report)
    }

    /// Frees what the feed keeps between reports, and the views of its spaces. The next report
    /// loads them as it would after a restart. Returns `false` if any of them is in use.
    pub(super) fn release(&self) -> bool {
        let Ok(mut state) = self.state.try_lock() else {
            return false;
        };
        *state = State {
            generation: state.generation,
            overweight: std::mem::take(&mut state.overweight),
            ..State::default()
        };
        self.spaces.patterns.release_view()
    }

    /// Logs a warning, once, if the threshold `in_use` is not the configured default.
    fn warn_if_default_is_ignored(&self, in_use: Threshold) {
        let Some(default) = self.default_threshold.filter(|default| *default != in_use) else {
            return;
        };
        self.threshold_warning.call_once(|| {
            tracing::warn!(
                space = %self.spaces.patterns.name,
                "belief_threshold = {} is ignored, because this tenant has stored {}; to change \
                 that, run `consilience beliefs --set-threshold`",
                default.cosine(),
                in_use.cosine(),
            );
        });
    }

    /// Resets `state` if it was built for a replica that has been dropped since. Fails if the space
    /// accepts no reports because of a drop.
    fn discard_state_of_dropped(&self, state: &mut State) -> Result<()> {
        let Space { store, name, .. } = &self.spaces.patterns;
        let generation = unless_dropped(store.generation(name))?;
        if state.generation != generation {
            // The new replica may come from nodes that never had this feed.
            if self.is_by_meaning && generation.is_some() {
                self.record_matching_by_meaning()?;
            }
            // Before its first report, a feed may already have taken the patterns to cap.
            let overweight = match state.generation {
                None => std::mem::take(&mut state.overweight),
                Some(_) => BTreeSet::new(),
            };
            *state = State {
                generation,
                overweight,
                ..State::default()
            };
        }
        match generation {
            Some(_) => Ok(()),
            None => store.check_not_dropping(name),
        }
    }
}
