//! A command's output: a table, the same as JSON, and findings.

use std::fmt;

use serde_json::{Map, Value};

/// Rows of named values, and findings.
#[derive(Debug, Default)]
pub struct Report {
    title: String,
    columns: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    notes: Vec<String>,
    findings: Vec<String>,
}

impl Report {
    pub fn new(title: impl Into<String>, columns: &[&'static str]) -> Self {
        Self {
            title: title.into(),
            columns: columns.to_vec(),
            ..Self::default()
        }
    }

    /// Adds a row, with a value for each column.
    pub fn row(&mut self, values: impl IntoIterator<Item = String>) {
        self.rows.push(values.into_iter().collect());
    }

    /// Records an assumption on which the figures rest.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// Records a failed expectation.
    pub fn finding(&mut self, finding: impl Into<String>) {
        self.findings.push(finding.into());
    }

    /// Records a finding unless the condition holds.
    pub fn check(&mut self, holds: bool, finding: impl FnOnce() -> String) {
        if !holds {
            self.finding(finding());
        }
    }

    pub fn is_clean(&self) -> bool {
        self.findings.is_empty()
    }

    /// Values that parse as numbers become JSON numbers.
    pub fn json(&self) -> Value {
        let rows = self.rows.iter().map(|row| {
            let pairs = self.columns.iter().zip(row);
            let pairs = pairs.map(|(column, value)| {
                let number = serde_json::from_str::<serde_json::Number>(value);
                let value = number.map_or_else(|_| Value::from(value.as_str()), Value::Number);
                ((*column).to_owned(), value)
            });
            Value::Object(Map::from_iter(pairs))
        });
        serde_json::json!({
            "title": self.title, "rows": rows.collect::<Vec<_>>(), "notes": self.notes,
            "findings": self.findings,
        })
    }
}

/// A Markdown table, then the notes and the findings.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let header: Vec<_> = self.columns.iter().map(ToString::to_string).collect();
        let mut widths: Vec<_> = header.iter().map(String::len).collect();
        for row in &self.rows {
            for (width, value) in widths.iter_mut().zip(row) {
                *width = (*width).max(value.chars().count());
            }
        }
        let rules = widths.iter().map(|width| "-".repeat(*width)).collect();
        writeln!(f, "{}\n", self.title)?;
        for row in [&header, &rules].into_iter().chain(&self.rows) {
            for (width, value) in widths.iter().zip(row) {
                write!(f, "| {value:<width$} ")?;
            }
            writeln!(f, "|")?;
        }
        for note in &self.notes {
            writeln!(f, "\nNote: {note}")?;
        }
        for finding in &self.findings {
            writeln!(f, "\nNOT RIGHT: {finding}")?;
        }
        Ok(())
    }
}

/// A flag's value as the command line spells it.
pub(crate) fn name_of(value: &impl clap::ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_with_a_failed_check_is_not_clean() {
        let mut report = Report::new("t", &["name", "n"]);
        report.row(["a".to_owned(), "2.5".to_owned()]);
        report.check(true, || "not said".to_owned());
        assert!(report.is_clean());
        assert!(report.to_string().contains("| a    | 2.5 |"), "{report}");
        assert_eq!(report.json()["rows"][0]["n"], 2.5);
        report.check(false, || "said".to_owned());
        assert!(!report.is_clean());
        assert!(report.to_string().contains("NOT RIGHT: said"));
    }
}
