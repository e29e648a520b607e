//! Repeated measurements of one quantity.

use serde::{Serialize, Serializer};

/// One value per round, in order, so that two series can be compared round by round.
#[derive(Debug, Clone, PartialEq)]
pub(in super::super) struct Spread(Vec<f64>);

impl Spread {
    /// Collects one value per round. Panics if `values` is empty.
    pub(in super::super) fn new(values: impl IntoIterator<Item = f64>) -> Spread {
        let values: Vec<f64> = values.into_iter().collect();
        assert!(!values.is_empty(), "a spread of at least one value");
        Spread(values)
    }

    pub(in super::super) fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    /// Returns the value that `share` of the values are below, interpolated between neighbors.
    pub(super) fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let position = share * (sorted.len() - 1) as f64;
        let (below, above) = (sorted[position as usize], sorted[position.ceil() as usize]);
        below + (above - below) * position.fract()
    }

    pub(in super::super) fn min(&self) -> f64 {
        self.0.iter().copied().fold(f64::INFINITY, f64::min)
    }

    pub(in super::super) fn max(&self) -> f64 {
        self.0.iter().copied().fold(f64::NEG_INFINITY, f64::max)
    }

    /// Multiplies every value by `by`.
    pub(in super::super) fn scaled(&self, by: f64) -> Spread {
        self.map(|value| value * by)
    }

    pub(in super::super) fn map(&self, with: impl Fn(f64) -> f64) -> Spread {
        Spread(self.0.iter().copied().map(with).collect())
    }

    /// Divides by `other`, round by round.
    pub(in super::super) fn divided_by(&self, other: &Spread) -> Spread {
        self.zip(other, |one, other| one / other)
    }

    /// Subtracts `other`, round by round.
    pub(in super::super) fn minus(&self, other: &Spread) -> Spread {
        self.zip(other, |one, other| one - other)
    }

    fn zip(&self, other: &Spread, with: fn(f64, f64) -> f64) -> Spread {
        Spread::new(self.0.iter().zip(&other.0).map(|(one, other)| with(*one, *other)))
    }
}

impl Serialize for Spread {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct SpreadJson<'a> {
            median: f64,
            min: f64,
            max: f64,
            rounds: &'a [f64],
        }
        let written = SpreadJson { median: self.median(), min: self.min(), max: self.max(), rounds: &self.0 };
        written.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!(Spread::new([3.0, 1.0, 2.0]).median(), 2.0);
        assert_eq!(Spread::new([4.0, 1.0, 2.0, 3.0]).median(), 2.5);
    }

    #[test]
    fn ratio_and_difference_are_per_round() {
        let (one, other) = (Spread::new([4.0, 9.0]), Spread::new([2.0, 3.0]));
        assert_eq!(one.divided_by(&other), Spread::new([2.0, 3.0]));
        assert_eq!(one.minus(&other), Spread::new([2.0, 6.0]));
        assert_eq!((one.min(), one.max()), (4.0, 9.0));
    }
}
