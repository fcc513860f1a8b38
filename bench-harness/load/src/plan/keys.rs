//! Generates record keys with a configurable skew.

use std::str::FromStr;

use crate::rng::Rng;

/// The distribution of keys.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Keys {
    /// The number of distinct keys, or 0 for records without keys.
    pub count: u64,
    /// The Zipf exponent: key number k is used k^-skew times as often as the first. 0 is uniform.
    pub skew: f64,
}

impl FromStr for Keys {
    type Err = String;

    /// `COUNT` or `COUNT:SKEW`.
    fn from_str(text: &str) -> Result<Self, String> {
        let (count, skew) = text.split_once(':').unwrap_or((text, "0"));
        let count = count.parse().map_err(|_| format!("invalid key count {count}"))?;
        let skew: f64 = skew.parse().map_err(|_| format!("invalid Zipf exponent {skew}"))?;
        if (0.0..=10.0).contains(&skew) {
            Ok(Self { count, skew })
        } else {
            Err(format!("the Zipf exponent must be between 0 and 10, got {skew}"))
        }
    }
}

impl Keys {
    /// Draws a key number, counted from 0. Returns `None` if records have no keys.
    pub fn draw(&self, rng: &mut Rng) -> Option<u64> {
        if self.count == 0 {
            return None;
        }
        if self.skew == 0.0 {
            return Some(rng.below(self.count));
        }
        Some(self.quantile(rng.unit()).min(self.count - 1))
    }

    /// Returns the key below which `share` of all uses lie, by the continuous form of Zipf's law.
    #[allow(clippy::cast_possible_truncation, reason = "below the number of keys")]
    fn quantile(&self, share: f64) -> u64 {
        let count = self.count as f64 + 1.0;
        // The general formula would divide by zero at an exponent of 1.
        let rank = if (self.skew - 1.0).abs() < 1e-9 {
            count.powf(share)
        } else {
            let rest = 1.0 - self.skew;
            ((count.powf(rest) - 1.0) * share + 1.0).powf(1.0 / rest)
        };
        (rank - 1.0) as u64
    }
}

/// Writes a key as a short text, as applications commonly use.
pub fn key_text(number: u64, into: &mut Vec<u8>) {
    use std::io::Write as _;
    into.clear();
    // Writing to memory does not fail.
    let _written = write!(into, "key-{number:08x}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skewed_keys_follow_zipfs_law() {
        let mut rng = Rng::new(3);
        let keys: Keys = "1000:1".parse().unwrap();
        let mut uses = vec![0_u32; 1000];
        for _ in 0..200_000 {
            uses[usize::try_from(keys.draw(&mut rng).unwrap()).unwrap()] += 1;
        }

        // The first key has ln(2)/ln(1001) of all uses, and the first hundred ln(101)/ln(1001).
        let first = f64::from(uses[0]) / 200_000.0;
        let hundred = f64::from(uses[..100].iter().sum::<u32>()) / 200_000.0;
        assert!((0.09..0.11).contains(&first), "{first}");
        assert!((0.65..0.69).contains(&hundred), "{hundred}");

        let even: Keys = "10".parse().unwrap();
        assert!((0..1000).all(|_| even.draw(&mut rng).is_some_and(|key| key < 10)));
        assert_eq!(Keys { count: 0, skew: 0.0 }.draw(&mut rng), None);
        assert!("10:x".parse::<Keys>().is_err() && "10:-1".parse::<Keys>().is_err());
    }
}
