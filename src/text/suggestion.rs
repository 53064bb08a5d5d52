//! Suggests a known word for a misspelt one. PURE.

/// How many typing errors a suggestion may correct.
const MAX_EDIT_DISTANCE: usize = 2;

/// Longer words cannot be close to a known one, and the cost of a comparison grows with their length.
const MAX_WORD_CHARS: usize = 32;

/// Returns the closest known word, if any is close: one that begins with this word, or that differs
/// by at most two missing, surplus, changed or swapped characters. Ignores case.
pub(crate) fn closest_match<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let word: String = word
        .chars()
        .take(MAX_WORD_CHARS)
        .flat_map(char::to_lowercase)
        .collect();
    known
        .into_iter()
        .filter_map(|candidate| {
            if word.chars().count() > 1 && candidate.starts_with(&word) {
                return Some((0, candidate));
            }
            // Allow fewer errors in short words; otherwise every word would be close.
            let limit = MAX_EDIT_DISTANCE.min(candidate.chars().count().saturating_sub(1) / 2);
            let distance = strsim::osa_distance(&word, candidate);
            (distance <= limit).then_some((distance, candidate))
        })
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_close_words_are_suggested() {
        let known = ["dev", "import", "diff", "help"];
        for (word, expected) in [
            ("dev", Some("dev")),
            ("DEV", Some("dev")),
            ("edv", Some("dev")),
            ("de", Some("dev")),
            ("d", None),
            ("abc", None),
            ("dif", Some("diff")),
            ("imprt", Some("import")),
            ("imported", Some("import")),
            ("importing", None),
            ("hepl", Some("help")),
            ("", None),
            (&"help".repeat(1000), None),
        ] {
            assert_eq!(closest_match(word, known), expected, "{word}");
        }
    }
}
