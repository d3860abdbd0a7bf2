//! Text from servers, made safe for a terminal.

/// Escapes control characters, and cuts the text off after `max_chars` characters.
pub(crate) fn single_line(text: &str, max_chars: usize) -> String {
    let mut line = String::new();
    for (index, c) in text.chars().enumerate() {
        if index == max_chars {
            line.push('…');
            break;
        }
        match c {
            // Keep quotes and backslashes, which `escape_debug` would escape needlessly.
            '"' | '\'' | '\\' => line.push(c),
            c => line.extend(c.escape_debug()),
        }
    }
    line
}

/// The maximum length of a message, which may contain errors of many nodes.
pub(crate) const MAX_MESSAGE: usize = 2000;

/// The maximum length of a finding about one node.
pub(crate) const MAX_FINDING: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            ("could not acquire \"a\\n\": it's taken", "could not acquire \"a\\n\": it's taken"),
            ("\u{1b}[2J\u{7}\r\n", "\\u{1b}[2J\\u{7}\\r\\n"),
            ("\u{9b}2J\u{202e}", "\\u{9b}2J\\u{202e}"),
            ("größer …", "größer …"),
        ] {
            assert_eq!(single_line(text, 100), expected);
        }
    }

    #[test]
    fn long_text_is_cut_off() {
        assert_eq!(single_line("abc", 3), "abc");
        assert_eq!(single_line("äbcd", 3), "äbc…");
    }
}
