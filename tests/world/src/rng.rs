//! The simulator's only source of randomness: xoshiro256** seeded with splitmix64, both implemented
//! from the descriptions by Blackman and Vigna (<https://prng.di.unimi.it>).

/// A small, fast random number generator that is not cryptographically secure.
#[derive(Clone, Debug)]
pub struct Rng {
    state: [u64; 4],
}

impl Rng {
    /// Creates a generator from any seed, including zero.
    pub fn new(seed: u64) -> Self {
        let mut seed = seed;
        Self {
            state: std::array::from_fn(|_| {
                seed = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
                scramble(seed)
            }),
        }
    }

    /// The next 64 bits.
    pub const fn word(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let result = b.wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let c = c ^ a;
        let d = d ^ b;
        self.state = [a ^ d, b ^ c, c ^ (b << 17), d.rotate_left(45)];
        result
    }

    /// A number in `0..bound`; `bound` is at least 1. The bias, below 2⁻³² for small bounds, does
    /// not matter here.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "an empty range has no numbers");
        let wide = u128::from(self.word()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the upper half of a 128-bit product")
    }

    /// A number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "{low}..={high} is empty");
        match (high - low).checked_add(1) {
            Some(bound) => low + self.below(bound),
            None => self.word(),
        }
    }

    /// An index into something of `count` elements, at least 1.
    pub fn index(&mut self, count: usize) -> usize {
        usize::try_from(self.below(count as u64)).expect("below a usize")
    }

    /// Returns true with a probability of `per_mille` in 1,000.
    pub fn chance_per_mille(&mut self, per_mille: u32) -> bool {
        // A zero probability draws no number, so adding a fault type never changes the traces of
        // runs without it.
        per_mille > 0 && self.below(1000) < u64::from(per_mille)
    }

    /// Derives an independent generator, so that draws in one component do not shift another's.
    #[must_use]
    pub fn fork(&mut self) -> Self {
        Self::new(self.word())
    }
}

/// The output function of splitmix64: spreads every bit of `value` over all bits of the result.
pub(crate) const fn scramble(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_words_and_others_do_not() {
        let words = |seed| {
            let mut rng = Rng::new(seed);
            [rng.word(), rng.word(), rng.word()]
        };
        assert_eq!(words(7), words(7));
        assert_ne!(words(7), words(8));
    }

    #[test]
    fn below_reaches_every_number_and_no_other() {
        let mut rng = Rng::new(1);
        let mut seen = [0_u32; 5];
        for _ in 0..1000 {
            seen[rng.index(5)] += 1;
        }
        assert!(seen.iter().all(|&count| count > 150), "{seen:?}");
    }
}
