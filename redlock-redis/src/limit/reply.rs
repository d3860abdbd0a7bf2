//! Finds the end and the size of each reply: [`ReplyScanner`].

/// Tracks the size of the current RESP reply without storing it.
#[derive(Default)]
pub struct ReplyScanner {
    /// When `fred` parses RESP3, it takes `$-1` and `*-1` for the beginning of a value without a size limit.
    pub(crate) rejects_resp2_nil: bool,
    /// For each unfinished array or map, the number of values that are expected after it.
    nesting: Vec<u64>,
    /// The size of the current reply so far, including the declared length of an unfinished string.
    size: u64,
    /// The number of values still expected in the current reply.
    values: u64,
    /// The number of elements that the arrays of the current reply have declared.
    elements: u64,
    /// The current line, if it is an error.
    error: Vec<u8>,
    /// How many bytes of the current string are still to come.
    string: u64,
    /// The RESP type byte of the current line.
    kind: Option<u8>,
    /// The length or element count parsed from the current line.
    number: u64,
    is_negative: bool,
    /// The last byte of the current line.
    previous: u8,
}

impl ReplyScanner {
    /// Scans the next bytes from a server. If the current reply ends in them, returns how many belong to it.
    ///
    /// `limit` is the largest size of the reply in bytes, or `None` if no reply is expected.
    ///
    /// # Errors
    ///
    /// The reason why the connection must be closed.
    pub fn scan(
        &mut self,
        mut bytes: &[u8],
        limit: Option<u64>,
    ) -> Result<Option<usize>, &'static str> {
        let length = bytes.len();
        let limit = limit.ok_or("the server has sent a reply without a request")?;
        while let Some((&byte, rest)) = bytes.split_first() {
            if self.string > 0 {
                let skipped = bytes.len().min(usize::try_from(self.string).unwrap_or(usize::MAX));
                self.string -= skipped as u64;
                bytes = &bytes[skipped..];
            } else {
                self.size += 1;
                bytes = rest;
                match (self.kind, byte) {
                    (None, _) if !b"+:$*-_#,(=!%~>|".contains(&byte) => return Err(NOT_RESP),
                    // A streamed value of RESP3 has no declared size. No server sends them.
                    (Some(b'$' | b'*' | b'~' | b'%'), b'?') => return Err(TOO_LARGE),
                    (None, _) => {
                        (self.kind, self.number, self.is_negative) = (Some(byte), 0, false)
                    }
                    (Some(kind), b'\n') if self.previous == b'\r' => self.end_line(kind),
                    (Some(b'-'), _) => self.error.push(byte),
                    (Some(_), b'-') => self.is_negative = true,
                    (Some(_), b'0'..=b'9') => {
                        let digit = u64::from(byte - b'0');
                        self.number = self.number.saturating_mul(10).saturating_add(digit);
                    }
                    _ => {}
                }
                self.previous = byte;
            }
            // Each value still expected needs at least three bytes: a type byte and CRLF.
            let size = self.size.saturating_add(self.values.saturating_mul(3));
            if size > limit || self.nesting.len() > DEEPEST || self.elements > MOST_ELEMENTS {
                return Err(TOO_LARGE);
            }
            if self.values == 0 && self.string == 0 && self.kind.is_none() {
                (self.size, self.elements) = (0, 0);
                return Ok(Some(length - bytes.len()));
            }
        }
        Ok(None)
    }

    fn end_line(&mut self, mut kind: u8) {
        self.kind = None;
        // An attribute, or an error that is not UTF-8, makes `fred` parse RESP3 even on a RESP2 connection.
        self.rejects_resp2_nil |= kind == b'|'
            || (kind == b'-' && String::from_utf8(std::mem::take(&mut self.error)).is_err());
        match (self.is_negative, kind, self.number) {
            // Nil.
            (true, b'$' | b'*', 1) if !self.rejects_resp2_nil => kind = b'_',
            // Other negative lengths count as too large, because the library reads some as huge numbers.
            (true, ..) => self.number = u64::MAX,
            _ => {}
        }
        let values = match kind {
            b'~' | b'%' | b'|' if self.number > LARGEST_MAP => u64::MAX,
            b'*' | b'~' | b'>' => self.number,
            b'%' => self.number.saturating_mul(2),
            // A RESP3 attribute has key-value pairs, followed by the value that it describes.
            b'|' => self.number.saturating_mul(2).saturating_add(1),
            _ => 0,
        };
        self.elements = self.elements.saturating_add(values);
        let later = self.values.saturating_sub(1);
        self.values = later.saturating_add(values);
        match values {
            0 => self.nesting.retain(|after| *after < later),
            _ => self.nesting.push(later),
        }
        if matches!(kind, b'$' | b'=' | b'!') {
            self.string = self.number.saturating_add(2);
            self.size = self.size.saturating_add(self.string);
        }
    }
}

