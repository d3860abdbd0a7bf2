//! Rules for text that comes from people, env files and editors.
//!
//! Such text often arrives with a carriage return, a byte order mark, spaces or quotes around it.
//! Settings such as URLs and durations are [trimmed](trim). Text that selects a lock is
//! [checked](check_name) instead, because a client that trimmed it wouldn't exclude one that
//! doesn't.

use std::fmt;

use super::config_error::ConfigError;

/// Removes the whitespace, invisible characters and one pair of quotes around a setting.
#[must_use]
pub fn trim(text: &str) -> &str {
    let text = text.trim_matches(is_padding);
    let unquote = |quote: char| {
        let inner = text.strip_prefix(quote)?.strip_suffix(quote)?;
        // The outer quotes in `"a" "b"` aren't a pair.
        (!inner.contains(quote)).then(|| inner.trim_matches(is_padding))
    };
    unquote('"').or_else(|| unquote('\'')).unwrap_or(text)
}

/// Rejects a name that is easily mistaken for another one.
///
/// # Errors
///
/// Fails if `name` contains a control character or a byte order mark, starts or ends with
/// whitespace or an invisible character other than a joiner, or has quotation marks around all of
/// it or its first part. The message begins with `subject` and names the character, but doesn't
/// quote `name`.
pub fn check_name(subject: impl fmt::Display, name: &str) -> Result<(), ConfigError> {
    let is_stray = |character: &char| is_padding(*character) && !JOINERS.contains(character);
    let is_banned = |character: &char| character.is_control() || *character == BOM;
    let is_enclosed = |&(open, close): &(char, char)| {
        name.strip_prefix(open)
            .is_some_and(|rest| rest.ends_with(close))
    };
    let problem = if let Some(banned) = name.chars().find(is_banned) {
        format!("contains {}: remove it", describe(banned))
    } else if let Some(first) = name.chars().next().filter(is_stray) {
        format!("starts with {}: remove it", describe(first))
    } else if let Some(last) = name.chars().next_back().filter(is_stray) {
        format!("ends with {}: remove it", describe(last))
    } else if QUOTES.iter().any(is_enclosed) {
        "starts and ends with a quotation mark: remove the quotes".to_owned()
    } else if QUOTES.iter().any(|quotes| has_quoted_prefix(name, *quotes)) {
        "has a quotation mark at each end of its first part: remove the quotes".to_owned()
    } else {
        return Ok(());
    };
    Err(ConfigError::new(format!("{subject} {problem}")))
}

/// Rejects a setting with a trailing comment, which Docker and systemd treat as part of the value
/// in an env file.
///
/// # Errors
///
/// Fails if `text` has a `#` after a space, unless it reads as part of a phrase such as `team #1:`
/// or `chat #general:`. The message begins with `subject`, and doesn't quote `text`.
pub fn check_no_comment(subject: impl fmt::Display, text: &str) -> Result<(), ConfigError> {
    let is_comment = |(at, mark): (usize, &str)| {
        let (before, after) = (&text[..at], &text[at..][mark.len()..]);
        let is_tag = !after.contains(' ') && !after.ends_with(char::is_alphanumeric);
        let is_phrase = after.starts_with(char::is_alphanumeric)
            && (is_tag || after.ends_with(SEPARATORS) || after.chars().all(char::is_numeric));
        !is_phrase || before.ends_with([' ', ':', '/'])
    };
    if text.match_indices(" #").any(is_comment) {
        return Err(ConfigError::new(format!(
            "{subject} contains a comment: move the comment to a line of its own"
        )));
    }
    Ok(())
}

