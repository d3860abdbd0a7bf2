//! Searches errors, events and `Debug` output for passwords and tokens while this project's tests
//! run.
//!
//! The search is on if the variable `REDLOCKS_LEAKS` names a file. Each text with a secret is
//! appended to that file. A panic would not be enough, because panics of nodes and observers are
//! caught.

use std::{env, ffi::OsString, fs::File, io::Write, sync::LazyLock};

/// The passwords with which tests log in contain one of these words.
const PASSWORDS: [&str; 3] = ["secret", "w0rd", "s3same"];

/// The digest of a script looks like a token. In errors of servers, it follows one of these texts.
const BEFORE_DIGEST: [&str; 3] = ["EVALSHA ", "script: ", "f_"];

/// Test programs that count allocations, or that the search would slow down too much.
const SKIPPED: [&str; 4] = ["costs-", "model-", "mutants-", "simulation-"];

static LEAKS: LazyLock<Option<OsString>> = LazyLock::new(|| {
    let (file, program) = (env::var_os("REDLOCKS_LEAKS")?, env::current_exe().ok()?);
    let program = program.file_name()?.to_str()?;
    (!SKIPPED.iter().any(|name| program.starts_with(name))).then_some(file)
});

pub(crate) fn search(text: impl FnOnce() -> String) {
    let Some(file) = &*LEAKS else { return };
    let text = text();
    if PASSWORDS.iter().any(|word| text.contains(word))
        || contains_token(&text)
        || contains_token_bytes(&text)
    {
        let line = format!(
            "{}: {text}\n",
            std::thread::current().name().unwrap_or_default()
        );
        let file = File::options().create(true).append(true).open(file);
        if file
            .and_then(|mut file| file.write_all(line.as_bytes()))
            .is_err()
        {
            std::process::abort();
        }
    }
}

/// Whether the text contains a number of 40 hexadecimal digits that is not a digest.
fn contains_token(text: &str) -> bool {
    let mut start = 0;
    text.as_bytes()
        .split(|byte| !matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        .any(|digits| {
            let is_token =
                digits.len() == 40 && !BEFORE_DIGEST.iter().any(|end| text[..start].ends_with(end));
            start += digits.len() + 1;
            is_token
        })
}

/// Whether the text contains a list of bytes, such as `[49, 97, …]`, that begins with a token.
fn contains_token_bytes(text: &str) -> bool {
    text.split('[').any(|list| {
        let bytes = list
            .split([',', ']'])
            .map_while(|byte| byte.trim().parse::<u8>().ok());
        bytes.take_while(u8::is_ascii_hexdigit).count() >= 40
    })
}
