//! Verifies that each fuzz target passes on the corpus saved by `scripts/fuzz --keep`. No server is
//! needed.

use redlocks_tests::fuzz;

fn replay(target: fn(&[u8]), inputs: &str) {
    assert!(!inputs.is_empty());
    for line in inputs.lines() {
        println!("{line}");
        target(&unescape(line));
    }
}

/// Decodes Python's backslash escapes.
fn unescape(line: &str) -> Vec<u8> {
    let Some((plain, rest)) = line.split_once('\\') else {
        return line.into();
    };
    let (byte, length) = match rest.as_bytes()[0] {
        b'x' => (u8::from_str_radix(&rest[1..3], 16).unwrap(), 3),
        b'n' => (b'\n', 1),
        b'r' => (b'\r', 1),
        b't' => (b'\t', 1),
        other => (other, 1),
    };
    [plain.as_bytes(), &[byte], &unescape(&rest[length..])].concat()
}

#[test]
fn unescape_decodes_python_escapes() {
    assert_eq!(unescape(r"a\xff\\n\r\n\tb"), b"a\xff\\n\r\n\tb");
}

#[test]
fn cursors() {
    replay(fuzz::cursors, include_str!("../../fuzz/inputs/cursors.txt"));
}

#[test]
fn leases() {
    replay(fuzz::leases, include_str!("../../fuzz/inputs/leases.txt"));
}

#[test]
fn notifications() {
    replay(
        fuzz::notifications,
        include_str!("../../fuzz/inputs/notifications.txt"),
    );
}

#[test]
fn replies() {
    replay(fuzz::replies, include_str!("../../fuzz/inputs/replies.txt"));
}

#[test]
fn urls() {
    replay(fuzz::urls, include_str!("../../fuzz/inputs/urls.txt"));
}
