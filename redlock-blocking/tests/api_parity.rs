//! Checks that every public async method has a blocking method of the same name, unless the
//! documentation lists it as an exception.
//!
//! The async methods are parsed from the source of `redlock-core`, so adding one fails this test.
//! The compiler checks that the blocking methods exist.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};

use redlock_blocking::{
    FencedGuard, GetOrCompute, Guard, Lock, LossSignal, Redlock, Reentrant, ReentrantGuard,
};
use redlock_core::{Error, Lease, OnOutage, Renewal, Retry, Token};
use redlock_testkit::MemoryCache;

/// The names of methods, by type.
type Methods = BTreeMap<String, BTreeSet<String>>;

const SECOND: Duration = Duration::from_secs(1);

/// Calls each method in a closure that never runs, and returns the names.
macro_rules! blocking_methods {
    ($($type:ident { $($name:ident($($argument:expr),*)),* })*) => {
        fn blocking_methods() -> Methods {
            $($(
                let _ = |#[allow(unused_mut, reason = "only some methods need it")] mut value: $type| {
                    let _ = value.$name($($argument),*);
                };
            )*)*
            let methods = [$((stringify!($type), [$(stringify!($name)),*].map(str::to_owned).into())),*];
            methods.map(|(name, methods)| (name.to_owned(), methods)).into()
        }
    };
}

blocking_methods! {
    Redlock {
        lock("r"), try_lock("r"), lock_all(["r"]), options("r"), options_all(["r"]), nodes(), quorum(), check(),
        adopt(&lease()), extend(&lease(), SECOND), release(&lease()), settled(SECOND),
        inspect("r"), is_locked("r"), reset("r"), list(""), reset_all(""),
        get_or_compute(&MemoryCache::on_tokio(), "k", SECOND)
    }
    Lock {
        ttl(SECOND), renewal(Renewal::off()), max_hold(SECOND), hold_at_least(SECOND),
        fenced(), owner("host"), retry(Retry::fixed(SECOND)), timeout(SECOND), without_queue(),
        lock(), try_lock(), try_lock_as(token()),
        run(|_| Ok::<_, Error>(())), try_run(|_| Ok::<_, Error>(())), reentrant()
    }
    Reentrant { lock(), try_lock() }
    FencedGuard { fence(), release(), into_lease() }
    Guard {
        resource(), resources(), token(), owner(), lease(), is_valid(),
        remaining(), margin(), check(), loss(), lost(SECOND), extend(SECOND), release(), into_lease(),
        while_held(|| ())
    }
    ReentrantGuard {
        resource(), resources(), token(), owner(), lease(), is_valid(),
        remaining(), margin(), check(), loss(), lost(SECOND), extend(SECOND), release(), depth(),
        while_held(|| ())
    }
    LossSignal { lost(SECOND), reason(), is_valid(), remaining() }
    GetOrCompute {
        stale_for(SECOND), timeout(SECOND), cache_timeout(SECOND), on_cache_outage(OnOutage::Fail),
        on_lock_outage(OnOutage::Fail), locked(|lock| lock), run(|| Ok::<_, ()>(String::new()))
    }
}

/// Async methods that have no blocking counterpart.
const MISSING: [(&str, &str); 1] = [("Redlock", "builder")];

/// Methods that only the blocking API needs, because its `lock` acquires the lock instead of
/// returning a builder.
const ADDED: [(&str, &str); 4] = [
    ("Redlock", "try_lock"),
    ("Redlock", "options"),
    ("Redlock", "options_all"),
    ("Lock", "lock"),
];

/// Methods that the blocking API renames to match `std::sync::Mutex`.
const RENAMED: [(&str, &str); 2] = [
    ("try_acquire", "try_lock"),
    ("try_acquire_as", "try_lock_as"),
];

fn token() -> Token {
    unreachable!("the closures never run")
}

fn lease() -> Lease {
    unreachable!("the closures never run")
}

