//! The demo's tables and its verdict.

use serde_json::{Value, json};
use services_commands::{DemoArgs, Table};

use super::Scenario;
use super::player::Prediction;

/// Rows of one recording that are shown unless all are asked for.
const SHOWN: usize = 12;

const DIFFERENT: &str = "DIFFERENT";

/// Counts of one recording, or of all.
#[derive(Default, Clone, Copy)]
struct PredictionTally {
    equal: usize,
    differing: usize,
    left_out: usize,
}

/// Prints tables as recordings end, or JSON at the end.
pub(super) struct DemoReportPrinter {
    all_rows: bool,
    /// Collects the JSON output. `None` when tables are printed.
    recordings: Option<Vec<Value>>,
    all: PredictionTally,
}

impl DemoReportPrinter {
    pub(super) fn new(args: &DemoArgs) -> Self {
        Self {
            all_rows: args.all_rows,
            recordings: args.json.then(Vec::new),
            all: PredictionTally::default(),
        }
    }

    pub(super) fn add_recording(&mut self, scenario: &Scenario, rows: &[Prediction]) {
        let mut counts = PredictionTally::default();
        let mut shown = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            let verdict = counts.add(row);
            if self.all_rows || index < SHOWN || verdict == DIFFERENT {
                shown.push((row, verdict));
            }
        }

        self.all.equal += counts.equal;
        self.all.differing += counts.differing;
        self.all.left_out += counts.left_out;

        match &mut self.recordings {
            Some(recordings) => recordings.push(recording_json(scenario, &shown, counts)),
            None => print_recording(scenario, &shown, counts),
        }
    }

    /// Prints the verdict on everything.
    #[expect(clippy::print_stdout, reason = "the verdict is this command's output")]
    pub(super) fn finish(&self) {
        match &self.recordings {
            Some(recordings) => {
                let all = self.all.as_json();
                println!("{}", json!({ "recordings": recordings, "counts": all }));
            }
            None => println!(
                "{} predictions equal vLLM's own cached tokens, {} differ, {} cannot be compared",
                self.all.equal, self.all.differing, self.all.left_out
            ),
        }
    }

    pub(super) fn compared(&self) -> usize {
        self.all.equal + self.all.differing
    }

    pub(super) fn differing(&self) -> usize {
        self.all.differing
    }
}

/// `shown` are rows with their verdicts.
fn recording_json(
    scenario: &Scenario,
    shown: &[(&Prediction, &str)],
    counts: PredictionTally,
) -> Value {
    let rows = shown.iter().map(|(row, verdict)| {
        json!({
            "prompt": row.prompt,
            "prompt_tokens": row.prompt_tokens,
            "predicted": row.predicted,
            "reported": row.reported,
            "verdict": verdict,
        })
    });

    json!({
        "recording": scenario.recording.tag,
        "version": scenario.recording.meta.vllm.version,
        "endpoint": scenario.address,
        "model": scenario.model,
        "messages": scenario.recording.published.len(),
        "rows": rows.collect::<Value>(),
        "counts": counts.as_json(),
    })
}

#[expect(clippy::print_stdout, reason = "the table is this command's output")]
fn print_recording(scenario: &Scenario, shown: &[(&Prediction, &str)], counts: PredictionTally) {
    let meta = &scenario.recording.meta;
    println!(
        "{}: vLLM {}, {}, {} tokens per block, {} messages, endpoint {}, model {}",
        scenario.recording.tag,
        meta.vllm.version,
        meta.algorithm,
        meta.block_size,
        scenario.recording.published.len(),
        scenario.address,
        scenario.model,
    );

    let mut table = Table::new(["prompt", "tokens", "predicted", "vLLM said", "verdict"]);
    for (row, verdict) in shown {
        table.row([
            row.prompt.clone(),
            row.prompt_tokens.to_string(),
            row.predicted.to_string(),
            row.reported.to_string(),
            (*verdict).to_owned(),
        ]);
    }
    print!("{}", table.render());

    let row_count = counts.equal + counts.differing + counts.left_out;
    println!(
        "{} equal, {} different, {} left out, of {row_count} rows",
        counts.equal, counts.differing, counts.left_out,
    );
    if shown.len() < row_count {
        println!("(every row: --all-rows)");
    }
    println!();
}

impl PredictionTally {
    /// Counts the row, and returns its verdict.
    fn add(&mut self, row: &Prediction) -> &'static str {
        if let Some(reason) = row.left_out {
            self.left_out += 1;
            return reason;
        }
        if row.predicted == row.reported {
            self.equal += 1;
            return "equal";
        }
        self.differing += 1;
        DIFFERENT
    }

    fn as_json(self) -> Value {
        json!({ "equal": self.equal, "different": self.differing, "left_out": self.left_out })
    }
}
