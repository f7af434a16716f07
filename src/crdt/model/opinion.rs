//! Per-replica opinions (confidence and strength) and their aggregation.
//!
//! Only the newest opinion of each replica counts. Opinions are aggregated into a maximum and an
//! evidence-weighted mean, in integers so that all replicas get identical results.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::ids::ReplicaId;
use super::invalid::Invalid;

/// The most decimal places that `Ratio::get` tries before falling back to the exact value.
const DIGITS: i32 = 9;
/// A mean is computed in units of the last of those places.
const BILLION: f64 = 1e9;

/// A fixed-point number from 0 to 1, in units of 2^-30. Deterministic on every platform.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "u32")]
pub struct Ratio(u32);

impl Ratio {
    /// The greatest ratio, which represents exactly 1.
    pub const ONE: Self = Self(1 << 30);

    /// Rounds to the nearest ratio. Fails unless `number` is within 0.001 of the range 0 to 1,
    /// which allows for an engine that computes 1.0000001, but not for another scale such as
    /// percent.
    pub fn new(number: f64) -> Result<Self, Invalid> {
        if !(-0.001..=1.001).contains(&number) {
            return Err(Invalid::NotARatio(number.to_string()));
        }
        let units = (number.clamp(0.0, 1.0) * f64::from(Self::ONE.0)).round_ties_even();
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // 0 to 2^30
        Ok(Self(units as u32))
    }

    /// Returns the shortest decimal that rounds to this ratio, such as 0.8 rather than
    /// 0.7999999998.
    pub fn get(self) -> f64 {
        let exact = f64::from(self.0) / f64::from(Self::ONE.0);
        let scales = (1..=DIGITS).map(|digits| 10_f64.powi(digits));
        let mut short = scales.map(|scale| (exact * scale).round() / scale);
        short
            .find(|short| Self::new(*short) == Ok(self))
            .unwrap_or(exact)
    }

    /// Returns the decimal that [`Ratio::get`] shows, rounded to billionths.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // 0 to 10^9
    fn billionths(self) -> u32 {
        (self.get() * BILLION).round() as u32
    }
}

impl TryFrom<u32> for Ratio {
    type Error = Invalid;

    fn try_from(units: u32) -> Result<Self, Invalid> {
        if units > Self::ONE.0 {
            Err(Invalid::NotARatio(format!("{units} / 2^30")))
        } else {
            Ok(Self(units))
        }
    }
}

/// The maximum timestamp, in Unix milliseconds: 30 December 9999. Dumps cannot represent later
/// times.
pub const TIME_MAX: u64 = 253_402_207_200_000;

/// Converts milliseconds since the Unix epoch to a `SystemTime`.
pub fn system_time(milliseconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(milliseconds)
}

/// The author of a local write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Author {
    /// The replica id that the write records in its opinion and in the stamp of its description.
    pub id: ReplicaId,
    /// The start of the current incarnation in Unix milliseconds: when the store was last opened on
    /// a different disk or after a reboot. An earlier opinion may still be the current opinion of a
    /// clone.
    pub since: u64,
    /// Whether this is an engine write, which only adds missing data or replaces engine writes.
    pub is_engine: bool,
}

/// Age in milliseconds after which an opinion from an earlier incarnation may also be removed.
const SHADOWED_RETENTION: u64 = 90 * 24 * 3600 * 1000;

impl Author {
    /// Returns whether a new opinion removes the same author's `old` opinion rather than just
    /// shadowing it.
    pub(super) fn replaces(&self, old: &Opinion, now: u64) -> bool {
        old.at >= self.since || old.at.saturating_add(SHADOWED_RETENTION) < now
    }
}

impl From<ReplicaId> for Author {
    fn from(id: ReplicaId) -> Self {
        Self {
            id,
            since: 0,
            is_engine: false,
        }
    }
}

/// One replica's assessment of a pattern. Supersedes that replica's earlier opinions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Opinion {
    /// The replica that holds this opinion. Only its newest opinion counts in a [`Summary`].
    pub replica: ReplicaId,
    /// The replica's confidence. `None` requires format 3.
    pub confidence: Option<Ratio>,
    /// How well the episodes agree.
    pub strength: Ratio,
    /// The evidence behind the opinion, by default the number of episodes.
    pub weight: u32,
    /// Unix time in milliseconds. Only used to order the opinions of the same replica.
    #[serde(deserialize_with = "time")]
    pub at: u64,
}

/// Deserializes a timestamp, rejecting values above [`TIME_MAX`].
pub(super) fn time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let time = u64::deserialize(deserializer)?;
    if time > TIME_MAX {
        Err(D::Error::custom("timestamp is after the year 9999"))
    } else {
        Ok(time)
    }
}

impl Opinion {
    /// Returns the strength, unless it only repeats the confidence, as it does by default.
    pub fn own_strength(&self) -> Option<f64> {
        (self.confidence != Some(self.strength)).then(|| self.strength.get())
    }

    /// The earliest timestamp with which another opinion of the replica outranks this one.
    pub fn next_time(&self) -> u64 {
        (self.at + 1).min(TIME_MAX)
    }

    /// Returns the sort key for the opinions of one replica: the timestamp, then tie-breakers.
    pub fn order(&self) -> (u64, u32, Option<Ratio>, Ratio) {
        (self.at, self.weight, self.confidence, self.strength)
    }
}

/// A pattern's confidence or strength, aggregated over all replicas that reported a value. Ranges
/// from 0 to 1.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// The highest value of any replica.
    pub max: f64,
    /// The evidence-weighted mean, rounded to 9 decimal places so that it is bit-identical on all
    /// replicas. It is never above `max`, and equals it if all replicas agree.
    pub mean: f64,
}

