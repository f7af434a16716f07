//! Minimizes a failing plan by removing runs of steps, halving the run length down to one.

use super::{Failure, Plan};

/// Removes steps for as long as the plan still fails. Returns the reduced plan with its failure, or
/// `None` if the original plan does not fail.
pub fn shrink(plan: &Plan, fails: impl Fn(&Plan) -> Option<Failure>) -> Option<(Plan, Failure)> {
    let mut failure = fails(plan)?;
    let mut plan = plan.clone();

    let mut length = plan.steps.len().div_ceil(2);
    while length > 0 {
        let before = plan.steps.len();
        let mut start = 0;
        while start < plan.steps.len() {
            let mut shorter = plan.clone();
            let end = (start + length).min(plan.steps.len());
            let pause: u64 = shorter
                .steps
                .drain(start..end)
                .map(|(pause, _)| pause)
                .sum();
            // Add the removed pauses to the next step, so that later steps keep their times.
            if let Some((next, _)) = shorter.steps.get_mut(start) {
                *next += pause;
            }
            match fails(&shorter) {
                Some(new_failure) => {
                    plan = shorter;
                    failure = new_failure;
                }
                None => start = end,
            }
        }
        // Repeat single-step removal until nothing changes, since one removal can enable another.
        if length > 1 || plan.steps.len() == before {
            length /= 2;
        }
    }
    Some((plan, failure))
}
