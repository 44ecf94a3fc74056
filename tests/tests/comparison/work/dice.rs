//! Seeded choices.

use std::collections::HashMap;

use rand::{
    RngExt as _, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};

pub(crate) struct Dice {
    random: StdRng,
    /// For each dimension, the positions of the values that have not been dealt yet.
    decks: HashMap<&'static str, Vec<usize>>,
}

impl Dice {
    /// The name gives each site other work.
    pub(crate) fn new(seed: u64, name: &str) -> Self {
        let seed = name.bytes().fold(seed, |seed, byte| seed.rotate_left(7) ^ u64::from(byte));
        Self { random: StdRng::seed_from_u64(seed), decks: HashMap::new() }
    }

    /// Deals the values of a dimension like shuffled cards, so that each occurs before any repeats.
    pub(crate) fn deal<T: Clone>(&mut self, dimension: &'static str, values: &[T]) -> T {
        let deck = self.decks.entry(dimension).or_default();
        if deck.is_empty() {
            deck.extend(0..values.len());
            deck.shuffle(&mut self.random);
        }
        values[deck.pop().unwrap()].clone()
    }

    pub(crate) fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values.choose(&mut self.random).unwrap().clone()
    }

    pub(crate) fn one_in(&mut self, count: u32) -> bool {
        self.random.random_ratio(1, count)
    }
}
