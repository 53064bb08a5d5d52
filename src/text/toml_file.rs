//! Explains the syntax errors in TOML files. PURE.
//!
//! The parser's messages name what it expected, not what is wrong: for a word without quotes, it expects a number. So
//! common mistakes are recognized from the line that the parser rejects. A wrong hint is worse than none, so the
//! parser's message is kept wherever that line is ambiguous.

use crate::text::secret_path::{is_secret_setting, looks_like_path};

/// Longer values are not repeated in messages.
const MAX_SHOWN_VALUE_BYTES: usize = 60;

/// Explains a line that the parser has rejected, if it is a code fence.
pub(crate) fn explain_code_fence(line: &str) -> Option<String> {
    let is_fence = ["```", "~~~"]
        .iter()
        .any(|fence| line.trim_start().starts_with(fence));
    is_fence.then(|| "it is a Markdown code fence, which was copied with the text: remove this line, and the other fence".into())
}

/// Explains an error of the parser on one line, with the line number and the key.
pub(crate) fn explain_error(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start);
    let number = line_number_at(text.as_bytes(), start);
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let (key, value) = match line.split_once('=') {
        Some((key, value)) if is_key(key.trim()) && !is_base64(line) => {
            (Some(key.trim()), value.trim())
        }
        _ => (None, ""),
    };
    let may_quote = !key.is_some_and(is_secret_setting) || looks_like_path(value);
    let hint = explain_without_quoting(text, start).or_else(|| {
        if find_unclosed_list(text.get(..start)?).is_some() {
            return None;
        }
        explain_bad_quotes(value, may_quote)
            .or_else(|| explain_unquoted_value(key?, value, may_quote))
            .or_else(|| explain_foreign_syntax(line))
    });
    let reason = hint.unwrap_or_else(|| error.message().replace('\n', " "));
    match key {
        Some(key) => format!("line {number}, {key}: {reason}"),
        None => format!("line {number}: {reason}"),
    }
}

/// Explains the mistakes at this position that can be named without quoting the text, which may contain a secret.
pub(crate) fn explain_without_quoting(text: &str, position: usize) -> Option<String> {
    let before = text.get(..position)?;
    let line_start = before.rfind('\n').map_or(0, |end| end + 1);
    let line = text.get(line_start..)?.lines().next().unwrap_or_default();
    explain_code_fence(line)
        .or_else(|| explain_odd_character(line))
        .or_else(|| match find_unclosed_list(before) {
            Some(list_start) => explain_list_error(text, list_start, line_start, position),
            None => explain_other_format(line),
        })
}

/// Explains a line of JSON or YAML, in which other registries take their configuration.
fn explain_other_format(line: &str) -> Option<String> {
    let line = line.trim();
    let has_yaml_key = line
        .split_once(':')
        .is_some_and(|(key, value)| is_key(key) && (value.is_empty() || value.starts_with(' ')));
    let is_yaml = has_yaml_key || line.starts_with("- ");
    let format = detect_document_start(line).or(is_yaml.then_some("YAML"))?;
    Some(format!(
        "it looks like {format}, but TOML is expected: write KEY = VALUE"
    ))
}

/// Recognizes the first line of a JSON or YAML document. Templates also begin with a brace, and PEM files with dashes.
fn detect_document_start(line: &str) -> Option<&'static str> {
    match line.strip_prefix('{').map(str::trim_start) {
        Some(rest) => (rest.is_empty() || rest.starts_with('"')).then_some("JSON"),
        None => (line == "---" || line.starts_with("%YAML")).then_some("YAML"),
    }
}

/// Explains what surrounds a secret or a token that was refused. Does not quote the text.
pub(crate) fn explain_wrapped_secret(text: &str) -> Option<String> {
    text.lines().zip(1..).find_map(|(line, number)| {
        let reason = explain_code_fence(line).or_else(|| {
            let format = detect_document_start(line.trim())?;
            Some(format!(
                "it looks like {format}, but the value must stand alone"
            ))
        })?;
        Some(format!("line {number}: {reason}"))
    })
}

/// The number of the line that has this byte.
fn line_number_at(content: &[u8], position: usize) -> usize {
    let before = content.iter().take(position);
    before.filter(|byte| **byte == b'\n').count() + 1
}

