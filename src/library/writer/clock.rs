//! A time that is safe to delete data by, although the system clock can be wrong.
//!
//! A reading of the clock is **confirmed** once the clock has shown a time a week after it, and no
//! time before it. A clock that jumps ahead, and is corrected within a week, therefore confirms
//! none of its wrong readings. In a store that is in use, the confirmed time is one to two weeks
//! behind.
//!
//! The file `clock` in the store directory has the confirmed reading and the one that awaits its
//! confirmation, as decimal milliseconds since the Unix epoch. Losing the file only delays
//! deletions.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::system::milliseconds;
use crate::platform::environment;
use crate::platform::{self, Visibility};

const FILE_NAME: &str = "clock";
const CONFIRMATION_MS: u64 = 7 * 24 * 3600 * 1000;

/// Two readings of the clock, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Readings {
    confirmed: u64,
    /// Zero, which confirms nothing, until the clock has been read.
    pending: u64,
}

impl Readings {
    fn after_reading(self, now: u64) -> Self {
        match now.checked_sub(self.pending) {
            Some(..CONFIRMATION_MS) => self,
            Some(_) => Self {
                confirmed: self.pending,
                pending: now,
            },
            None => Self {
                confirmed: self.confirmed.min(now),
                pending: now,
            },
        }
    }

    fn load(path: &Path) -> Option<Self> {
        let text = fs::read_to_string(path).ok()?;
        let (confirmed, pending) = text.strip_suffix('\n')?.split_once(' ')?;
        let (confirmed, pending) = (confirmed.parse().ok()?, pending.parse().ok()?);
        (confirmed <= pending).then_some(Self { confirmed, pending })
    }

    fn save(self, path: &Path) -> io::Result<()> {
        let directory = path.parent().unwrap_or(Path::new("."));
        let mut file = platform::replacement_file(directory, Visibility::Private)?;
        writeln!(file, "{} {}", self.confirmed, self.pending)?;
        platform::persist(file, path)
    }
}

/// The readings of one store.
pub struct Clock {
    /// `None` if the readings cannot be saved.
    path: Option<PathBuf>,
    /// `None` until the first reading of this process.
    readings: Option<Readings>,
}

impl Clock {
    /// Keeps the readings in the directory of a store, or else in memory.
    pub fn new(directory: Option<&Path>) -> Self {
        Self {
            path: directory.map(|directory| directory.join(FILE_NAME)),
            readings: None,
        }
    }

    /// Takes a reading, and returns the confirmed time in milliseconds since the Unix epoch.
    pub fn confirm(&mut self) -> u64 {
        let saved = self.path.as_deref().and_then(Readings::load);
        let before = self.readings.or(saved).unwrap_or_default();
        let after = before.after_reading(milliseconds(environment::now()));
        self.readings = Some(after);

        if let Some(path) = &self.path
            && saved != Some(after)
            && let Err(error) = after.save(path)
        {
            tracing::debug!(%error, "cannot save the readings of the clock");
        }
        after.confirmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = CONFIRMATION_MS / 7;

    /// Returns the confirmed day after each reading.
    fn confirmed(days: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut readings = Readings::default();
        let read = |day| {
            readings = readings.after_reading(day * DAY);
            readings.confirmed / DAY
        };
        days.into_iter().map(read).collect()
    }

    #[test]
    fn a_steady_clock_is_confirmed_within_two_weeks() {
        for (day, confirmed) in (1000..1100).zip(confirmed(1000..1100)).skip(7) {
            assert!((7..14).contains(&(day - confirmed)), "{day}");
        }
    }

    #[test]
    fn a_clock_that_is_ahead_for_a_day_confirms_none_of_its_readings() {
        let days = [1000, 1365, 1366, 1002, 1730, 1003, 1010];
        assert_eq!(confirmed(days), [0, 1000, 1000, 1000, 1002, 1002, 1003]);
    }

    #[test]
    fn the_confirmed_time_is_never_ahead_of_the_clock() {
        assert_eq!(confirmed([2000, 2010, 1000]), [0, 2000, 1000]);
    }
}