/// The limit for nested arrays, which client libraries parse recursively. The reply to `HELLO` has four levels.
const DEEPEST: usize = 16;

/// A parsed element takes far more memory than its bytes. A page of a listing has a few hundred.
const MOST_ELEMENTS: u64 = 10_000;

/// The limit for maps and sets. A server can choose keys with the same hash, which takes quadratic time.
const LARGEST_MAP: u64 = 64;

pub(crate) const NOT_RESP: &str = "the reply is not in the protocol of Redis";
const TOO_LARGE: &str = "the reply is too large";

#[cfg(test)]
mod tests {
    use super::*;

    impl ReplyScanner {
        fn check(&mut self, mut bytes: &[u8], limit: u64) -> Result<(), &'static str> {
            while let Some(length) = self.scan(bytes, Some(limit))? {
                bytes = &bytes[length..];
            }
            Ok(())
        }
    }

    /// Reads the bytes one by one, and in one piece.
    fn accepts(replies: &str) -> bool {
        let (mut one, mut all) = (ReplyScanner::default(), ReplyScanner::default());
        let accepted = replies.bytes().all(|byte| one.check(&[byte], 30).is_ok());
        assert_eq!(accepted, all.check(replies.as_bytes(), 30).is_ok(), "{replies:?}");
        accepted
    }

    #[test]
    fn each_reply_has_the_whole_limit() {
        for reply in [
            "+OK\r\n",
            ":-12345678901234567890\r\n",
            "$-1\r\n",
            "*-1\r\n",
            "*0\r\n",
            "$15\r\n*999\r\n:1\r\n-ERR1\r\n",
            "*2\r\n$3\r\na\r\n\r\n*1\r\n:5\r\n",
            "%1\r\n+a\r\n#t\r\n",
            "|1\r\n+a\r\n+b\r\n+OK\r\n",
            "-ERR 999999999\r\n",
        ] {
            assert!(accepts(&reply.repeat(100)), "{reply:?}");
        }
    }

    #[test]
    fn nesting_is_limited_even_if_the_size_is_not() {
        let accepts =
            |text: String| ReplyScanner::default().check(text.as_bytes(), u64::MAX).is_ok();
        for level in ["*1\r\n", "*2\r\n:1\r\n", "%1\r\n$1\r\na\r\n", "|0\r\n"] {
            assert!(accepts((level.repeat(DEEPEST) + ":1\r\n").repeat(3)), "{level:?}");
            assert!(!accepts(level.repeat(DEEPEST + 1)), "{level:?}");
        }
        assert!(!accepts("*2\r\n".repeat(DEEPEST + 1)));
        assert!(accepts("*100\r\n".to_owned() + &"*1\r\n:1\r\n".repeat(100)));
    }

    #[test]
    fn the_nil_of_resp2_can_be_rejected() {
        let mut reply = ReplyScanner { rejects_resp2_nil: true, ..ReplyScanner::default() };
        assert_eq!(reply.check(b"_\r\n:-1\r\n", 30), Ok(()));
        assert_eq!(reply.check(b"*-1\r\n", 30), Err(TOO_LARGE));
    }

    #[test]
    fn replies_that_are_expensive_to_parse_are_rejected() {
        let check = |bytes: &[u8]| ReplyScanner::default().check(bytes, u64::MAX);
        for (good, bad) in [
            (&b"~64\r\n"[..], &b"~65\r\n"[..]),
            (b"%64\r\n", b"%65\r\n"),
            (b"*5000\r\n*5000\r\n", b"*5000\r\n*5001\r\n"),
            (b"|0\r\n_\r\n", b"|0\r\n*-1\r\n"),
            (b"-\xc3\xa4\r\n*-1\r\n", b"-\xff\r\n*-1\r\n"),
        ] {
            assert_eq!((check(good), check(bad)), (Ok(()), Err(TOO_LARGE)), "{bad:?}");
        }
        assert_eq!(check(&b"*1\r\n:1\r\n".repeat(20_000)), Ok(()));
    }

    #[test]
    fn large_replies_are_rejected_before_they_arrive() {
        for beginning in [
            "$31\r\n",
            "$99999999999999999999999\r\n",
            "*10\r\n",
            "*?\r\n",
            "$?\r\n",
            ";4\r\n",
            "=-1\r\n",
            "!-5\r\n",
            "$-0\r\n",
            "+aaaaaaaaa\n+aaaaaaaaa\n+aaaaaaaaa\n",
            "%99999999999999999999999\r\n",
            "*2\r\n$20\r\n",
            "+aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
            "*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n*1\r\n",
        ] {
            assert!(!accepts(beginning), "{beginning:?}");
        }
    }
}
