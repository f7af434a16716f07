//! Set operations on posting lists: document numbers in ascending order, without duplicates.

/// Returns the numbers that are in all lists, or `None`, meaning all documents, without any list.
pub fn intersect(mut lists: Vec<Vec<u32>>) -> Option<Vec<u32>> {
    lists.sort_by_key(Vec::len);
    lists.into_iter().reduce(|mut shorter, longer| {
        let mut others = longer.iter().peekable();
        shorter.retain(|number| {
            while others.next_if(|other| *other < number).is_some() {}
            others.peek() == Some(&number)
        });
        shorter
    })
}

/// Returns the numbers that are in any list.
pub fn unite(lists: &[Vec<u32>]) -> Vec<u32> {
    let mut numbers = lists.concat();
    // The stable sort merges the runs that are already sorted.
    #[allow(clippy::stable_sort_primitive)]
    numbers.sort();
    numbers.dedup();
    numbers
}