fn is_key(text: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
    !text.is_empty() && text.chars().all(is_valid)
}

/// Whether a line may be a secret in Base64, whose padding would make it a key.
fn is_base64(line: &str) -> bool {
    let data = line.trim().trim_end_matches('=');
    data.chars().all(|c| c.is_ascii_alphanumeric()) && !looks_like_path(data)
}

/// The characters outside of quotes and comments, with their positions.
fn unquoted_chars(text: &str) -> impl Iterator<Item = (usize, char)> {
    // The character that ends the current string or comment.
    let mut end = None;
    let mut is_escaped = false;
    text.char_indices().filter(move |&(_, c)| {
        let was_outside = end.is_none();
        end = match end {
            Some(end) if (c == end && !is_escaped) || c == '\n' => None,
            None if matches!(c, '"' | '\'') => Some(c),
            None if c == '#' => Some('\n'),
            unchanged => unchanged,
        };
        is_escaped = end == Some('"') && c == '\\' && !is_escaped;
        was_outside && end.is_none()
    })
}

/// The position of the bracket that opens a list, if the text ends within one.
fn find_unclosed_list(text: &str) -> Option<usize> {
    let mut open = Vec::new();
    let mut previous = '\n';
    for (position, c) in unquoted_chars(text).filter(|(_, c)| !matches!(c, ' ' | '\t')) {
        match c {
            // Other brackets begin the header of a table.
            '[' if previous == '=' || !open.is_empty() => open.push(position),
            ']' => drop(open.pop()),
            _ => {}
        }
        previous = c;
    }
    open.pop()
}

/// Explains a mistake at `position`, within the list that begins at `list_start`.
fn explain_list_error(
    text: &str,
    list_start: usize,
    line_start: usize,
    position: usize,
) -> Option<String> {
    let rest = text.get(position..)?;
    let line = text.get(line_start..)?.lines().next().unwrap_or_default();
    let is_next_key = line_start > list_start
        && !line.contains('{')
        && unquoted_chars(line).any(|(_, c)| c == '=');
    if is_next_key || rest.trim().is_empty() {
        let first = line_number_at(text.as_bytes(), list_start);
        return Some(format!(
            "the list that begins in line {first} has no closing bracket, ]"
        ));
    }
    let is_separator = |c: char| c.is_whitespace() || "[],#\"'".contains(c);
    let word_start = text
        .get(..position)?
        .trim_end_matches(|c| !is_separator(c))
        .len();
    let is_after_quote = text.get(..word_start)?.ends_with(['"', '\'']);
    let word = text.get(word_start..)?.split(is_separator).next()?;
    let is_word = !is_after_quote && word.starts_with(|c: char| c.is_ascii_alphanumeric());
    is_word.then(|| "each string in a list must be in quotes".into())
}

/// Names the first character outside of quotes and comments that is NUL or not ASCII. Such text looks right in an
/// editor, and was mostly copied from a web page or a word processor.
pub(crate) fn explain_odd_character(line: &str) -> Option<String> {
    let (_, odd) = unquoted_chars(line).find(|(_, c)| !c.is_ascii() || *c == '\0')?;
    Some(explain_character(odd))
}

fn explain_character(c: char) -> String {
    let code = u32::from(c);
    match c {
        '\0' => "it has a NUL character, as text in UTF-16 does: save the file as UTF-8".into(),
        '\u{a0}' => "it has a no-break space (U+00A0): write a normal space".into(),
        '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}' => {
            format!("it has a curly quote, {c}: write a straight one, \"")
        }
        c if c.is_whitespace() => {
            format!("it has an unusual space (U+{code:04X}): write a normal one")
        }
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
            format!("it has an invisible character (U+{code:04X}): remove it")
        }
        c => format!("it has the character {c:?} (U+{code:04X}) outside of quotes"),
    }
}

