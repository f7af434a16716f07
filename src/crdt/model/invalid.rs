//! The error for values that fail validation, and the limits that its messages quote.

/// Maximum number of dimensions of an embedding.
pub const DIMENSIONS_MAX: usize = 4096;
/// Maximum number of episodes that a local write may leave on a pattern. Merges are not limited, so
/// concurrent writes can exceed it.
pub const EPISODES_MAX: usize = 65_536;

/// Error for a value that fails validation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Invalid {
    #[error("{what} {} (1 to {max} bytes allowed)", describe_length(*length))]
    Length {
        what: &'static str,
        length: usize,
        max: usize,
    },
    #[error("confidence and strength must be finite numbers, not {0}")]
    NotFinite(String),
    #[error("confidence and strength must be between 0 and 1")]
    NotARatio,
    #[error("embedding has {0} dimensions (1 to {max} allowed)", max = DIMENSIONS_MAX)]
    Dimensions(usize),
    #[error("embedding has NaN or infinity at dimension {0}")]
    Value(usize),
    #[error("f32 embedding has {0} bytes, which is not a multiple of 4")]
    Bytes(usize),
    #[error("int8 embedding has an invalid scale or value")]
    Int8,
    #[error("invalid {0}: {1}")]
    Text(&'static str, String),
    #[error("pattern would cite {0} episodes ({max} allowed)", max = EPISODES_MAX)]
    Episodes(usize),
}

fn describe_length(length: usize) -> String {
    if length == 0 {
        "is empty".into()
    } else {
        format!("has {length} bytes")
    }
}
