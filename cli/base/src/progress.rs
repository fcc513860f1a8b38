//! Shows the progress of long work on standard error, so that it also accompanies `--json`.

use std::io::Write as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish};
use millrace_text::printable;

/// Without a terminal, a line is printed at this interval.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

/// A status line, which a terminal clears when this is dropped.
pub struct Progress {
    spinner: ProgressBar,
    printed_at: Instant,
}

impl Default for Progress {
    fn default() -> Self {
        let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
        Self { spinner, printed_at: Instant::now() }
    }
}

impl Progress {
    /// Reports the current progress.
    pub fn show(&mut self, text: &str) {
        if !self.spinner.is_hidden() {
            self.spinner.set_message(printable(text).into_owned());
            self.spinner.tick();
        } else if self.printed_at.elapsed() >= LINE_INTERVAL {
            self.printed_at = Instant::now();
            // There is nowhere to report a failure of standard error.
            let _ = writeln!(std::io::stderr(), "{}", printable(text));
        }
    }
}
