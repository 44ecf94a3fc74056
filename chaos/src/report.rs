//! The output of a harness: a row per round, all violations, and `N passed, N failed` in the last
//! line.

use std::time::Duration;

use comfy_table::{Table, presets};

use crate::checker::Findings;

/// The result of one round, or of one seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Row {
    /// The value for `--round` or `--seed` that repeats it.
    pub(crate) name: String,
    pub(crate) faults: String,
    pub(crate) verdict: Findings,
    /// The longest time without a `250` for a client.
    pub(crate) pause: Option<Duration>,
    /// The same for clients of nodes without a fault.
    pub(crate) pause_elsewhere: Option<Duration>,
}

impl Row {
    /// Whether nothing was violated.
    pub(crate) fn passed(&self) -> bool {
        self.verdict.violations.is_empty()
    }
}

/// The results of all rounds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) rows: Vec<Row>,
    /// Lines with measurements, printed below the table.
    pub(crate) measured: Vec<String>,
}

impl Report {
    /// Prints the report. Returns whether everything passed, which needs at least one round.
    #[must_use]
    pub(crate) fn print(&self) -> bool {
        println!("{}", self.table());
        for row in &self.rows {
            for violation in &row.verdict.violations {
                println!("round {}: VIOLATION: {violation}", row.name);
            }
        }
        let kinds = self.total().verdict.kinds;
        if !kinds.is_empty() {
            let kinds: Vec<_> = kinds.iter().map(|(kind, n)| format!("{kind} {n}")).collect();
            println!("acknowledged besides ordinary mail: {}", kinds.join(", "));
        }
        for line in &self.measured {
            println!("{line}");
        }
        let failed = self.rows.iter().filter(|row| !row.passed()).count();
        println!("{} passed, {failed} failed", self.rows.len() - failed);
        failed == 0 && !self.rows.is_empty()
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_style(presets::UTF8_BORDERS_ONLY);
        table.set_header([
            "round",
            "faults",
            "acknowledged",
            "delivered",
            "lost",
            "unexpected",
            "duplicated",
            "in flight",
            "second copy",
            "unknown",
            "late",
            "pause",
            "elsewhere",
            "left",
        ]);
        for row in &self.rows {
            table.add_row(cells(row));
        }
        if self.rows.len() > 1 {
            table.add_row(cells(&self.total()));
        }
        table
    }

    fn total(&self) -> Row {
        let mut total = Row { name: "all".to_owned(), ..Row::default() };
        total.verdict.left = Some(0);
        for row in &self.rows {
            total.verdict.add(&row.verdict);
            total.pause = total.pause.max(row.pause);
            total.pause_elsewhere = total.pause_elsewhere.max(row.pause_elsewhere);
        }
        total
    }
}

fn pause_cell(pause: Option<Duration>) -> String {
    match pause {
        Some(pause) => format!("{:.1} s", pause.as_secs_f64()),
        None => "-".to_owned(),
    }
}

fn cells(row: &Row) -> [String; 14] {
    let verdict = &row.verdict;
    [
        row.name.clone(),
        row.faults.clone(),
        verdict.acknowledged.to_string(),
        verdict.delivered.to_string(),
        verdict.lost.to_string(),
        verdict.unexpected.to_string(),
        verdict.duplicated.to_string(),
        verdict.in_flight.to_string(),
        verdict.copied.to_string(),
        verdict.unknown.to_string(),
        verdict.late.to_string(),
        pause_cell(row.pause),
        pause_cell(row.pause_elsewhere),
        verdict.left.map_or_else(|| "?".to_owned(), |left| left.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_without_rounds_or_with_a_violation_does_not_pass() {
        assert!(!Report::default().print());
        let good = Row { name: "1".to_owned(), ..Row::default() };
        let mut report = Report { rows: vec![good.clone()], measured: vec![] };
        assert!(report.print());
        let mut bad = good;
        bad.verdict.violations.push("lost: 1.0".to_owned());
        report.rows.push(bad);
        assert!(!report.print());
        assert!(report.table().to_string().contains("all"));
    }
}
