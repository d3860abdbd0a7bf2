//! Explores all states of a world with the model checker, and prints the results.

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
pub(crate) trait Explored: Copy
    + Debug
    + Send
    + Sync
    + Model<State: Clone + Debug + Hash + PartialEq + Send + Sync, Action: Clone + Debug + PartialEq>
    + 'static
{
    /// The properties that must always be true.
    const REQUIRED: &'static [&'static str];

    fn name(&self) -> &'static str;
}

/// Explores each world exhaustively. The checker must find exactly the listed properties: the
/// situations that must be reachable, and the violations expected in that world.
pub(crate) fn explore<W: Explored>(title: &str, worlds: &[(W, &'static [&'static str])]) {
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

/// Explores a world until all these properties have been violated.
pub(crate) fn find_violations<W: Explored>(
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
        "\n{title} | violated (events of a counter-example) | unique states | depth | seconds"
    ));
    print("---|---|--:|--:|--:");
}

/// Prints to standard error, because the test harness hides the output of successful tests.
fn print(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// What the model checker found in a world.
struct Exploration {
    states: usize,
    depth: usize,
    time: Duration,
    /// The properties that were reached or violated, with the events that lead there.
    found: BTreeMap<&'static str, Vec<String>>,
}

impl Exploration {
    /// Explores all states, or ends when these properties have been found.
    fn run<W: Explored>(world: &W, until_found: Option<&'static [&'static str]>) -> Self {
        #[allow(
            clippy::disallowed_methods,
            reason = "measures the exploration, decides nothing"
        )]
        let now = Instant::now;
        let started = now();
        // The default names no real property, so the exploration never stops early.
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
            time: started.elapsed(),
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
        let seconds = self.time.as_secs_f64();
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

/// Checks that the symmetry reduction is sound. The model checker explores one state per hash, so
/// states with equal hashes must satisfy the same properties and have equivalent successors.
pub(crate) fn check_symmetry<W: Explored>(worlds: &[W]) {
    print("\nworld | states | different hashes\n---|--:|--:");
    for world in worlds {
        let (states, hashes) = check_hashes(world);
        print(&format!("{} | {states} | {hashes}", world.name()));
        assert!(
            hashes < states,
            "all hashes are different in {}",
            world.name()
        );
    }
}

/// Returns the number of states and the number of different hashes.
fn check_hashes<W: Explored>(world: &W) -> (usize, usize) {
    let mut properties = world.properties();
    properties.retain(|property| W::REQUIRED.contains(&property.name));
    let mut by_hash: HashMap<u64, (Vec<bool>, BTreeSet<u64>)> = HashMap::new();
    let mut seen = HashSet::new();
    let mut pending = world.init_states();
    while let Some(state) = pending.pop() {
        // Unlike the hash, the debug output contains the whole state.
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
