//! The violations, counts and times of a run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Further violations of a rule are only counted, so that they do not hide those of other rules.
const VIOLATIONS_SHOWN: usize = 4;

/// Clones write into the same run.
#[derive(Clone)]
pub(crate) struct FindingsRecorder {
    run: Arc<Mutex<RunRecord>>,
    verbose: bool,
}

pub(crate) struct RunRecord {
    pub(crate) began: Instant,
    step: String,
    history_lost: bool,
    tail_lost: bool,
    violations_by_rule: BTreeMap<String, usize>,
    /// The first violations, each with its time, step and rule.
    pub(crate) violations: Vec<String>,
    pub(crate) more_violations: usize,
    /// For each diagnosed fault, its step and what `doctor` said.
    pub(crate) diagnoses: Vec<String>,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) longest: BTreeMap<&'static str, Duration>,
}

impl RunRecord {
    fn new() -> Self {
        Self {
            began: Instant::now(),
            step: "start".to_owned(),
            history_lost: false,
            tail_lost: false,
            violations_by_rule: BTreeMap::new(),
            violations: Vec::new(),
            more_violations: 0,
            diagnoses: Vec::new(),
            counts: BTreeMap::new(),
            longest: BTreeMap::new(),
        }
    }

    pub(crate) fn is_violated(&self) -> bool {
        !self.violations.is_empty()
    }
}

impl FindingsRecorder {
    pub(crate) fn new(verbose: bool) -> Self {
        let run = Arc::new(Mutex::new(RunRecord::new()));
        Self { run, verbose }
    }

    /// Ends the run and begins the next one.
    pub(crate) fn take(&self) -> RunRecord {
        std::mem::replace(&mut *self.run.lock(), RunRecord::new())
    }

    /// Names the step of the schedule that begins now.
    pub(crate) fn step(&self, step: String) {
        self.log(&step);
        self.run.lock().step = step;
    }

    pub(crate) fn current_step(&self) -> String {
        self.run.lock().step.clone()
    }

    /// `rule` is an invariant's name, or a word such as `hang` or `exit`.
    pub(crate) fn violation(&self, rule: &str, what: String) {
        self.log(&format!("VIOLATION of {rule}: {what}"));
        let mut run = self.run.lock();
        let of_rule = run.violations_by_rule.entry(rule.to_owned()).or_default();
        *of_rule += 1;

        if *of_rule <= VIOLATIONS_SHOWN {
            let at = run.began.elapsed().as_secs_f64();
            let line = format!("{at:.3} s, step `{}`: {rule}: {what}", run.step);
            run.violations.push(line);
        } else {
            run.more_violations += 1;
        }
    }

    pub(crate) fn diagnosed(&self, what: &str) {
        let mut run = self.run.lock();
        let line = format!("step `{}`: {what}", run.step);
        run.diagnoses.push(line);
    }

    pub(crate) fn count(&self, name: &'static str, more: u64) {
        *self.run.lock().counts.entry(name).or_default() += more;
    }

    pub(crate) fn counted(&self, name: &str) -> u64 {
        self.run.lock().counts.get(name).copied().unwrap_or(0)
    }

    /// Keeps the longest time of each name.
    pub(crate) fn measure(&self, name: &'static str, time: Duration) {
        let mut run = self.run.lock();
        let longest = run.longest.entry(name).or_default();
        *longest = time.max(*longest);
    }

    /// The scenario wiped the store. From now on engines' positions may go back, and endpoints need
    /// not be exact.
    pub(crate) fn set_history_lost(&self) {
        self.run.lock().history_lost = true;
    }

    /// The store may lose its latest writes. Engines' positions may go back, but must be repaired.
    pub(crate) fn set_tail_lost(&self) {
        self.run.lock().tail_lost = true;
    }

    pub(crate) fn positions_may_go_back(&self) -> bool {
        let run = self.run.lock();
        run.history_lost || run.tail_lost
    }

    pub(crate) fn is_history_lost(&self) -> bool {
        self.run.lock().history_lost
    }

    #[expect(clippy::print_stderr, reason = "the output of --verbose")]
    pub(crate) fn log(&self, line: &str) {
        if self.verbose {
            let at = self.run.lock().began.elapsed().as_secs_f64();
            eprintln!("{at:9.3} {line}");
        }
    }
}
