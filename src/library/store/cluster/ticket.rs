//! [`Ticket`]: the validated text of an invitation. The `net` module encodes and parses it.

use std::fmt;

/// An invitation to a cluster, from [`Cluster::invite`](crate::Cluster::invite). Keep it secret,
/// because it contains the cluster key.
///
/// Send it as text with [`ToString::to_string`], and read it with [`str::parse`], which needs the
/// `net` feature. Parsing verifies a checksum, and ignores whitespace and letter case. The `Debug`
/// output omits the text.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Ticket(pub(crate) String);

impl Ticket {
    /// Returns the ticket as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket").finish_non_exhaustive()
    }
}
