//! The error for values that fail validation, and the limits that its messages quote.

/// Maximum number of dimensions of an embedding.
pub const DIMENSIONS_MAX: usize = 4096;
/// Maximum number of episodes that a local write may leave on a pattern. Merges are not limited, so
/// concurrent writes can exceed it.
pub const EPISODES_MAX: usize = 65_536;

/// Error for a value that fails validation.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Invalid {
    /// A string is empty, or a string or metadata exceeds its size limit.
    #[error("{what} {} (1 to {max} bytes allowed)", describe_length(*length))]
    Length {
        /// The kind of value, as the error message names it.
        what: &'static str,
        /// The length of the rejected value in bytes.
        length: usize,
        /// The greatest length in bytes that this kind of value may have.
        max: usize,
    },
    /// A confidence or strength is outside its range, or is NaN. Contains the number as text.
    #[error("confidence and strength must be between 0 and 1, not {0}")]
    NotARatio(String),
    /// An embedding has this number of dimensions, which is 0 or above [`DIMENSIONS_MAX`].
    #[error("embedding has {0} dimensions (1 to {max} allowed)", max = DIMENSIONS_MAX)]
    Dimensions(usize),
    /// An embedding has NaN or infinity at this zero-based index. The index is 0 if the scale of a
    /// quantized embedding is the cause.
    #[error("embedding has NaN or infinity at dimension {0}")]
    Value(usize),
    /// An encoded `f32` embedding has this number of bytes, which is not a multiple of 4.
    #[error("f32 embedding has {0} bytes, which is not a multiple of 4")]
    Bytes(usize),
    /// A quantized embedding contains -128, or its scale is zero or negative.
    #[error("int8 embedding has an invalid scale or value")]
    Int8,
    /// A value has the wrong form, such as an id with a NUL character, or metadata that is not a
    /// JSON object. Contains the kind of value, and then the reason or the rejected text.
    #[error("invalid {0}: {1}")]
    Text(&'static str, String),
    /// A local write would leave a pattern with this number of episodes, which is above
    /// [`EPISODES_MAX`].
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
