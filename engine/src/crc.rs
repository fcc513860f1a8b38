//! CRC-32C (Castagnoli, RFC 3720 appendix B.4), the checksum of batches and producer snapshots.
//!
//! `crc-fast` computes the checksums, and selects carry-less multiplication or the CRC instruction
//! at run time. This module adds [`replaced_prefix`], which updates a checksum after a prefix
//! changes without reading the remaining data.

use crc_fast::CrcAlgorithm::Crc32IsoHdlc;

/// The CRC-32C of `bytes`.
#[inline]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The CRC-32 of `bytes` (IEEE 802.3): the checksum of messages before format 2.
pub(crate) fn crc32(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iso_hdlc(bytes)
}

/// Combines the CRC-32s of two consecutive pieces. It is slow, and only used for large legacy
/// messages.
pub(crate) fn combine_crc32(front: u32, back: u32, back_bytes: u64) -> u32 {
    narrow(crc_fast::checksum_combine(Crc32IsoHdlc, front.into(), back.into(), back_bytes))
}

/// Combines the CRC-32Cs of two consecutive pieces. `back_bytes` is the second piece's length.
///
/// A checksum is a polynomial over GF(2) modulo P. Appending `n` bytes multiplies it by x^(8n). The
/// tables hold that power for each byte of `n`, so each non-zero byte costs one multiplication, at
/// most eight in total. The equivalent function in `crc-fast` squares matrices and takes 36 us per
/// call.
pub(crate) fn combine(front: u32, back: u32, back_bytes: u64) -> u32 {
    let mut shifted = front;
    for (table, digit) in POWERS.iter().zip(back_bytes.to_le_bytes()) {
        if digit != 0 {
            shifted = multiply(table[usize::from(digit)], shifted);
        }
    }
    shifted ^ back
}

/// Returns the CRC-32C of a message after its prefix changes from `old` to `new`.
///
/// - `whole` is the CRC-32C of `old` followed by the rest of the message.
/// - `old` and `new` must have equal lengths.
/// - `rest_bytes` is the length of the rest, which is not read.
///
/// Appending `n` bytes transforms a checksum by a linear function `shift(_, n)`, so
/// `crc(p ++ r) = shift(crc(p), n) ^ crc(r)`. The term `crc(r)` does not change, hence `crc(new ++
/// r) = crc(old ++ r) ^ shift(crc(old) ^ crc(new), n)`, and `combine(a, b, n)` is `shift(a, n) ^
/// b`.
pub(crate) fn replaced_prefix(whole: u32, old: &[u8], new: &[u8], rest_bytes: u64) -> u32 {
    assert_eq!(old.len(), new.len(), "a replaced prefix keeps its length");
    combine(crc32c(old) ^ crc32c(new), whole, rest_bytes)
}

/// Castagnoli's polynomial without its highest term; bit 31 is x^0, bit 0 is x^31.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// The polynomial x^0 in that bit order.
const ONE: u32 = 1 << 31;

/// `POWERS[k][d]` is x^(8 * d * 256^k) modulo P.
static POWERS: [[u32; 256]; 8] = powers();

/// Builds the tables whose entry `[k][d]` advances a CRC by `d * 256^k` zero bytes.
const fn powers() -> [[u32; 256]; 8] {
    let mut tables = [[0; 256]; 8];
    // Multiplying by x^8 advances by one byte.
    let mut step = ONE >> 8;
    let mut k = 0;
    while k < 8 {
        let mut power = ONE;
        let mut digit = 0;
        while digit < 256 {
            tables[k][digit] = power;
            power = multiply(power, step);
            digit += 1;
        }
        // After 256 steps the power is the next table's step.
        step = power;
        k += 1;
    }
    tables
}

/// The product of two polynomials modulo P.
const fn multiply(a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    let mut bit = 32;
    while bit > 0 {
        bit -= 1;
        // The mask is all ones if the bit is set, which avoids a data-dependent branch.
        product ^= b & 0_u32.wrapping_sub((a >> bit) & 1);
        // This multiplies `b` by x, modulo P.
        b = (b >> 1) ^ (POLYNOMIAL & 0_u32.wrapping_sub(b & 1));
    }
    product
}

/// Extracts a 32-bit checksum, which `crc-fast` returns in the low half of a `u64`.
fn narrow(wide: u64) -> u32 {
    u32::try_from(wide).expect("a 32-bit checksum fits 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Computes the checksum by its definition: bit by bit, with reflected polynomial 0x82f63b78.
    fn bitwise(bytes: &[u8]) -> u32 {
        let mut state = u32::MAX;
        for byte in bytes {
            state ^= u32::from(*byte);
            for _ in 0..8 {
                let low = state & 1;
                state = (state >> 1) ^ (0x82f6_3b78 * low);
            }
        }
        !state
    }

    #[test]
    fn the_vectors_of_rfc_3720_hold() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
        let rising: Vec<u8> = (0..32).collect();
        assert_eq!(crc32c(&rising), 0x46dd_794e);
        let falling: Vec<u8> = (0..32).rev().collect();
        assert_eq!(crc32c(&falling), 0x113f_db5c);
        assert_eq!(crc32c(&[]), 0);
    }

    // The optimized code paths depend on length and alignment. This covers every length over
    // several vector widths and every alignment within a cache line.
    #[test]
    fn every_length_and_alignment_agrees_with_the_definition() {
        let data: Vec<u8> =
            (0..4096_u32).flat_map(|i| i.wrapping_mul(2_654_435_761).to_be_bytes()).collect();
        for length in 0..1100 {
            let start = length % 64;
            let chunk = &data[start..start + length];
            assert_eq!(crc32c(chunk), bitwise(chunk), "length {length} at {start}");
        }
    }

    proptest! {
        #[test]
        fn long_pieces_agree_with_an_independent_crate(
            data in proptest::collection::vec(any::<u8>(), 0..70_000),
        ) {
            prop_assert_eq!(crc32c(&data), ::crc32c::crc32c(&data));
        }

        // For lengths too large to allocate, two shifts must equal one shift by their sum.
        #[test]
        fn combining_adds_up_at_any_length(
            front in any::<u32>(),
            lengths in any::<(u32, u64)>().prop_map(|(a, b)| (u64::from(a), b >> 1)),
        ) {
            prop_assert_eq!(
                combine(combine(front, 0, lengths.0), 0, lengths.1),
                combine(front, 0, lengths.0 + lengths.1)
            );
        }

        #[test]
        fn combining_equals_computing_again(
            front in proptest::collection::vec(any::<u8>(), 0..100),
            back in proptest::collection::vec(any::<u8>(), 0..5000),
        ) {
            let whole: Vec<u8> = front.iter().chain(&back).copied().collect();
            prop_assert_eq!(
                combine(crc32c(&front), crc32c(&back), back.len() as u64),
                crc32c(&whole)
            );
        }

        #[test]
        fn replacing_a_prefix_equals_computing_again(
            pairs in proptest::collection::vec(any::<(u8, u8)>(), 0..64),
            rest in proptest::collection::vec(any::<u8>(), 0..5000),
        ) {
            let (old, new): (Vec<u8>, Vec<u8>) = pairs.into_iter().unzip();
            let before: Vec<u8> = old.iter().chain(&rest).copied().collect();
            let after: Vec<u8> = new.iter().chain(&rest).copied().collect();
            prop_assert_eq!(
                replaced_prefix(crc32c(&before), &old, &new, rest.len() as u64),
                crc32c(&after)
            );
        }
    }
}
