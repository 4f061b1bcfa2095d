//! Which keys clients ask for.

use rand::Rng;
use serde::Serialize;

const SKEW: f64 = 0.99;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Spread {
    Uniform,
    Zipf,
}

#[derive(Clone, Copy)]
pub(super) struct KeyDraw {
    spread: Spread,
    rows: u64,
    /// The sum of all weights.
    zeta: f64,
}

impl KeyDraw {
    pub(super) fn new(spread: Spread, rows: u64) -> Self {
        Self { spread, rows, zeta: (1..=rows).map(|rank| (rank as f64).powf(-SKEW)).sum() }
    }

    /// Zipf's ranks by the approximation of Gray and others (1994).
    pub(super) fn key(&self, chance: &mut impl Rng) -> u64 {
        if self.spread == Spread::Uniform {
            return chance.random_range(0..self.rows);
        }
        let (rows, first_two, drawn) = (self.rows as f64, 1.0 + 0.5_f64.powf(SKEW), chance.random::<f64>());
        if drawn * self.zeta < first_two {
            return u64::from(drawn * self.zeta >= 1.0);
        }
        let eta = (1.0 - (2.0 / rows).powf(1.0 - SKEW)) / (1.0 - first_two / self.zeta);
        ((rows * (eta * drawn - eta + 1.0).powf(1.0 / (1.0 - SKEW))) as u64).min(self.rows - 1)
    }
}
