//! Suggests the known name that a misspelled one was probably meant to be.

/// Returns the known name with the smallest edit distance from `name`, provided that the distance is
/// at most two or at most a quarter of the name's length.
pub fn nearest<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let limit = (name.len() / 4).max(2);
    candidates
        .filter(|candidate| candidate.len().abs_diff(name.len()) <= limit)
        .map(|candidate| (strsim::levenshtein(name, candidate), candidate))
        .min()
        .filter(|(edits, _)| *edits <= limit)
        .map(|(_, candidate)| candidate)
}

/// Returns the known name that `name` can only be a misspelling of. Apart from case and punctuation,
/// one character may be wrong, lost, added or swapped, or two in a long name.
pub fn misspelled<'a>(name: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const LONG_NAME_CHARS: usize = 12;
    let normalize = |text: &str| -> String {
        text.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect()
    };

    let typed = normalize(name);
    let limit = if typed.len() < LONG_NAME_CHARS { 1 } else { 2 };
    candidates
        .map(|candidate| (normalize(candidate), candidate))
        .filter(|(known, _)| known.len().abs_diff(typed.len()) <= limit)
        .map(|(known, candidate)| (strsim::osa_distance(&typed, &known), candidate))
        .min()
        .filter(|(edits, _)| *edits <= limit)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_gets_a_suggestion_and_an_unrelated_name_does_not() {
        let candidates = ["log.retention.hours", "log.retention.ms", "num.partitions"];
        for (typo, expected) in [
            ("log.retention.hour", Some("log.retention.hours")),
            ("num.partition", Some("num.partitions")),
            ("num_partitions", Some("num.partitions")),
            ("something.else", None),
        ] {
            assert_eq!(nearest(typo, candidates.into_iter()), expected, "{typo}");
        }
    }
}
