//! Deprecated functions, which programs that were written for earlier versions call.

use consilience::Pattern;
use jiff02::civil::Date;

use crate::graph::provenance::fact_date;

/// Returns the local date of a fact as a type of jiff 0.2.
#[deprecated(note = "use `fact_date`, which returns a date of jiff 1")]
pub fn date(pattern: &Pattern) -> Option<Date> {
    let date = fact_date(pattern)?;
    Date::new(date.year(), date.month(), date.day()).ok()
}

#[cfg(test)]
mod tests {
    use consilience::{Observation, Store};

    use super::*;

    #[test]
    #[expect(deprecated)]
    fn date_returns_the_same_day_as_a_type_of_the_earlier_jiff() {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        let tea = Observation::new("tea").confidence(0.5);
        space.observe(tea).unwrap();
        let pattern = space.get("tea").unwrap().unwrap();

        let day: jiff02::civil::Date = date(&pattern).unwrap();
        assert_eq!(day.to_string(), fact_date(&pattern).unwrap().to_string());
    }
}
