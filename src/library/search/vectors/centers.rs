//! Removes the direction that embeddings have in common, before they are quantized.
//!
//! With a model such as e5, any two texts have a cosine of about 0.8, and their differences are
//! smaller than the error of a 4-bit code of the whole vector. A unit vector is therefore split
//! into its component along a **center**, which is kept exactly, and a much shorter residual. If a
//! row and a query are split with the same center, their cosine is the product of the components
//! plus the dot product of the residuals.
//!
//! Rows are never encoded again. When the mean direction of recent rows has moved far enough, it
//! becomes a new center for the following rows. A poor center costs time, but never changes a
//! result.

/// The most centers. A search quantizes its query once for each.
const CENTERS_MAX: usize = 16;
/// The number of rows whose mean is first tried as a center. Fewer give a noisy mean.
const FIRST_WINDOW: u16 = 64;
/// Each window has twice as many rows as the previous one, up to this many.
const WINDOW_MAX: u16 = 4096;
/// A new center must shrink the mean squared length of the residuals to this fraction.
const REQUIRED_GAIN: f64 = 0.8;
/// Independent accumulators, so that the compiler can vectorize a dot product.
const LANES: usize = 8;

/// The centers of one matrix of embeddings.
pub struct Centers {
    /// Unit vectors. Center 0 is not listed: it is the zero vector, which leaves rows as they are.
    directions: Vec<Vec<f32>>,
    /// The sum of the rows in the current window.
    sum: Vec<f64>,
    count: u16,
    window: u16,
}

/// A unit vector, or the zero vector, relative to a center.
pub struct Split {
    /// The component along the center.
    pub along: f32,
    /// The rest, which is orthogonal to the center.
    pub residual: Vec<f32>,
}

impl Default for Centers {
    fn default() -> Self {
        Self::new(Vec::new())
    }
}

impl Centers {
    /// Restores the result of [`Centers::directions`].
    pub fn new(directions: Vec<Vec<f32>>) -> Self {
        Self {
            directions,
            sum: Vec::new(),
            count: 0,
            window: FIRST_WINDOW,
        }
    }

    pub fn directions(&self) -> &[Vec<f32>] {
        &self.directions
    }

    /// The memory that the centers use, in bytes.
    pub fn bytes(&self) -> usize {
        let directions = self.directions.iter().map(|each| size_of_val(&**each));
        directions.sum::<usize>() + size_of_val(&*self.sum)
    }

    /// Splits a new row with the newest center, whose number it also returns.
    pub fn split_new(&mut self, vector: &[f32]) -> (u8, Split) {
        self.observe(vector);
        #[allow(clippy::cast_possible_truncation)] // at most CENTERS_MAX
        let number = self.directions.len() as u8;
        (number, Split::new(vector, self.directions.last()))
    }

    /// Splits a query with each center, in the order of their numbers.
    pub fn split_with_each(&self, vector: &[f32]) -> Vec<Split> {
        let centers = [None].into_iter().chain(self.directions.iter().map(Some));
        centers.map(|center| Split::new(vector, center)).collect()
    }

    /// Adds a row to the window. At the end of the window, makes its mean a center if that helps.
    fn observe(&mut self, vector: &[f32]) {
        if self.directions.len() >= CENTERS_MAX {
            return;
        }
        self.sum.resize(vector.len(), 0.0);
        for (sum, value) in self.sum.iter_mut().zip(vector) {
            *sum += f64::from(*value);
        }
        self.count += 1;
        if self.count < self.window {
            return;
        }

        #[allow(clippy::cast_possible_truncation)] // from -1 to 1
        let mean = self
            .sum
            .drain(..)
            .map(|sum| (sum / f64::from(self.count)) as f32);
        let mean: Vec<f32> = mean.collect();
        self.count = 0;
        self.window = (2 * self.window).min(WINDOW_MAX);

        let along = self
            .directions
            .last()
            .map_or(0.0, |center| dot(&mean, center));
        let current_residual = 1.0 - along * along;
        let new_residual = 1.0 - dot(&mean, &mean);
        // The second condition stops identical rows, whose residuals are just rounding errors.
        if new_residual < REQUIRED_GAIN * current_residual && current_residual > 1e-5 {
            self.directions.push(unit(&mean));
        }
    }
}

impl Split {
    #[allow(clippy::cast_possible_truncation)] // from -1 to 1
    fn new(vector: &[f32], center: Option<&Vec<f32>>) -> Self {
        let Some(center) = center else {
            return Self {
                along: 0.0,
                residual: vector.to_vec(),
            };
        };

        let along = dot(vector, center) as f32;
        let pairs = vector.iter().zip(center);
        Self {
            along,
            residual: pairs
                .map(|(value, center)| value - along * center)
                .collect(),
        }
    }
}

/// Scales a vector to unit length. The zero vector stays as it is.
#[allow(clippy::cast_possible_truncation)] // from -1 to 1
pub fn unit(vector: &[f32]) -> Vec<f32> {
    let length = dot(vector, vector).sqrt();
    let factor = if length == 0.0 { 0.0 } else { 1.0 / length };
    let scaled = vector.iter().map(|value| f64::from(*value) * factor);
    scaled.map(|value| value as f32).collect()
}

/// Returns the dot product of two vectors of the same length.
pub fn dot(a: &[f32], b: &[f32]) -> f64 {
    let product = |(a, b): (&f32, &f32)| f64::from(*a) * f64::from(*b);
    let (a, a_rest) = a.as_chunks::<LANES>();
    let (b, b_rest) = b.as_chunks::<LANES>();

    let mut sums = [0.0; LANES];
    for (a, b) in a.iter().zip(b) {
        for (sum, pair) in sums.iter_mut().zip(a.iter().zip(b)) {
            *sum += product(pair);
        }
    }
    sums.iter().sum::<f64>() + a_rest.iter().zip(b_rest).map(product).sum::<f64>()
}