/// Parses a source file. Returns the type and name of each public method outside of traits, and
/// whether it takes `&self`.
fn parse_methods(source: &str) -> Vec<(String, String, bool)> {
    let mut found = Vec::new();
    let mut current_type = None;
    for line in source.lines() {
        if let Some(rest) = line.strip_prefix("impl") {
            // Skips generic parameters.
            let rest = if rest.starts_with('<') {
                rest.split_once("> ").unwrap().1
            } else {
                rest
            };
            let name: String = rest
                .trim()
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            current_type = (!rest.contains(" for ")).then_some(name);
        } else if line == "}" {
            current_type = None;
        } else if let Some(current_type) = &current_type
            && let Some(item) = line.strip_prefix("    pub ")
            && let Some((_, signature)) = item.split_once("fn ")
        {
            let name = signature
                .chars()
                .take_while(|c| c.is_alphanumeric() || *c == '_')
                .collect();
            found.push((current_type.clone(), name, signature.contains("(&self")));
        }
    }
    found
}

/// The public async methods, translated to their names in the blocking API.
fn async_methods() -> Methods {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../redlock-core/src/driver");
    let mut methods: Methods = blocking_methods()
        .into_keys()
        .map(|name| (name, BTreeSet::new()))
        .collect();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_file() {
            continue;
        }
        for (type_name, name, takes_ref) in parse_methods(&fs::read_to_string(path).unwrap()) {
            if type_name == "Guard" && takes_ref {
                // `ReentrantGuard` gets these methods through `Deref`.
                methods
                    .get_mut("ReentrantGuard")
                    .unwrap()
                    .insert(name.clone());
            }
            let renamed = RENAMED.iter().find(|(original, _)| *original == name);
            let name = renamed.map_or(name, |(_, new)| (*new).to_owned());
            if let Some(names) = methods.get_mut(&type_name) {
                names.insert(name);
            }
        }
    }
    methods
}

#[test]
fn every_async_method_has_a_blocking_one_or_is_documented_as_missing() {
    let mut expected = blocking_methods();
    for (type_name, name) in MISSING {
        let is_missing = expected.get_mut(type_name).unwrap().insert(name.to_owned());
        assert!(is_missing, "{type_name}::{name} exists");
    }
    for (type_name, name) in ADDED {
        let exists = expected.get_mut(type_name).unwrap().remove(name);
        assert!(exists, "{type_name}::{name} does not exist");
    }
    let async_methods = async_methods();
    for (type_name, expected) in &expected {
        let found = &async_methods[type_name];
        let missing: Vec<_> = found.difference(expected).collect();
        assert!(
            missing.is_empty(),
            "{type_name} has no blocking {missing:?}"
        );
        let removed: Vec<_> = expected.difference(found).collect();
        assert!(removed.is_empty(), "{type_name} has no async {removed:?}");
    }
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/blocking.md");
    let page = fs::read_to_string(page).unwrap();
    for (type_name, name) in MISSING {
        let method = format!("`{type_name}::{name}`");
        assert!(page.contains(&method), "the page does not mention {method}");
    }
    for (type_name, name) in ADDED {
        let method = format!("{type_name}::{name}");
        assert!(page.contains(&method), "the page does not mention {method}");
    }
}

#[test]
fn only_public_inherent_methods_are_parsed() {
    let source = "
impl Guard {
    pub(super) const fn keep() -> Self {
    /// A pub fn in words.
    pub const fn one(&self) {}
    pub async fn two(
        self,
    ) {}
    fn three() {}
}
pub fn four() {}
impl<'a> GetOrCompute<'a> {
    pub fn five() {}
}
impl fmt::Debug for Guard {
    pub fn six() {}
}
";
    let found = parse_methods(source);
    let names: Vec<_> = found
        .iter()
        .map(|(type_name, name, takes_ref)| (type_name.as_str(), name.as_str(), *takes_ref))
        .collect();
    assert_eq!(
        names,
        [
            ("Guard", "one", true),
            ("Guard", "two", false),
            ("GetOrCompute", "five", false)
        ]
    );
}
