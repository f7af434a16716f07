//! Runs an ONNX sentence model with `rten`: tokenization, batching, inference and pooling.
//!
//! An int8 model quantizes its activations per batch, so a vector varies slightly with the texts
//! that are embedded together.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process;
use std::sync::{Arc, LazyLock, Mutex};

use consilience::lock;
use consilience::platform::threads::join;
use rten::{Model, ModelOptions, NodeId, OpRegistry, RunOptions, ThreadPool, Value, op_registry};

use super::settings::{Cores, Pooling};
use super::tokenizer::Tokenizer;
use crate::error::{Context, Error, ErrorKind, Result, ensure};

/// The most tokens in one batch, including padding. Larger batches only need more memory.
const BATCH_TOKENS_MAX: usize = 512;

/// The process that has first loaded a model, and so runs the default thread pool of `rten`.
static FIRST_PROCESS: LazyLock<u32> = LazyLock::new(process::id);
/// A pool with one thread, by process id. The child of a fork must not use or drop its parent's.
static ONE_THREAD: Mutex<BTreeMap<u32, Arc<ThreadPool>>> = Mutex::new(BTreeMap::new());

/// A loaded model.
pub struct Encoder {
    network: Model,
    tokenizer: Tokenizer,
    pooling: Pooling,
    input_ids: NodeId,
    attention_mask: NodeId,
    token_type_ids: Option<NodeId>,
    output: Output,
}

#[derive(Clone, Copy)]
enum Output {
    /// One vector for each text, because the network includes the pooling.
    Texts(NodeId),
    /// One vector for each token.
    Tokens(NodeId),
}

impl Encoder {
    /// Loads a model from its ONNX file and the contents of its `tokenizer.json`.
    pub fn load(network: &Path, tokenizer: &[u8], pooling: Pooling) -> Result<Self> {
        LazyLock::force(&FIRST_PROCESS);

        // Every hook waits for both.
        let (network, tokenizer) = join(
            || guard(|| ModelOptions::with_ops(operators()).load_file(network)),
            || Tokenizer::parse(tokenizer),
        );
        let tokenizer = tokenizer.context("cannot use tokenizer.json")?;
        let network = network.context("cannot load the ONNX file")?;

        let input = |name: &str| {
            let node = network.find_node(name);
            node.filter(|node| network.input_ids().contains(node))
                .ok_or_else(|| format!("not a sentence model: it has no input named {name}"))
        };
        let output = match (
            network.find_node("sentence_embedding"),
            network.output_ids().first(),
        ) {
            (Some(node), _) => Output::Texts(node),
            (None, Some(node)) => Output::Tokens(*node),
            (None, None) => return Err(String::from("the model has no output").into()),
        };

        Ok(Self {
            input_ids: input("input_ids")?,
            attention_mask: input("attention_mask")?,
            token_type_ids: input("token_type_ids").ok(),
            output,
            network,
            tokenizer,
            pooling,
        })
    }

    pub fn count_tokens(&self, text: &str) -> usize {
        self.tokenizer.tokens(text).len()
    }

    /// Returns one vector for each text. The vectors are not normalized.
    pub fn embed(&self, texts: &[&str], cores: Cores) -> Result<Vec<Vec<f32>>> {
        let mut rows = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            rows.push((index, self.tokenizer.encode(text)));
        }
        // Batches of texts with similar lengths need little padding.
        rows.sort_by_key(|(_, tokens)| std::cmp::Reverse(tokens.len()));