/// Explains a string that lacks its closing quote, or has something after it.
fn explain_bad_quotes(value: &str, may_quote: bool) -> Option<String> {
    let quote = value.chars().next().filter(|c| matches!(c, '"' | '\''))?;
    let text = value.strip_prefix(quote)?;
    if text.contains('\\') {
        return None;
    }
    let Some((_, rest)) = text.split_once(quote) else {
        return Some(format!("its value has no closing quote, {quote}"));
    };
    let rest = rest.trim_start();
    if rest.trim_start_matches([',', ' ']).starts_with(['"', '\'']) {
        return rest
            .starts_with(',')
            .then(|| "several values need brackets, as in [\"a\", \"b\"]".into());
    }
    let is_short =
        !rest.is_empty() && rest.len() <= MAX_SHOWN_VALUE_BYTES && !rest.starts_with('#');
    (is_short && may_quote).then(|| format!("remove {rest:?} after its value"))
}

/// Explains a string without quotes, or a value in the syntax of another format.
fn explain_unquoted_value(key: &str, value: &str, may_quote: bool) -> Option<String> {
    let value = value.split(" #").next().unwrap_or_default().trim_end();
    let lower = value.to_lowercase();
    if matches!(lower.as_str(), "true" | "false") && lower != value {
        return Some(format!("write {lower} in lowercase"));
    }
    if value.contains(',') && value.chars().all(|c| c.is_ascii_digit() || c == ',') {
        return Some("write the number without commas".into());
    }
    if value.is_empty() {
        return Some("it has no value: write one after the =, or remove the line".into());
    }
    let is_valid = format!("value = {value}").parse::<toml::Table>().is_ok();
    if is_valid || value.starts_with(['"', '\'', '[', '{']) {
        return None;
    }
    // Quotes would make a variable that was not filled in valid.
    if value.contains(['$', '{']) {
        return None;
    }
    if value.contains(',') {
        // Whether the key takes a list is not known here.
        return Some("its value must be in quotes, or be a list as in [\"a\", \"b\"]".into());
    }
    let shown = if may_quote && value.len() <= MAX_SHOWN_VALUE_BYTES && !value.contains(['"', '\\'])
    {
        value
    } else {
        "..."
    };
    Some(format!("its value must be in quotes: {key} = \"{shown}\""))
}

