//! Terminal output: relative times, escaped names, and tables that fit the width.

use std::io::stdout;
use std::time::{Duration, UNIX_EPOCH};

use proto_api::v1::TrustReason;
use terminal_size::terminal_size_of;

/// Columns are never truncated below this width, so every number fits.
const COLUMN_WIDTH_MIN: usize = 20;

pub(crate) use common_server::escape::escaped;

const GAP: &str = "  ";

/// How long ago a Unix time was, by this machine's clock.
pub(crate) fn ago(time: Duration) -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    scorer_analytics::span(now.saturating_sub(time)) + " ago"
}

/// A cell for a value that may be missing.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Empty if no row has a reason for its trust, so that the column is left out.
pub(crate) fn reason_heading(mut reasons: impl Iterator<Item = TrustReason>) -> &'static str {
    if reasons.any(|reason| reason != TrustReason::Unspecified) {
        "reason"
    } else {
        ""
    }
}

pub(crate) fn reason_cell(reason: TrustReason) -> String {
    match reason {
        TrustReason::Unspecified => String::new(),
        _ => reason.as_str().to_owned(),
    }
}

/// The column for a hybrid model's attention blocks beyond the hit. It is left out if no row has any.
pub(crate) struct AttentionColumn {
    is_shown: bool,
}

impl AttentionColumn {
    pub(crate) fn of(mut tokens: impl Iterator<Item = u32>) -> Self {
        Self {
            is_shown: tokens.any(|tokens| tokens > 0),
        }
    }

    pub(crate) fn heading(&self) -> &'static str {
        if self.is_shown { "attention" } else { "" }
    }

    pub(crate) fn cell(&self, tokens: u32) -> String {
        if self.is_shown {
            tokens.to_string()
        } else {
            String::new()
        }
    }

    /// The lines below the table.
    pub(crate) fn legend(&self) -> &'static str {
        if self.is_shown {
            "attention: further tokens whose attention blocks the engine holds without a Mamba state or sliding window\n\
             it computes them once more, and later prompts then hit, so routing counts them as nearly cached\n"
        } else {
            ""
        }
    }
}

/// Rows of text under a heading. Numeric columns are aligned right, others left. A column without
/// a heading and without text is left out.
pub struct Table<const N: usize> {
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    pub fn new(heading: [&str; N]) -> Self {
        Self {
            rows: vec![heading.map(str::to_owned)],
        }
    }

    pub fn row(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| escaped(&cell)));
    }

    /// Columns that do not fit the terminal follow below, with the first column again. Addresses
    /// and ids stay whole, because other commands take them.
    pub fn render(&self) -> String {
        let terminal = terminal_size_of(stdout());
        self.render_within(terminal.map_or(usize::MAX, |(width, _)| width.0.into()))
    }

    fn render_within(&self, line_width: usize) -> String {
        let width_beside = |width: usize| {
            line_width
                .saturating_sub(width + GAP.len())
                .max(COLUMN_WIDTH_MIN)
        };
        let first = self.column(0, width_beside(COLUMN_WIDTH_MIN));

        let mut text = String::new();
        let mut columns = vec![first];
        let mut used_width = first.width;
        for index in 1..N {
            let column = self.column(index, width_beside(first.width));
            if column.width == 0 {
                continue;
            }

            if columns.len() > 1 && used_width + GAP.len() + column.width > line_width {
                text += &self.lines(&columns);
                text.push('\n');
                columns.truncate(1);
                used_width = first.width;
            }
            columns.push(column);
            used_width += GAP.len() + column.width;
        }

        text + self.lines(&columns).as_str()
    }

    fn column(&self, index: usize, width_max: usize) -> Column {
        let cells = || self.rows.iter().map(|row| &row[index]);
        let widest = cells().map(|cell| cell.chars().count()).max().unwrap_or(0);
        Column {
            index,
            width: widest.min(width_max),
            is_numeric: cells().skip(1).all(|cell| is_number(cell)),
        }
    }

    fn lines(&self, columns: &[Column]) -> String {
        let mut text = String::new();
        for row in &self.rows {
            let cells: Vec<String> = columns
                .iter()
                .map(|column| column.fit(&row[column.index]))
                .collect();
            text += cells.join(GAP).trim_end();
            text.push('\n');
        }
        text
    }
}

#[derive(Clone, Copy)]
struct Column {
    index: usize,
    /// In characters.
    width: usize,
    is_numeric: bool,
}

impl Column {
    /// Pads or truncates the cell to the column's width.
    fn fit(self, cell: &str) -> String {
        let width = self.width;
        if cell.chars().count() > width {
            cell.chars().take(width - 1).chain(['…']).collect()
        } else if self.is_numeric {
            format!("{cell:>width$}")
        } else {
            format!("{cell:<width$}")
        }
    }
}

fn is_number(cell: &str) -> bool {
    cell.chars()
        .all(|character| character.is_ascii_digit() || ".-%".contains(character))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_aligns_numbers_right_and_text_left() {
        let mut table = Table::new(["name", "tokens"]);
        table.row(["a".to_owned(), "7".to_owned()]);
        table.row(["longer".to_owned(), "1234".to_owned()]);
        assert_eq!(
            table.render_within(usize::MAX),
            "name    tokens\na            7\nlonger    1234\n"
        );
    }

    #[test]
    fn table_truncates_long_text_but_not_numbers() {
        let mut table = Table::new(["name", "tokens"]);
        table.row(["m".repeat(4096), "1234567".to_owned()]);
        for (room, kept) in [(80, 57), (0, 19)] {
            let row = format!("\n{}…  1234567\n", "m".repeat(kept));
            assert!(table.render_within(room).ends_with(&row), "{room}");
        }
    }

    #[test]
    fn table_wraps_columns_that_exceed_the_width() {
        let mut table = Table::new(["endpoint", "trust", "gpu"]);
        table.row(["10.0.0.1:8000", "exact", "7"].map(str::to_owned));
        assert_eq!(table.render_within(25).lines().count(), 2);
        assert_eq!(
            table.render_within(24),
            "endpoint       trust\n10.0.0.1:8000  exact\n\nendpoint       gpu\n10.0.0.1:8000    7\n"
        );
    }

    #[test]
    fn terminal_control_characters_are_escaped() {
        assert_eq!(
            escaped("<b>é\u{1b}[2J\u{202e}'\n"),
            r"<b>é\u{1b}[2J\u{202e}'\n"
        );
    }
}
