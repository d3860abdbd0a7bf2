//! Splits a string into URLs.

use redlock_core::input;

/// Splits at whitespace, and at each comma or semicolon before a scheme. The others are part of a
/// URL, as in `postgres://a,b/shop`.
pub(super) fn split(text: &str) -> Vec<String> {
    let mut urls = Vec::new();
    for word in input::trim(text).split_whitespace() {
        let mut start = 0;
        for (separator, _) in word.match_indices(SEPARATORS) {
            if starts_with_scheme(&word[separator + 1..]) {
                urls.push(&word[start..separator]);
                start = separator + 1;
            }
        }
        urls.push(&word[start..]);
    }
    urls.into_iter()
        .map(|url| input::trim(trim_separators(url)))
        .filter(|url| !url.is_empty())
        .map(Into::into)
        .collect()
}

/// Returns `true` if text that should be a single URL contains another one.
pub(super) fn is_list(text: &str) -> bool {
    split(text)
        .iter()
        .skip(1)
        .any(|url| starts_with_scheme(url))
}

/// Removes trailing separators, except for a semicolon that ends a password parameter.
fn trim_separators(url: &str) -> &str {
    let (_, parameter) = url.rsplit_once(['?', '&']).unwrap_or_default();
    match parameter.split_once('=') {
        Some(("pass" | "password" | "sentinelPassword", _)) => url.trim_end_matches(','),
        _ => url.trim_end_matches(SEPARATORS),
    }
}

fn starts_with_scheme(text: &str) -> bool {
    let text = text.trim_start_matches(['"', '\'']);
    let is_in_scheme = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.');
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.trim_start_matches(is_in_scheme).starts_with("://")
}

const SEPARATORS: [char; 2] = [',', ';'];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_separated_by_spaces_or_commas() {
        assert_eq!(split(" a, b\nc,,"), ["a", "b", "c"]);
        assert_eq!(
            split(",redis://a,redis-cluster://b,,redis+unix:///c"),
            ["redis://a", "redis-cluster://b", "redis+unix:///c"]
        );
        assert!(split(" ,\n").is_empty());
    }

    #[test]
    fn comma_not_followed_by_scheme_is_part_of_url() {
        assert_eq!(
            split("postgres://a,b/shop,redis://:x,y@c,redis://d"),
            ["postgres://a,b/shop", "redis://:x,y@c", "redis://d"]
        );
        // A scheme can't start with a digit.
        let url = "postgres://a/shop?password=x,1://y";
        assert_eq!(split(url), [url]);
    }

    #[test]
    fn semicolon_in_a_password_is_kept() {
        for url in [
            "redis://:x;y@c",
            "postgres://a?password=x;",
            "unix:///a?db=1&pass=x;",
        ] {
            assert_eq!(split(url), [url]);
        }
        assert_eq!(split("mysql://a/b?table=c;"), ["mysql://a/b?table=c"]);
    }
}
