//! Escapes untrusted text before it is shown in a terminal or written to a log. PURE.
//!
//! nsqds choose their host names and versions, and HTTP clients their query parameters. Unescaped, such text could
//! forge a log line, control the terminal, or make one address look like another.

use std::borrow::Cow;

/// The maximum length of an escaped character: `\u{e007f}`.
pub(crate) const MAX_ESCAPE_LEN: usize = 9;

/// Whether a character is a control character, breaks the line, reorders the text around it, or is invisible.
pub(crate) fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Replaces the characters that [need it](needs_escape) by escapes such as `\n` and `\u{202e}`. Escaping a text
/// twice does not change it further.
pub(crate) fn escape(text: &str) -> Cow<'_, str> {
    // Printable ASCII is skipped without decoding it, because every line of the log passes here.
    let is_unusual = |byte: u8| !matches!(byte, b' '..=b'~');
    let rest = text.bytes().position(is_unusual).map(|at| &text[at..]);
    if !rest.is_some_and(|rest| rest.contains(needs_escape)) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + MAX_ESCAPE_LEN);
    for c in text.chars() {
        if needs_escape(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_characters_that_could_mislead_are_escaped() {
        for (text, expected) in [
            ("bücher \"注文\" \\ שלום", "bücher \"注文\" \\ שלום"),
            ("a ~\u{7f}", r"a ~\u{7f}"),
            ("5\u{b5}s\u{85}\u{ad}", "5\u{b5}s\\u{85}\\u{ad}"),
            ("a\r\nb\tc", r"a\r\nb\tc"),
            ("\u{1b}[2J\u{7f}\u{9b}", r"\u{1b}[2J\u{7f}\u{9b}"),
            ("h\u{202e}1\u{2066}\u{200f}", r"h\u{202e}1\u{2066}\u{200f}"),
            (
                "a\u{2028}b\u{200b}\u{e0041}",
                r"a\u{2028}b\u{200b}\u{e0041}",
            ),
        ] {
            // Printable ASCII around the text is skipped, and stays as it is.
            for padding in (0..=32).map(|length| "x".repeat(length)) {
                let [text, expected] = [text, expected].map(|it| [&padding, it, &padding].concat());
                assert_eq!(escape(&text), expected);
                assert_eq!(escape(&expected), expected);
            }
        }
    }
}
