//! Replaces `encoder.rs` in builds without the `semantic` feature.

use super::settings::{Cores, Pooling};
use crate::error::Result;

pub enum Encoder {}

impl Encoder {
    pub fn load(_network: &std::path::Path, _tokenizer: &[u8], _pooling: Pooling) -> Result<Self> {
        Err(String::from("this build does not include the `semantic` feature").into())
    }

    pub fn count_tokens(&self, _text: &str) -> usize {
        match *self {}
    }

    pub fn embed(&self, _texts: &[&str], _cores: Cores) -> Result<Vec<Vec<f32>>> {
        match *self {}
    }
}
