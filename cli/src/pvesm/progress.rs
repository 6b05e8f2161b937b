//! The progress of an upload or a download: a bar on a terminal, and otherwise a line every few seconds.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use serde_json::json;

use crate::output::Output;

/// The shortest interval between two lines.
const LINE_INTERVAL: Duration = Duration::from_secs(2);
/// Both fit 80 columns.
const WITH_TOTAL: &str = "[{bar:20}] {percent:>3} %  {bytes}/{total_bytes}  {bytes_per_sec}  {eta} left";
const WITHOUT_TOTAL: &str = "{bytes}  {bytes_per_sec}";

/// Shows a transfer. Dropping it erases the bar.
pub(super) struct Progress {
    bar: ProgressBar,
    last_line: Instant,
}

impl Progress {
    pub(super) fn new(out: &Output<'_>) -> Self {
        let target = if out.is_json() { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stdout() };
        let bar = ProgressBar::with_draw_target(None, target).with_finish(ProgressFinish::AndClear);
        Self { bar: bar.with_style(style(WITHOUT_TOTAL)), last_line: Instant::now() }
    }

    /// `total` is 0 if it is unknown.
    pub(super) fn update(
        &mut self,
        done: u64,
        total: u64,
        out: &mut Output<'_>,
    ) -> Result<(), crate::error::Error> {
        if !self.bar.is_hidden() {
            if total > 0 && self.bar.length() != Some(total) {
                self.bar.set_style(style(WITH_TOTAL));
                self.bar.set_length(total);
            }
            self.bar.set_position(done);
        } else if self.last_line.elapsed() >= LINE_INTERVAL {
            self.last_line = Instant::now();
            out.line(
                &json!({ "event": "progress", "done_bytes": done, "total_bytes": total }),
                || match total {
                    0 => format!("transferred {} MiB", done >> 20),
                    _ => format!("transferred {} of {} MiB", done >> 20, total >> 20),
                },
            )?;
        }
        Ok(())
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is valid").progress_chars("#-")
}
