//! Has no code: see `Cargo.toml`.

use consilience as _;
