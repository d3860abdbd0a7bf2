//! Helpers that run the model checker on a world, assert on its findings and print a summary.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, hash_map::Entry},
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    io::Write,
    thread,
    time::{Duration, Instant},
};

use stateright::{Checker, HasDiscoveries, Model};

/// A world that can be explored.
pub(crate) trait Explorable: Copy
    + Debug
    + Send
    + Sync
    + Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>
    + 'static
{
    /// Invariants that must hold in every state.
    const REQUIRED: &'static [&'static str];

    fn name(&self) -> &'static str;
}

/// Explores each world exhaustively and asserts that the checker finds all the listed properties
/// (reachable situations and expected violations) and no other violations.
pub(crate) fn explore<W: Explorable>(title: &str, worlds: &[(W, &'static [&'static str])]) {
    print_header(title);
    for (world, expected) in worlds {
        let exploration = Exploration::run(world, None);
        exploration.print_row(world.name(), W::REQUIRED);
        let mut violations = Vec::new();
        for name in W::REQUIRED.iter().filter(|name| !expected.contains(name)) {
            if let Some(events) = exploration.found.get(name) {
                violations.push(format!(
                    "violated in {}: `{name}` by {events:#?}",
                    world.name()
                ));
            }
        }
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        exploration.assert_found(expected);
    }
}

/// Asserts that every property in `violated` has a counterexample, stopping once all are found.
pub(crate) fn assert_violations<W: Explorable>(
    name: &str,
    world: &W,
    violated: &'static [&'static str],
) {
    let exploration = Exploration::run(world, Some(violated));
    exploration.print_row(name, violated);
    exploration.assert_found(violated);
}

pub(crate) fn print_header(title: &str) {
    print(&format!(
        "\n{title} | violated (counterexample length) | unique states | depth | seconds"
    ));
    print("---|---|--:|--:|--:");
}

/// Writes directly to stderr, bypassing the test harness's output capture.
fn print(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// The results of exploring a world.
struct Exploration {
    states: usize,
    depth: usize,
    elapsed: Duration,
    /// Each property that was reached or violated, with its event trace.
    found: BTreeMap<&'static str, Vec<String>>,
}

impl Exploration {
    /// Explores the state space, stopping early once every property in `until_found` is found.
    fn run<W: Explorable>(world: &W, until_found: Option<&'static [&'static str]>) -> Self {
        #[allow(
            clippy::disallowed_methods,
            reason = "only used to report the elapsed time"
        )]
        let now = Instant::now;
        let started = now();
        // The default isn't a real property, so it never stops the exploration early.
        let properties = until_found.unwrap_or(&["all states"]);
        let checker = world
            .checker()
            .threads(thread::available_parallelism().map_or(1, usize::from))
            .finish_when(HasDiscoveries::AllOf(properties.iter().copied().collect()))
            .spawn_bfs()
            .join();
        let found = checker.discoveries().into_iter().map(|(name, path)| {
            let events = path.into_actions();
            (
                name,
                events.iter().map(|event| format!("{event:?}")).collect(),
            )
        });
        Self {
            states: checker.unique_state_count(),
            depth: checker.max_depth(),
            elapsed: started.elapsed(),
            found: found.collect(),
        }
    }

    fn print_row(&self, name: &str, properties: &[&str]) {
        let violated = properties.iter().filter_map(|property| {
            Some(format!("{property} ({})", self.found.get(property)?.len()))
        });
        let violated = violated.collect::<Vec<_>>().join("; ");
        let violated = if violated.is_empty() {
            "nothing"
        } else {
            &violated
        };
        let Self { states, depth, .. } = self;
        let seconds = self.elapsed.as_secs_f64();
        print(&format!(
            "{name} | {violated} | {states} | {depth} | {seconds:.1}"
        ));
    }

    fn assert_found(&self, expected: &[&str]) {
        for name in expected {
            assert!(self.found.contains_key(name), "not found: `{name}`");
        }
    }
}

/// Asserts that the symmetry reduction is sound. The model checker explores one state per hash, so
/// states with equal hashes must satisfy the same properties and have equivalent successors.
pub(crate) fn assert_symmetry<W: Explorable>(worlds: &[W]) {
    print("\nworld | states | distinct hashes\n---|--:|--:");
    for world in worlds {
        let (states, hashes) = assert_equal_hashes_equivalent(world);
        print(&format!("{} | {states} | {hashes}", world.name()));
        assert!(
            hashes < states,
            "symmetry reduction merged no states in {}",
            world.name()
        );
    }
}

/// Asserts that states with equal hashes are equivalent, and returns the number of states and
/// distinct hashes.
fn assert_equal_hashes_equivalent<W: Explorable>(world: &W) -> (usize, usize) {
    let mut properties = world.properties();
    properties.retain(|property| W::REQUIRED.contains(&property.name));
    let mut by_hash: HashMap<u64, (Vec<bool>, BTreeSet<u64>)> = HashMap::new();
    let mut seen = HashSet::new();
    let mut pending = world.init_states();
    while let Some(state) = pending.pop() {
        // Deduplicate by `Debug` output, which, unlike the hash, covers the whole state.
        if !seen.insert(format!("{state:?}")) {
            continue;
        }
        let next = world.next_states(&state);
        let satisfied = properties
            .iter()
            .map(|property| (property.condition)(world, &state));
        let facts = (satisfied.collect(), next.iter().map(hash).collect());
        match by_hash.entry(hash(&state)) {
            Entry::Vacant(entry) => {
                entry.insert(facts);
            }
            Entry::Occupied(entry) => assert_eq!(entry.get(), &facts, "{state:#?}"),
        }
        pending.extend(next);
    }
    (seen.len(), by_hash.len())
}

fn hash(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}
