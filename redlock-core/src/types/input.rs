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
/// Fails if `name` contains an invisible character, starts or ends with a space, or starts with a
/// quotation mark. The message begins with `subject` and names the character, but doesn't quote
/// `name`.
pub fn check_name(subject: impl fmt::Display, name: &str) -> Result<(), ConfigError> {
    let problem = if let Some(character) = find_invisible(name) {
        let kind = match character {
            '\r' => "a carriage return",
            '\n' => "a newline",
            '\t' => "a tab",
            BOM => "a byte order mark",
            _ => "an invisible character",
        };
        &format!(
            "contains {kind} (U+{:04X}): remove it",
            u32::from(character)
        )
    } else if name.starts_with(' ') {
        "starts with a space: remove it"
    } else if name.ends_with(' ') {
        "ends with a space: remove it"
    } else if name.starts_with(['"', '\'', '“', '‘']) {
        "starts with a quotation mark: remove the quotes"
    } else {
        return Ok(());
    };
    Err(ConfigError::new(format!("{subject} {problem}")))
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

/// Returns the first invisible character, ignoring the joiners within emoji and non-Latin words.
fn find_invisible(name: &str) -> Option<char> {
    let is_joinable = |c: char| !c.is_ascii() && !is_invisible(c);
    let mut characters = name.chars().peekable();
    let mut previous = None;
    while let Some(character) = characters.next() {
        let is_joining = matches!(character, '\u{200c}' | '\u{200d}')
            && previous.is_some_and(is_joinable)
            && characters.peek().copied().is_some_and(is_joinable);
        if is_invisible(character) && !is_joining {
            return Some(character);
        }
        previous = Some(character);
    }
    None
}

fn is_padding(character: char) -> bool {
    character == ' ' || is_invisible(character)
}

/// Returns `true` for a character that is displayed as nothing, or looks like a plain space.
fn is_invisible(character: char) -> bool {
    match character {
        ' ' => false,
        // The soft hyphen, zero-width characters and text direction marks.
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' => {
            true
        }
        _ => character == BOM || character.is_control() || character.is_whitespace(),
    }
}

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
    fn joiner_is_only_allowed_within_an_emoji_or_a_word() {
        for name in ["👩\u{200d}💻", "قفل\u{200c}ها"] {
            assert_eq!(check_name("it", name), Ok(()));
        }
        for name in ["a\u{200d}b", "é\u{200c}", "\u{200d}é", "é\u{200b}é"] {
            assert!(check_name("it", name).is_err(), "{name:?}");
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
