//! Lists of flags in messages. Flag `n` is bit `n % 8` of byte `n / 8`.

use crate::replica::error::{Error, Result};

pub(super) fn pack(flags: impl IntoIterator<Item = bool>) -> Vec<u8> {
    let mut bitmap = Vec::new();
    for (at, flag) in flags.into_iter().enumerate() {
        if at % 8 == 0 {
            bitmap.push(0);
        }
        bitmap[at / 8] |= u8::from(flag) << (at % 8);
    }
    bitmap
}

/// Fails unless the bitmap has the length for `count` flags.
pub(super) fn unpack(bitmap: &[u8], count: usize) -> Result<Vec<bool>> {
    if bitmap.len() != count.div_ceil(8) {
        return Err(Error::Unexpected("a bitmap of the wrong length"));
    }
    let flag = |at: usize| bitmap[at / 8] >> (at % 8) & 1 == 1;
    Ok((0..count).map(flag).collect())
}
