//! Formats benchmark results as Markdown.

use std::fmt;

use crate::series::Series;

/// The results of one benchmark, in Markdown.
#[derive(Debug)]
pub(crate) struct Report(String);

/// A Markdown table.
#[derive(Debug)]
pub(crate) struct Table(String);

impl Report {
    pub(crate) fn new(title: &str, introduction: &str) -> Self {
        Self(format!("# {title}\n\n{introduction}\n"))
    }

    pub(crate) fn add(&mut self, Table(table): Table) {
        self.0 += &table;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Table {
    pub(crate) fn new<S: AsRef<str>>(title: &str, columns: &[S]) -> Self {
        let mut table = Self(format!("\n## {title}\n\n"));
        table.row(columns.iter().map(|column| column.as_ref().to_owned()));
        table.0 += &format!("|---{}|\n", "|--:".repeat(columns.len() - 1));
        table
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let cells: Vec<_> = cells.into_iter().collect();
        self.0 += &format!("| {} |\n", cells.join(" | "));
    }
}

/// Formats a number with a precision suited to its magnitude, or as a dash if it wasn't measured.
pub(crate) fn number(number: f64) -> String {
    match number {
        ..10.0 => format!("{number:.2}"),
        ..100.0 => format!("{number:.1}"),
        _ if number.is_finite() => format!("{number:.0}"),
        _ => "–".to_owned(),
    }
}

/// Formats the median, followed by the first and third quartiles in parentheses.
pub(crate) fn with_quartiles(values: &Series) -> String {
    let (from, to) = values.quartiles();
    format!(
        "{} ({}–{})",
        number(values.median()),
        number(from),
        number(to)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_renders_as_markdown() {
        let mut report = Report::new("Title", "Text.");
        let mut table = Table::new("Table", &["", "figure"]);
        let rounds = [1.0, 2.0, 3.0, 4.0].into_iter().collect();
        table.row(["row".to_owned(), with_quartiles(&rounds)]);
        report.add(table);
        let expected = "# Title\n\nText.\n\n## Table\n\n|  | figure |\n|---|--:|\n\
                        | row | 2.00 (1.00–3.00) |\n";
        assert_eq!(report.to_string(), expected);
        assert_eq!(number(f64::NAN), "–");
    }
}
