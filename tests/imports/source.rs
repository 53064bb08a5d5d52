//! Removes comments, literals and tests from Rust source.

/// Removes comments, and the contents of string and character literals.
pub fn strip_comments_and_literals(source: &str) -> String {
    let mut code = String::new();
    let mut rest = source;
    while let Some(first) = rest.chars().next() {
        let skipped = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if rest.starts_with("r\"") || rest.starts_with("r#") {
            raw_string_len(rest)
        } else if first == '"' {
            quoted_len(rest, '"')
        } else if first == '\'' {
            char_literal_len(rest)
        } else {
            code.push(first);
            first.len_utf8()
        };
        rest = &rest[skipped..];
    }
    code
}

/// Returns the length of the raw string at the start; 1 if there is none.
fn raw_string_len(source: &str) -> usize {
    let hashes = source[1..].len() - source[1..].trim_start_matches('#').len();
    if !source[1 + hashes..].starts_with('"') {
        return 1;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let begin = hashes + 2;
    let found = source[begin..].find(&end);
    found.map_or(source.len(), |at| begin + at + end.len())
}

fn quoted_len(source: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, c) in source.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            c if c == quote => return at + 1,
            _ => {}
        }
    }
    source.len()
}

/// Distinguishes characters (`'x'`, `'\n'`) from lifetimes (`'a`), whose quote is removed.
fn char_literal_len(source: &str) -> usize {
    let mut following = source.chars().skip(1);
    match (following.next(), following.next()) {
        (Some('\\'), _) | (Some(_), Some('\'')) => quoted_len(source, '\''),
        _ => 1,
    }
}

/// Removes the items after `#[cfg(test)]`.
pub fn strip_tests(code: &str) -> String {
    const TEST_ATTRIBUTE: &str = "#[cfg(test)]";
    let mut kept = String::new();
    let mut rest = code;
    while let Some(at) = rest.find(TEST_ATTRIBUTE) {
        kept.push_str(&rest[..at]);
        rest = &rest[at + TEST_ATTRIBUTE.len()..];
        let end = rest.find([';', '{']).unwrap_or(rest.len());
        rest = if rest[end..].starts_with('{') {
            &rest[end + block_len(&rest[end..])..]
        } else {
            &rest[rest.len().min(end + 1)..]
        };
    }
    kept + rest
}

/// Returns the length of the braced block at the start.
fn block_len(code: &str) -> usize {
    let mut depth = 0;
    for (at, c) in code.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return at + 1;
        }
    }
    code.len()
}

#[test]
fn comments_literals_and_tests_are_stripped() {
    for (source, code) in [
        ("a // crate::b\nc", "a \nc"),
        ("a /* b */ c", "a  c"),
        (r#"f("crate::\"b\" //", x)"#, "f(, x)"),
        ("f(r#\"a \"b\" //\"#, r)", "f(, r)"),
        ("f('\"', '\\'', b'x') + 'a: 'b", "f(, , b) + a: b"),
    ] {
        assert_eq!(strip_comments_and_literals(source), code, "{source}");
    }
    let code = "a; #[cfg(test)] mod tests { fn b() { c } } d #[cfg(test)] mod tests; e";
    assert_eq!(strip_tests(code), "a;  d  e");
}
