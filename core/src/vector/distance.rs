//! The distance functions. A *rank* orders vectors, the most similar first.

/// Independent sums, which the compiler keeps in vector registers. Their fixed order gives every CPU the same result.
const LANES: usize = 32;
/// A smaller sum may have lost terms to underflow.
const SUM_MIN: f32 = 1e-25;

/// How an index compares vectors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distance {
    /// 1 minus the cosine of their angle; 1 if either is zero.
    Cosine = 0,
    /// Higher is more similar.
    DotProduct = 1,
    /// The length of their difference.
    Euclidean = 2,
}

impl Distance {
    /// In the order of their numbers.
    pub const ALL: [Distance; 3] = [Distance::Cosine, Distance::DotProduct, Distance::Euclidean];

    /// DynamoDB's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["COSINE", "DOT_PRODUCT", "EUCLIDEAN"][self as usize]
    }

    /// The inverse of [`Distance::name`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Distance> {
        Distance::ALL.into_iter().find(|it| it.name() == name)
    }

    /// The score that DynamoDB reports for a rank.
    #[must_use]
    pub fn score(self, rank: f64) -> f64 {
        if self == Distance::DotProduct { -rank } else { rank }
    }

    /// Both vectors are packed, and `query_square` is the query's [`dot`] product with itself.
    pub(super) fn rank(self, query: &[u8], query_square: f64, row: &[u8]) -> f64 {
        match self {
            Distance::DotProduct => -dot(query, row),
            Distance::Euclidean => {
                sum(query, row, |a, b| (a - b) * (a - b), |a, b| (a - b) * (a - b)).sqrt()
            }
            Distance::Cosine => match (query_square * dot(row, row)).sqrt() {
                0.0 => 1.0,
                lengths => (1.0 - dot(query, row) / lengths).clamp(0.0, 2.0),
            },
        }
    }
}

pub(super) fn dot(left: &[u8], right: &[u8]) -> f64 {
    sum(left, right, |a, b| a * b, |a, b| a * b)
}

/// Sums a term of each dimension in f32, or in f64 if that leaves the range of f32.
#[inline]
fn sum(
    left: &[u8],
    right: &[u8],
    term: impl Fn(f32, f32) -> f32,
    wide: impl Fn(f64, f64) -> f64,
) -> f64 {
    let (left, right) = (left.as_chunks::<4>().0, right.as_chunks::<4>().0);
    let wide_sum = |left: &[[u8; 4]], right: &[[u8; 4]]| {
        let terms = left
            .iter()
            .zip(right)
            .map(|(a, b)| wide(f32::from_le_bytes(*a).into(), f32::from_le_bytes(*b).into()));
        terms.fold(0.0, |sum, term| sum + term)
    };
    let ((lefts, left_rest), (rights, right_rest)) =
        (left.as_chunks::<LANES>(), right.as_chunks::<LANES>());
    let mut lanes = [0.0_f32; LANES];
    for (a, b) in lefts.iter().zip(rights) {
        for (lane, sum) in lanes.iter_mut().enumerate() {
            *sum += term(f32::from_le_bytes(a[lane]), f32::from_le_bytes(b[lane]));
        }
    }
    let total: f32 = lanes.iter().sum();
    match (SUM_MIN..=f32::MAX).contains(&total.abs()) {
        true => f64::from(total) + wide_sum(left_rest, right_rest),
        false => wide_sum(left, right),
    }
}
