//! Parses the text of `--auth-file`. PURE.
//!
//! Errors name the line and what belongs there, but never quote the file. An operator may have pasted a token anywhere,
//! even as a key, and the errors are logged and shown in `/cluster/health`. That is why this module walks the TOML
//! document itself: serde's errors quote keys and values.

use std::collections::BTreeSet;

use clap::ValueEnum;
use toml::Spanned;
use toml::de::{DeTable, DeValue};
use toml::value::{Datetime, Offset};

use crate::auth::rules::{AccessRules, Scope, Token, check_name, parse_hash};
use crate::text::toml_file::explain_without_quoting;

/// Each request is compared with all tokens, so their number is limited.
const MAX_TOKENS: usize = 256;

const TOKEN_FORMAT_ERROR: &str = "a token must be a section [tokens.NAME] with hash and scopes, as \
                          `raftlookupd token` prints it";

/// An error at a byte offset of the text.
struct ParseError {
    offset: usize,
    reason: String,
}

impl ParseError {
    fn at<T>(spanned: &Spanned<T>, reason: impl Into<String>) -> ParseError {
        ParseError {
            offset: spanned.span().start,
            reason: reason.into(),
        }
    }
}

type Value<'a> = Spanned<DeValue<'a>>;

impl AccessRules {
    /// Parses the file.
    pub(crate) fn parse(text: &str) -> Result<AccessRules, String> {
        let rules = parse_document(text).map_err(|error| {
            let line = text.get(..error.offset).unwrap_or(text).split('\n').count();
            format!("line {line}: {}", error.reason)
        })?;
        match rules {
            None => {
                Err("it has neither tokens nor anonymous, so every request would be denied".into())
            }
            Some(rules) if rules.tokens.len() > MAX_TOKENS => {
                Err(format!("it has more than {MAX_TOKENS} tokens"))
            }
            Some(rules) => Ok(rules),
        }
    }
}

/// Returns `None` if the document has neither tokens nor `anonymous`.
fn parse_document(text: &str) -> Result<Option<AccessRules>, ParseError> {
    // The parser's syntax errors are fixed strings that do not quote the input.
    let document = DeTable::parse(text).map_err(|error| {
        let offset = error.span().map_or(0, |span| span.start);
        let reason = explain_without_quoting(text, offset)
            .unwrap_or_else(|| error.message().replace('\n', " "));
        ParseError { offset, reason }
    })?;
    let (mut anonymous, mut tokens) = (None, Vec::new());
    for (key, value) in document.get_ref() {
        match (key.get_ref().as_ref(), value.get_ref()) {
            ("anonymous", _) => anonymous = Some(parse_scopes("anonymous", value)?),
            ("tokens", DeValue::Table(entries)) => {
                for (name, entry) in entries {
                    check_name(name.get_ref()).map_err(|reason| ParseError::at(name, reason))?;
                    tokens.push(parse_token(name.get_ref(), entry)?);
                }
            }
            ("tokens", _) => return Err(ParseError::at(key, TOKEN_FORMAT_ERROR)),
            _ => {
                let reason =
                    "unknown key: the file may contain only anonymous and [tokens.NAME] sections";
                return Err(ParseError::at(key, reason));
            }
        }
    }
    let is_empty = anonymous.is_none() && tokens.is_empty();
    Ok((!is_empty).then(|| AccessRules {
        anonymous: anonymous.unwrap_or_default(),
        tokens,
    }))
}

fn parse_token(name: &str, entry: &Value<'_>) -> Result<Token, ParseError> {
    let fields = entry.get_ref().as_table();
    let (mut hash, mut scopes, mut expires) = (None, None, None);
    for (key, value) in fields.ok_or_else(|| ParseError::at(entry, TOKEN_FORMAT_ERROR))? {
        match key.get_ref().as_ref() {
            "hash" => {
                let text = value.get_ref().as_str();
                // A template leaves these behind if its variable is not set.
                let reason = if text.is_some_and(|text| matches!(text.trim(), "" | "sha256:")) {
                    "hash is empty: copy it from the entry that raftlookupd token prints"
                } else {
                    "hash must be \"sha256:\" and 64 hexadecimal digits, not the token itself"
                };
                let parsed = text.and_then(parse_hash);
                hash = Some(parsed.ok_or_else(|| ParseError::at(value, reason))?);
            }
            "scopes" => scopes = Some(parse_scopes("scopes", value)?),
            "expires" => {
                let reason = "expires must be a date like 2027-12-31, or a time like \
                              2027-12-31T18:00:00Z, without quotes";
                let parsed = value.get_ref().as_datetime().and_then(unix_seconds);
                expires = Some(parsed.ok_or_else(|| ParseError::at(value, reason))?);
            }
            "anonymous" => {
                let reason = "anonymous belongs above the first section";
                return Err(ParseError::at(key, reason));
            }
            _ => {
                let reason = "unknown key: a token has only hash, scopes and expires";
                return Err(ParseError::at(key, reason));
            }
        }
    }
    Ok(Token {
        name: name.into(),
        hash: hash.ok_or_else(|| ParseError::at(entry, "missing field `hash`"))?,
        scopes: scopes.ok_or_else(|| ParseError::at(entry, "missing field `scopes`"))?,
        expires,
    })
}