        let mut vectors = vec![Vec::new(); texts.len()];
        let mut remaining = rows.as_slice();
        while let Some((_, longest)) = remaining.first() {
            let width = longest.len();
            let count = remaining
                .iter()
                .take((BATCH_TOKENS_MAX / width).max(1))
                .take_while(|(_, tokens)| 4 * tokens.len() >= 3 * width)
                .count();
            let (batch, rest) = remaining.split_at(count);
            remaining = rest;

            let tokens: Vec<&[u32]> = batch.iter().map(|(_, tokens)| &tokens[..]).collect();
            let embedded = self
                .embed_batch(&tokens, width, cores)
                .context("cannot run the model")?;
            for ((index, _), vector) in batch.iter().zip(embedded) {
                vectors[*index] = vector;
            }
        }
        Ok(vectors)
    }

    /// Embeds rows of at most `width` tokens in one run of the network.
    fn embed_batch(&self, rows: &[&[u32]], width: usize, cores: Cores) -> Result<Vec<Vec<f32>>> {
        let mut ids = Vec::new();
        let mut mask = Vec::new();
        for row in rows {
            for column in 0..width {
                let token = row.get(column);
                ids.push(token.unwrap_or(&self.tokenizer.padding).cast_signed());
                mask.push(i32::from(token.is_some()));
            }
        }

        let types = self.token_type_ids.map(|node| (node, vec![0; ids.len()]));
        let mut inputs = Vec::new();
        for (node, values) in [(self.input_ids, ids), (self.attention_mask, mask)]
            .into_iter()
            .chain(types)
        {
            let tensor = Value::from_shape([rows.len(), width], values).map_err(rejected)?;
            inputs.push((node, tensor.into()));
        }

        let options = RunOptions::default().with_thread_pool(thread_pool(cores));
        let (Output::Texts(node) | Output::Tokens(node)) = self.output;
        let [output] = guard(|| self.network.run_n(inputs, [node], Some(options)))?;
        self.pool(output, rows, width)
    }

    /// Reduces the output of the network to one vector for each row.
    fn pool(&self, output: Value, rows: &[&[u32]], width: usize) -> Result<Vec<Vec<f32>>> {
        const WRONG_SHAPE: &str = "the output is not a sentence embedding";

        if let Output::Texts(_) = self.output {
            let ([count, dimensions], values) = output
                .into_shape_vec::<f32, 2>()
                .map_err(rejected)
                .context(WRONG_SHAPE)?;
            ensure(count == rows.len() && dimensions > 0, WRONG_SHAPE)?;
            return Ok(values.chunks(dimensions).map(<[f32]>::to_vec).collect());
        }

        let ([count, length, dimensions], values) = output
            .into_shape_vec::<f32, 3>()
            .map_err(rejected)
            .context(WRONG_SHAPE)?;
        let is_expected = count == rows.len() && length == width && dimensions > 0;
        ensure(is_expected, WRONG_SHAPE)?;

        let mut vectors = Vec::new();
        for (row, tokens) in rows.iter().zip(values.chunks(width * dimensions)) {
            let pooled = match self.pooling {
                Pooling::Mean => row.len(),
                Pooling::Cls => 1,
            };
            // The sum has the same direction as the mean.
            let mut sum = vec![0.0; dimensions];
            for token in tokens.chunks(dimensions).take(pooled) {
                for (total, value) in sum.iter_mut().zip(token) {
                    *total += value;
                }
            }
            vectors.push(sum);
        }
        Ok(vectors)
    }
}

/// Returns `None` for the default pool. Its threads do not exist in the child of a fork, which
/// therefore uses one core.
fn thread_pool(cores: Cores) -> Option<Arc<ThreadPool>> {
    let process = process::id();
    if matches!(cores, Cores::All) && process == *FIRST_PROCESS {
        return None;
    }
    let new = || Arc::new(ThreadPool::with_num_threads(1));
    Some(lock(&ONE_THREAD).entry(process).or_insert_with(new).clone())
}

/// The operators of exported BERT-style encoders. The linker drops the code of all others.
#[rustfmt::skip]
fn operators() -> OpRegistry {
    op_registry!(
        Abs, Add, And, Cast, Clip, Concat, ConstantOfShape, CumSum, DequantizeLinear, Div,
        DynamicQuantizeLinear, Equal, Erf, Expand, Flatten, Gather, GatherElements, Gelu, Gemm,
        Greater, GreaterOrEqual, Identity, IsNaN, LayerNormalization, Less, Log, MatMul,
        MatMulInteger, Min, Mul, Neg, Not, Pow, Range, ReduceL2, ReduceMean, ReduceSum, Relu,
        Reshape, Shape, Slice, Softmax, Sqrt, Squeeze, Sub, Tanh, Transpose, Unsqueeze, Where
    )
}

/// Calls `rten`, which may panic on a malformed model. The command and the Python package, which
/// load the models, are built with unwinding panics.
fn guard<T, E>(call: impl FnOnce() -> Result<T, E>) -> Result<T>
where
    E: std::error::Error + Send + Sync + 'static,
{
    catch_unwind(AssertUnwindSafe(call))
        .map_err(|_| String::from("the inference engine panicked"))?
        .map_err(rejected)
}

fn rejected(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::with_source(ErrorKind::Rejected, error)
}
