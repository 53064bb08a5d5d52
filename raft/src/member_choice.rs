//! Finds the member that an operator means by a name or a node id. PURE.
//!
//! A name can be a number, and two members share a name during a replacement. A word that could mean several members
//! means none. `id=4` can mean only one, because no name contains `=`.

use std::fmt;

use raftlookupd_storage::registry::values::MemberId;

const ID_PREFIX: &str = "id=";

/// A word that could mean several members. Its text says how to name each of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguousMember {
    word: String,
    candidates: Vec<(MemberId, String)>,
}

impl fmt::Display for AmbiguousMember {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let candidates = self.candidates.iter();
        let choices = Vec::from_iter(
            candidates.map(|(id, name)| format!("{ID_PREFIX}{id} for the member named {name}")),
        );
        write!(
            formatter,
            "{} could mean several members, so nothing was changed: write {}",
            self.word,
            choices.join(", or ")
        )
    }
}

impl std::error::Error for AmbiguousMember {}

/// Returns the id of the member that a word means, if any. `members` has the id and the name of each.
///
/// # Errors
/// If the word could mean several members.
pub fn find_member_id(
    members: &[(MemberId, &str)],
    word: &str,
) -> Result<Option<MemberId>, AmbiguousMember> {
    let as_id = parse_id(word);
    let matching = members
        .iter()
        .filter(|(id, name)| *name == word || Some(*id) == as_id);
    let candidates = Vec::from_iter(matching.map(|(id, name)| (*id, name.to_string())));
    match candidates[..] {
        [] => Ok(None),
        [(id, _)] => Ok(Some(id)),
        _ => Err(AmbiguousMember {
            word: word.into(),
            candidates,
        }),
    }
}

/// The word that means only the member with this id.
pub fn member_id_word(id: MemberId) -> String {
    format!("{ID_PREFIX}{id}")
}

fn parse_id(word: &str) -> Option<MemberId> {
    word.strip_prefix(ID_PREFIX).unwrap_or(word).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERS: [(MemberId, &str); 7] = [
        (1, "0"),
        (2, "1"),
        (3, "01"),
        (4, "4"),
        (5, "b"),
        (6, "b"),
        (7, "bb"),
    ];

    #[test]
    fn a_word_means_a_member_only_if_it_can_mean_no_other() {
        for (word, id) in [
            ("0", 1),
            ("2", 2),
            ("4", 4),
            ("5", 5),
            ("bb", 7),
            ("id=1", 1),
            ("001", 1),
        ] {
            assert_eq!(find_member_id(&MEMBERS, word), Ok(Some(id)), "{word}");
        }
        for word in ["c", "8", "", "-1", "id=", "id=0", "id=b"] {
            assert_eq!(find_member_id(&MEMBERS, word), Ok(None), "{word}");
        }
        for (word, advice) in [
            (
                "1",
                "write id=1 for the member named 0, or id=2 for the member named 1",
            ),
            (
                "b",
                "write id=5 for the member named b, or id=6 for the member named b",
            ),
        ] {
            let message = find_member_id(&MEMBERS, word).unwrap_err().to_string();
            assert!(message.ends_with(advice), "{message}");
        }
    }

    #[test]
    fn a_word_that_is_repeated_after_its_members_removal_means_nobody() {
        for (id, name) in MEMBERS {
            let others = Vec::from_iter(MEMBERS.into_iter().filter(|(other, _)| *other != id));
            for word in [member_id_word(id), id.to_string(), name.into()] {
                match find_member_id(&MEMBERS, &word) {
                    Ok(found) => {
                        assert_eq!(found, Some(id), "{word}");
                        assert_eq!(find_member_id(&others, &word), Ok(None), "{word}");
                    }
                    Err(_) => assert!(["1", "01", "b"].contains(&&*word), "{word}"),
                }
            }
        }
    }
}