/// Explains a line in the syntax of another file format.
fn explain_foreign_syntax(line: &str) -> Option<String> {
    let line = line.trim_start();
    if line.starts_with([';', '/']) {
        return Some("a comment begins with #".into());
    }
    let is_setting = !line.is_empty() && !line.contains('=') && !line.starts_with('[');
    is_setting.then(|| "a line must have the form KEY = VALUE".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_in_place_of_a_path_is_not_quoted() {
        let secret = "k3Zq8Jw1xYb0Tn5uVc7dRe2mHs9LpAo4iGf6KzWE=";
        let explain = |text: &str| explain_error(text, &text.parse::<toml::Table>().unwrap_err());
        for before in ["cluster_secret_file = ", "secret = ", "tls_key = 'a'", ""] {
            let error = explain(&format!("{before}{secret}"));
            assert!(
                error.starts_with("line 1") && !error.contains("k3Zq"),
                "{error}"
            );
        }
        assert!(explain("tls_key = /etc/a.key").ends_with("tls_key = \"/etc/a.key\""));
    }

    #[test]
    fn common_mistakes_are_explained() {
        let fence = "it is a Markdown code fence, which was copied with the text: remove this line, and the other fence";
        for (text, expected) in [
            (
                "log_level = info",
                "line 1, log_level: its value must be in quotes: log_level = \"info\"",
            ),
            (
                "# all\ntcp_address = 0.0.0.0:4160 # all\n",
                "line 2, tcp_address: its value must be in quotes: tcp_address = \"0.0.0.0:4160\"",
            ),
            (
                "tcp_address =\u{a0}':1'",
                "line 1, tcp_address: it has a no-break space (U+00A0): write a normal space",
            ),
            (
                "log_level = \u{201c}info\u{201d}",
                "line 1, log_level: it has a curly quote, \u{201c}: write a straight one, \"",
            ),
            (
                "name\u{200b} = 'a'",
                "line 1: it has an invisible character (U+200B): remove it",
            ),
            (
                "name \u{ff1d} 'a'",
                "line 1: it has the character '\u{ff1d}' (U+FF1D) outside of quotes",
            ),
            (
                "name =",
                "line 1, name: it has no value: write one after the =, or remove the line",
            ),
            (
                "a = 1\nb\0 \0=\0 \x002\0",
                "line 2: it has a NUL character, as text in UTF-16 does: save the file as UTF-8",
            ),
            ("; a comment", "line 1: a comment begins with #"),
            ("name 'a'", "line 1: a line must have the form KEY = VALUE"),
            (
                "name = 'a', # one",
                "line 1, name: remove \", # one\" after its value",
            ),
            (
                "name = \"a",
                "line 1, name: its value has no closing quote, \"",
            ),
            ("verbose = True", "line 1, verbose: write true in lowercase"),
            (
                "snapshot_count = 10,000",
                "line 1, snapshot_count: write the number without commas",
            ),
            (
                "a = [true_name]",
                "line 1, a: each string in a list must be in quotes",
            ),
            (
                "a = [\n  'b', # [\n  c,\n]",
                "line 3: each string in a list must be in quotes",
            ),
            (
                "a = ['b'\nc = []",
                "line 2, c: the list that begins in line 1 has no closing bracket, ]",
            ),
            (
                "a = 'b', 'c'",
                "line 1, a: several values need brackets, as in [\"a\", \"b\"]",
            ),
            (
                "a = b, c",
                "line 1, a: its value must be in quotes, or be a list as in [\"a\", \"b\"]",
            ),
            ("a = 1\na = 2", "line 2, a: duplicate key"),
            ("```toml\na = 1\n```", &format!("line 1: {fence}")),
            ("a = 1\n  ~~~\n", &format!("line 2: {fence}")),
        ] {
            let error = text.parse::<toml::Table>().unwrap_err();
            assert_eq!(explain_error(text, &error), expected, "{text}");
        }
    }

    #[test]
    fn json_and_yaml_are_named_without_quoting_them() {
        for (text, format) in [
            ("{\n  \"name\": \"a\"\n}", Some("JSON")),
            ("# generated\n {\"name\": \"a=b\"}", Some("JSON")),
            ("---\nname: a", Some("YAML")),
            ("name: a", Some("YAML")),
            ("tokens:\n  ci: a", Some("YAML")),
            ("- a", Some("YAML")),
            ("{{ name }}", None),
            ("{% if quiet %}", None),
            ("{# note #}", None),
            ("-----BEGIN PRIVATE KEY-----", None),
            ("--------", None),
            ("127.0.0.1:4160", None),
            ("https://host", None),
            ("orders:eu = []", None),
            ("a = host:4162", None),
            ("a = [\n  host:4162,\n]", None),
            ("a = [\n  {b},\n]", None),
        ] {
            let error = text.parse::<toml::Table>().unwrap_err();
            let hint =
                explain_without_quoting(text, error.span().unwrap().start).unwrap_or_default();
            assert_eq!(
                ["JSON", "YAML"].into_iter().find(|it| hint.contains(it)),
                format,
                "{text}"
            );
        }
    }

    #[test]
    fn only_a_secret_that_is_wrapped_is_explained() {
        for (text, expected) in [
            ("{\"secret\":\"s3\"}", "JSON"),
            ("{\n  \"secret\": \"s3\"\n}", "JSON"),
            ("---\ns3", "YAML"),
            ("```s3```", "code fence"),
        ] {
            let reason = explain_wrapped_secret(text).unwrap();
            assert!(
                reason.contains(expected) && !reason.contains("s3"),
                "{reason}"
            );
        }
        for secret in [
            "s3",
            "{s3",
            "a:s3",
            "---s3",
            "word: s3",
            "{{ s3 }}",
            "-----BEGIN KEY-----",
            "two words\nmore words",
        ] {
            assert_eq!(explain_wrapped_secret(secret), None);
        }
    }

    #[test]
    fn other_errors_keep_the_parsers_message() {
        for text in [
            "a = [\n'b'\n'c'\n]",
            "a = ['b';'c']",
            "[a",
            "a = ${NAME}",
            "a = \"\\x\"",
            "",
            "=",
        ] {
            if let Err(error) = text.parse::<toml::Table>() {
                let message = explain_error(text, &error);
                assert!(
                    message.contains(error.message().lines().next().unwrap()),
                    "{message}"
                );
            }
        }
    }
}