fn parse_scopes(key: &str, list: &Value<'_>) -> Result<BTreeSet<Scope>, ParseError> {
    let invalid = |spanned| {
        let names = Vec::from_iter(Scope::value_variants().iter().map(|scope| scope.name()));
        let reason = format!("{key} must be a list with values from {names:?}");
        ParseError::at(spanned, reason)
    };
    let items = list.get_ref().as_array().ok_or_else(|| invalid(list))?;
    items
        .iter()
        .map(|item| {
            let name = item.get_ref().as_str();
            name.and_then(|name| Scope::from_str(name, false).ok())
                .ok_or_else(|| invalid(item))
        })
        .collect()
}

/// Returns the seconds since 1970, or `None` if the date or the time zone is missing. A date without a time is its
/// beginning in UTC.
fn unix_seconds(datetime: &Datetime) -> Option<i64> {
    let date = datetime.date?;
    let date =
        chrono::NaiveDate::from_ymd_opt(date.year.into(), date.month.into(), date.day.into())?;
    let (hour, minute, second) = match (datetime.time, datetime.offset) {
        (None, _) => (0, 0, 0),
        (Some(time), Some(_)) => (time.hour, time.minute, time.second.unwrap_or_default()),
        (Some(_), None) => return None,
    };
    let offset = match datetime.offset {
        Some(Offset::Custom { minutes }) => i64::from(minutes) * 60,
        Some(Offset::Z) | None => 0,
    };
    let time = date.and_hms_opt(hour.into(), minute.into(), second.into())?;
    Some(time.and_utc().timestamp() - offset)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::hash_token;

    #[test]
    fn converts_dates_and_times_to_unix_seconds() {
        for (text, expected) in [
            ("2027-01-15", Some(1_799_971_200)),
            ("2027-01-15T08:00:00Z", Some(1_800_000_000)),
            ("2027-01-15T09:30:00+01:30", Some(1_800_000_000)),
            ("2027-01-15T08:00:00", None),
            ("08:00:00", None),
        ] {
            assert_eq!(unix_seconds(&text.parse().unwrap()), expected, "{text}");
        }
    }

    /// `TOKEN` stands wherever an operator could paste one.
    #[test]
    fn errors_name_the_line_without_quoting_the_file() {
        let token = format!("rlk_{}", "7c".repeat(32));
        for (text, expected) in [
            ("", "it has neither tokens nor anonymous"),
            ("[tokens]", "it has neither tokens nor anonymous"),
            ("anonymous = []\nTOKEN", "line 2: "),
            ("anonymous = TOKEN", "line 1: "),
            ("anonymous = [] TOKEN", "line 1: "),
            (
                "anonymous = [TOKEN]",
                "line 1: each string in a list must be in quotes",
            ),
            ("anonymous = [“TOKEN”]", "line 1: it has a curly quote"),
            (
                "\nanonymous =\u{a0}['TOKEN']",
                "line 2: it has a no-break space",
            ),
            ("TOKEN = 1\nTOKEN = 2", "line 2: duplicate key"),
            ("TOKEN = 1\nTOKEN.a = 2", "line 2: "),
            ("anonymous = 'TOKEN'", "line 1: anonymous must be a list"),
            (
                "anonymous = [\n'read',\n'TOKEN']",
                "line 3: anonymous must be a list",
            ),
            ("anonymous = []\nTOKEN = 'admin'", "line 2: unknown key"),
            ("tokens = ['TOKEN']", "line 1: a token must be a section"),
            (
                "[tokens]\nadmin = 'TOKEN'",
                "line 2: a token must be a section",
            ),
            (
                "[tokens.TOKEN]\nHASH\nscopes = []",
                "line 1: a name has up to 64",
            ),
            (
                "[tokens.anonymous]\nHASH\nscopes = []",
                "line 1: this name is reserved for",
            ),
            ("[tokens.ci]\nscopes = []", "line 1: missing field `hash`"),
            ("\n[tokens.ci]\nHASH", "line 2: missing field `scopes`"),
            ("[tokens.ci]\nhash = 'TOKEN'", "line 2: hash must be"),
            ("[tokens.ci]\nhash = 'sha256:TOKEN'", "line 2: hash must be"),
            ("[tokens.ci]\nhash = ''", "line 2: hash is empty"),
            ("[tokens.ci]\nhash = 'sha256:'", "line 2: hash is empty"),
            (
                "```toml\nanonymous = []\n```",
                "line 1: it is a Markdown code fence",
            ),
            ("[tokens.ci]\ntoken = 'TOKEN'", "line 2: unknown key"),
            (
                "[tokens.ci]\nHASH\nscopes = ['TOKEN']",
                "line 3: scopes must be a list",
            ),
            (
                "[tokens.ci]\nHASH\nexpires = 'TOKEN'",
                "line 3: expires must be a date",
            ),
            (
                "[tokens.ci]\nHASH\nanonymous = []",
                "line 3: anonymous belongs above",
            ),
        ] {
            let file = text
                .replace("TOKEN", &token)
                .replace("HASH", &format!("hash = '{}'", hash_token("a")));
            let error = AccessRules::parse(&file).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
            assert!(!error.contains("7c") && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn the_number_of_tokens_is_limited() {
        let entry = |n| format!("[tokens.t{n}]\nhash = 'sha256:{n:064}'\nscopes = ['read']\n");
        let parse = |count| AccessRules::parse(&String::from_iter((0..count).map(entry))).err();
        assert_eq!(parse(MAX_TOKENS), None);
        assert_eq!(
            parse(MAX_TOKENS + 1).unwrap(),
            "it has more than 256 tokens"
        );
    }
}
