//! A bounded set of recently used nonces.

use std::collections::VecDeque;

/// Far more than the number of barriers or handshakes that can be in progress at once.
const CAPACITY: usize = 1024;

/// Remembers the latest [`CAPACITY`] nonces.
#[derive(Default)]
pub struct Recent(VecDeque<u64>);

impl Recent {
    pub fn contains(&self, nonce: u64) -> bool {
        self.0.contains(&nonce)
    }

    pub fn insert(&mut self, nonce: u64) {
        self.0.truncate(CAPACITY - 1);
        self.0.push_front(nonce);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_nonces_are_kept() {
        let mut recent = Recent::default();
        let count = 2 * CAPACITY as u64;
        for nonce in 0..count {
            recent.insert(nonce);
        }

        assert_eq!(recent.0.len(), CAPACITY);
        assert!(recent.contains(count - 1) && !recent.contains(0));
    }
}
