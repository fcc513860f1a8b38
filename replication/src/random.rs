//! A seeded pseudorandom generator (SplitMix64). All randomness in the broker derives from one
//! seed.
//!
//! Use it for ids, jitter and random choices. It is not suitable for secrets.

/// A seeded generator.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator whose sequence is fully determined by `seed`.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next 64 random bits.
    pub const fn u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns the next 32 random bits.
    pub fn u32(&mut self) -> u32 {
        (self.u64() >> 32) as u32
    }

    /// Returns a random (version 4) UUID that Kafka does not reserve.
    ///
    /// Like Kafka, it skips ids whose text starts with a dash, because tools would parse them as
    /// options.
    pub fn uuid(&mut self) -> millrace_wire::Uuid {
        loop {
            let bits = u128::from(self.u64()) << 64 | u128::from(self.u64());
            // These bits hold the version and the variant (RFC 9562).
            let bits = bits & !(0xf << 76) | (0x4 << 76);
            let bits = bits & !(0x3 << 62) | (0x2 << 62);
            let id = millrace_wire::Uuid(bits);
            if !id.to_string().starts_with('-') {
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_ids_and_they_are_version_4() {
        let mut a = Random::new(7);
        let mut b = Random::new(7);
        for _ in 0..100 {
            let id = a.uuid();
            assert_eq!(id, b.uuid());
            assert_eq!((id.0 >> 76) & 0xf, 4);
            assert_eq!((id.0 >> 62) & 0x3, 2);
        }
    }
}
