//! The distribution of the keys that clients access.

use rand::Rng;
use serde::Serialize;

const SKEW: f64 = 0.99;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum KeyDistribution {
    Uniform,
    Zipf,
}

#[derive(Clone, Copy)]
pub(super) struct KeySampler {
    distribution: KeyDistribution,
    rows: u64,
    /// The sum of all weights.
    zeta: f64,
}

impl KeySampler {
    pub(super) fn new(distribution: KeyDistribution, rows: u64) -> Self {
        Self { distribution, rows, zeta: (1..=rows).map(|rank| (rank as f64).powf(-SKEW)).sum() }
    }

    /// Draws a key. Zipf ranks use the approximation of Gray et al. (1994).
    pub(super) fn key(&self, rng: &mut impl Rng) -> u64 {
        if self.distribution == KeyDistribution::Uniform {
            return rng.random_range(0..self.rows);
        }
        let rows = self.rows as f64;
        let first_two = 1.0 + 0.5_f64.powf(SKEW);
        let drawn = rng.random::<f64>();
        if drawn * self.zeta < first_two {
            return u64::from(drawn * self.zeta >= 1.0);
        }
        let eta = (1.0 - (2.0 / rows).powf(1.0 - SKEW)) / (1.0 - first_two / self.zeta);
        ((rows * (eta * drawn - eta + 1.0).powf(1.0 / (1.0 - SKEW))) as u64).min(self.rows - 1)
    }
}
