//! Reproducible random numbers.

/// A xorshift64* generator of reproducible, incompressible bytes.
#[derive(Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed gives the same bytes.
    pub const fn new(seed: u64) -> Self {
        // Xorshift never leaves a state of zero.
        Self(seed | 1)
    }

    /// Returns a number below `bound`.
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// Returns a uniformly distributed number in `0.0..1.0`.
    pub(crate) fn unit(&mut self) -> f64 {
        self.below(1 << 52) as f64 / (1_u64 << 52) as f64
    }

    const fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Fills `bytes` with random data.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        for chunk in bytes.chunks_mut(8) {
            let word = self.next_u64().to_le_bytes();
            chunk.copy_from_slice(&word[..chunk.len()]);
        }
    }
}