/// Returns PEM data without byte order marks, which make rustls skip the section that follows. A
/// bundle of concatenated files can have several.
///
/// # Errors
///
/// Fails if there is no PEM section. Client libraries would take that for an empty list of CAs, and
/// blame the server's certificate. The message begins with `subject`.
pub fn pem(subject: impl fmt::Display, bytes: &[u8]) -> Result<Vec<u8>, ConfigError> {
    let text = String::from_utf8_lossy(bytes).replace(BOM, "");
    let mut lines = text.split(['\r', '\n']);
    if !lines.any(|line| line.starts_with("-----BEGIN ")) {
        return Err(ConfigError::new(format!(
            "{subject} is not a PEM file: expected UTF-8 text with a line that starts with \
             -----BEGIN"
        )));
    }
    Ok(text.into_bytes())
}

/// Rejects a name or prefix that is too long. The message begins with `subject`.
pub(crate) fn check_length(subject: &str, name: &str) -> Result<(), ConfigError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(ConfigError::new(format!(
            "{subject} {} exceeds the limit of {MAX_NAME_BYTES} bytes: shorten or hash it",
            Quoted(name)
        )));
    }
    Ok(())
}

/// Formats text for a message: quoted, escaped, and abbreviated if it is long.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(text) = self;
        match text.char_indices().nth(MAX_QUOTED_CHARS) {
            Some((end, _)) => write!(f, "{:?}… ({} bytes)", text.split_at(end).0, text.len()),
            None => write!(f, "{text:?}"),
        }
    }
}

/// Returns `true` if `name` starts with a variable that has kept its quotes, as in `"shop":deploy`
/// or `"shop:"deploy`. Quotes elsewhere are common in data, such as `etag:"abc"`.
fn has_quoted_prefix(name: &str, (open, close): (char, char)) -> bool {
    let quoted = name.strip_prefix(open);
    quoted
        .and_then(|rest| rest.split_once(close))
        .is_some_and(|(prefix, rest)| {
            // A period only counts at the end, since it may start a file's extension.
            prefix.ends_with(SEPARATORS) || rest.starts_with(SEPARATORS) || rest == "."
        })
}

/// Names a control or padding character for a message.
fn describe(character: char) -> String {
    let kind = match character {
        '\r' => "a carriage return",
        '\n' => "a newline",
        '\t' => "a tab",
        ' ' => "a space",
        BOM => "a byte order mark",
        _ => "an invisible character",
    };
    format!("{kind} (U+{:04X})", u32::from(character))
}

/// Returns `true` for a character that is displayed as nothing or as blank space.
fn is_padding(character: char) -> bool {
    match character {
        // The soft hyphen, zero-width characters and text direction marks.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' => {
            true
        }
        _ => character == BOM || character.is_control() || character.is_whitespace(),
    }
}

/// The zero-width non-joiner and joiner, which are part of the spelling of emoji and of words in
/// Persian and the Indic scripts, even at the end of a word.
const JOINERS: [char; 2] = ['\u{200c}', '\u{200d}'];

const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The characters that usually join the parts of a name.
const SEPARATORS: [char; 4] = [':', '/', '-', '_'];

/// The byte order mark, which Windows editors put at the start of a file.
const BOM: char = '\u{feff}';

const MAX_NAME_BYTES: usize = 16 << 10;

const MAX_QUOTED_CHARS: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_removes_padding_and_one_pair_of_quotes() {
        for padded in ["a b", " a b\r\n", "\u{feff}\"a b\"\r", "' a b '\u{200b}"] {
            assert_eq!(trim(padded), "a b", "{padded:?}");
        }
        for unchanged in ["", "\"", "\"a", "a'", "\"a'", "\"a\" \"b\"", "a\tb"] {
            assert_eq!(trim(unchanged), unchanged);
        }
    }

    #[test]
    fn pem_requires_a_section_and_loses_every_bom() {
        let section = "-----BEGIN A-----\r\n-----END A-----\r\n";
        let bundle = format!("\u{feff}{section}").repeat(2);
        let expected = section.repeat(2).into_bytes();
        assert_eq!(pem("it", bundle.as_bytes()), Ok(expected));

        let utf16 = section.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for invalid in [Vec::new(), utf16, format!(" {section}").into_bytes()] {
            assert!(pem("it", &invalid).is_err());
        }
    }
}
