//! Verifies that the example dashboard uses exactly the metrics listed in the book.

use std::{collections::BTreeSet, fs, path::Path, sync::LazyLock};

use serde_json::Value;

fn read_repo_file(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

/// A row in the book's metrics table.
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) labels: Vec<&'static str>,
    pub(crate) meaning: &'static str,
}

pub(crate) static METRICS: LazyLock<Vec<Metric>> = LazyLock::new(|| {
    include_str!("../../docs/observability.md")
        .lines()
        .filter(|line| line.starts_with("| `redlock_"))
        .map(parse_row)
        .collect()
});

fn parse_row(row: &'static str) -> Metric {
    let cells: Vec<_> = row.split('|').map(str::trim).collect();
    let ["", name, kind, unit, labels, meaning, ""] = cells[..] else {
        panic!("invalid row: {row}");
    };
    Metric {
        name: name.trim_matches('`'),
        kind,
        unit,
        labels: words(labels),
        meaning,
    }
}

/// Recursively appends every query in the dashboard JSON to `found`.
fn collect_queries(value: &Value, found: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if name == "expr" || name == "query" => {
                        found.push(text.clone());
                    }
                    value => collect_queries(value, found),
                }
            }
        }
        Value::Array(values) => values
            .iter()
            .for_each(|value| collect_queries(value, found)),
        _ => {}
    }
}

/// Splits a query into words, skipping quoted strings.
fn words(query: &str) -> Vec<&str> {
    let unquoted = query.split('"').step_by(2);
    let words = unquoted.flat_map(|part| part.split(|c: char| !c.is_alphanumeric() && c != '_'));
    words.filter(|word| !word.is_empty()).collect()
}

/// Splits a time series name into its documented metric and suffix.
fn metric(series: &str) -> Option<(&'static Metric, &str)> {
    METRICS.iter().find_map(|metric| {
        let suffix = series.strip_prefix(metric.name)?;
        let known = match metric.kind {
            "histogram" => ["_bucket", "_count", "_sum"].contains(&suffix),
            _ => suffix.is_empty(),
        };
        known.then_some((metric, suffix))
    })
}

/// Returns a message for each undocumented metric or label in `query`.
fn errors(query: &str) -> Vec<String> {
    let mut errors = Vec::new();
    let mut labels = BTreeSet::new();
    for series in words(query)
        .iter()
        .filter(|word| word.starts_with("redlock"))
    {
        match metric(series) {
            None => errors.push(format!("unknown metric {series}")),
            Some((metric, suffix)) => {
                labels.extend(metric.labels.iter().copied());
                labels.extend((suffix == "_bucket").then_some("le"));
            }
        }
    }
    let grouped = query
        .split("by (")
        .skip(1)
        .map(|rest| rest.split(')').next().unwrap_or_default());
    for label in grouped.flat_map(|list| list.split(',').map(str::trim)) {
        if !labels.contains(label) {
            errors.push(format!("unknown label {label}"));
        }
    }
    errors
}

#[test]
fn dashboard_uses_exactly_the_documented_metrics() {
    let dashboard =
        serde_json::from_str(&read_repo_file("examples/metrics_dashboard.json")).unwrap();
    let mut found = Vec::new();
    collect_queries(&dashboard, &mut found);
    let mut used = BTreeSet::new();
    for query in &found {
        assert_eq!(errors(query), [""; 0], "{query}");
        let metrics = words(query).into_iter().filter_map(metric);
        used.extend(metrics.map(|(metric, _)| metric.name));
    }
    let all: BTreeSet<_> = METRICS.iter().map(|metric| metric.name).collect();
    assert_eq!(used, all);
}

#[test]
fn query_check_detects_unknown_metrics_and_labels() {
    assert_eq!(
        errors("sum by (reason) (rate(redlock_losses_total[5m]))"),
        [""; 0]
    );
    assert_eq!(errors("redlock_lost"), ["unknown metric redlock_lost"]);
    assert_eq!(errors("redlock_locks_held_bucket").len(), 1);
    assert_eq!(
        errors("redlock_wait_seconds").len(),
        1,
        "a histogram series requires a suffix"
    );
    assert_eq!(
        errors("sum by (kind) (redlock_losses_total)"),
        ["unknown label kind"]
    );
}