impl Summary {
    /// Aggregates `(ratio, weight)` pairs. Returns `None` if there are none.
    fn of(numbers: impl Iterator<Item = (Ratio, u32)>) -> Option<Self> {
        let mut min = Ratio::ONE;
        let mut max = Ratio::default();
        let mut sum = 0_u128;
        let mut weights = 0_u128;
        for (ratio, weight) in numbers {
            // Treat weight 0 as 1, so that the mean is defined even if no opinion has evidence.
            let weight = u128::from(weight.max(1));
            min = min.min(ratio);
            max = max.max(ratio);
            sum += u128::from(ratio.billionths()) * weight;
            weights += weight;
        }
        if weights == 0 {
            return None;
        }

        // Some ratios have more than 9 places, so rounding can leave their range.
        let billionths = u32::try_from(divide_half_to_even(sum, weights)).unwrap_or(u32::MAX);
        let max = max.get();
        let mean = (f64::from(billionths) / BILLION).clamp(min.get(), max);
        Some(Self { max, mean })
    }
}

fn divide_half_to_even(dividend: u128, divisor: u128) -> u128 {
    let quotient = dividend / divisor;
    let remainder = dividend % divisor;
    let rounds_up = 2 * remainder > divisor || (2 * remainder == divisor && quotient % 2 == 1);
    quotient + u128::from(rounds_up)
}

pub(super) fn newest_opinions<'a>(
    opinions: impl Iterator<Item = &'a Opinion>,
) -> BTreeMap<ReplicaId, Opinion> {
    let mut newest = BTreeMap::<_, Opinion>::new();
    for opinion in opinions {
        let current = newest.entry(opinion.replica).or_insert(*opinion);
        *current = std::cmp::max_by_key(*opinion, *current, Opinion::order);
    }
    newest
}

/// Aggregates confidence and strength, given one opinion per replica. Each result is `None` if no
/// replica reported that value.
pub(super) fn summaries(opinions: &[Opinion]) -> (Option<Summary>, Option<Summary>) {
    let summarize = |field: fn(&Opinion) -> Option<Ratio>| {
        Summary::of(
            opinions
                .iter()
                .filter_map(|opinion| Some((field(opinion)?, opinion.weight))),
        )
    };

    let confidence = summarize(|opinion| opinion.confidence);
    let strength = summarize(|opinion| Some(opinion.strength));
    (confidence, strength)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opinion(replica: u64, confidence: f64, weight: u32, at: u64) -> Opinion {
        let confidence = Some(Ratio::new(confidence).unwrap());
        Opinion {
            replica: ReplicaId(replica),
            confidence,
            strength: Ratio::ONE,
            weight,
            at,
        }
    }

    #[test]
    fn the_mean_is_weighted_by_evidence() {
        let opinions = [opinion(1, 1.0, 3, 1), opinion(2, 0.5, 1, 1)];
        let confidence = summaries(&opinions).0.unwrap();
        assert!((confidence.mean - 0.875).abs() < 1e-12, "{confidence:?}");
        assert!((confidence.max - 1.0).abs() < 1e-12);
    }

    fn mean(ratios: &[Ratio]) -> f64 {
        let summary = Summary::of(ratios.iter().map(|ratio| (*ratio, 1))).unwrap();
        assert!(summary.mean <= summary.max);
        summary.mean
    }

    #[test]
    #[allow(clippy::float_cmp)]
    fn the_mean_is_that_of_the_decimals() {
        for (a, b) in itertools::iproduct!(0..=100, 0..=100) {
            let ratios = [a, b].map(|percent| Ratio::new(f64::from(percent) / 100.0).unwrap());
            assert_eq!(mean(&ratios), f64::from(a + b) / 200.0);
        }
        for units in (1..=Ratio::ONE.0).step_by(99_991) {
            assert_eq!(mean(&[Ratio(units); 3]), Ratio(units).get());
            assert!(mean(&[Ratio(units), Ratio(units - 1)]) >= Ratio(units - 1).get());
        }
    }

    #[test]
    fn only_the_newest_opinion_of_a_replica_counts() {
        let opinions = [opinion(1, 0.25, 1, 2), opinion(1, 1.0, 9, 1)];
        let newest = newest_opinions(opinions.iter()).into_values();
        assert_eq!(newest.collect::<Vec<_>>(), opinions[..1]);
    }

    #[test]
    fn only_a_rounding_error_may_leave_the_range() {
        assert_eq!(Ratio::new(1.000_000_1), Ok(Ratio::ONE));
        assert_eq!(Ratio::new(-1e-7), Ok(Ratio::default()));
        for number in [-0.5, 1.01, 80.0, f64::NAN, f64::INFINITY] {
            assert!(Ratio::new(number).is_err(), "{number}");
        }
    }

    #[test]
    fn ratios_round_trip() {
        for thousandths in 0..=1000 {
            let number = f64::from(thousandths) / 1000.0;
            assert_eq!(
                Ratio::new(number).unwrap().get().to_string(),
                number.to_string()
            );
        }
        for units in (0..=Ratio::ONE.0).step_by(9_973) {
            assert_eq!(Ratio::new(Ratio(units).get()), Ok(Ratio(units)));
        }
    }

    #[test]
    fn mean_rounds_half_to_even() {
        assert_eq!(
            [1, 3, 5, 7].map(|sum| divide_half_to_even(sum, 2)),
            [0, 2, 2, 4]
        );
    }
}
