//! Migration progress: a progress bar on a terminal, plain lines elsewhere.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_proto::migration::v1::Progress;
use serde::Serialize;

use crate::output::{Output, printable};

/// Minimum interval between two progress lines.
const LINE_INTERVAL: Duration = Duration::from_secs(1);
/// Fits 80 columns: `precopy    [#####---------------]  25 %  64/256 MiB  98 MiB/s  2 s left`.
const TEMPLATE: &str = "{prefix:<10} [{bar:20}] {percent:>3} %{msg}";

/// Renders progress events.
pub(super) struct Display {
    /// Opens the terminal for a new bar. A hidden target selects plain lines.
    target: Box<dyn Fn() -> ProgressDrawTarget>,
    bar: Option<ProgressBar>,
    last_line: Option<Instant>,
}

impl Display {
    /// Draws a bar only if `use_bar` is set and standard output is a terminal that can redraw a line.
    pub(super) fn new(use_bar: bool) -> Self {
        let target = if use_bar { ProgressDrawTarget::stdout } else { ProgressDrawTarget::hidden };
        Self { target: Box::new(target), bar: None, last_line: None }
    }

    /// Updates the bar, or prints a line at most once a second.
    pub(super) fn progress(
        &mut self,
        progress: &Progress,
        out: &mut Output<'_>,
    ) -> Result<(), crate::error::Error> {
        let bar = self.bar.get_or_insert_with(|| {
            let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid");
            ProgressBar::with_draw_target(Some(1), (self.target)()).with_style(style.progress_chars("#-"))
        });
        if !bar.is_hidden() {
            draw(bar, progress);
            return Ok(());
        }
        let is_empty = progress.memory_total + progress.disk_total == 0 && !out.is_json();
        if is_empty || self.last_line.is_some_and(|last| last.elapsed() < LINE_INTERVAL) {
            return Ok(());
        }
        self.last_line = Some(Instant::now());
        out.line(&Line::of(progress), || numbers(progress))
    }

    /// Erases the bar before other output.
    pub(super) fn clear(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

/// The numbers as `-o json` prints them.
#[derive(Debug, Serialize)]
struct Line<'a> {
    event: &'static str,
    state: &'a str,
    memory_transferred: u64,
    memory_remaining: u64,
    memory_total: u64,
    disk_done: u64,
    disk_total: u64,
    bytes_per_second: u64,
    dirty_bytes_per_second: u64,
    expected_downtime_ms: u64,
    remaining_ms: Option<u64>,
    elapsed_ms: u64,
}

impl<'a> Line<'a> {
    fn of(progress: &'a Progress) -> Self {
        Self {
            event: "progress",
            state: &progress.state,
            memory_transferred: progress.memory_transferred,
            memory_remaining: progress.memory_remaining,
            memory_total: progress.memory_total,
            disk_done: progress.disk_done,
            disk_total: progress.disk_total,
            bytes_per_second: progress.bytes_per_second,
            dirty_bytes_per_second: progress.dirty_bytes_per_second,
            expected_downtime_ms: progress.expected_downtime_ms,
            remaining_ms: progress.remaining_ms,
            elapsed_ms: progress.elapsed_ms,
        }
    }
}

fn mib(bytes: u64) -> u64 {
    bytes >> 20
}

/// Rounds up to seconds or minutes: `3 s`, `4 min`.
fn duration(millis: u64) -> String {
    match millis.div_ceil(1000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds.div_ceil(60)),
    }
}

/// Everything on one line, for logs.
fn numbers(progress: &Progress) -> String {
    let mut parts = Vec::new();
    if progress.memory_total > 0 {
        let (left, total) = (mib(progress.memory_remaining), mib(progress.memory_total));
        parts.push(format!(
            "memory {} MiB sent, {left} of {total} MiB left",
            mib(progress.memory_transferred)
        ));
    }
    if progress.disk_total > 0 {
        parts.push(format!("disks {} of {} MiB", mib(progress.disk_done), mib(progress.disk_total)));
    }
    if progress.bytes_per_second > 0 {
        parts.push(format!("{} MiB/s", mib(progress.bytes_per_second)));
    }
    if progress.dirty_bytes_per_second > 0 {
        parts.push(format!("dirty rate {} MiB/s", mib(progress.dirty_bytes_per_second)));
    }
    if progress.expected_downtime_ms > 0 {
        parts.push(format!("expected downtime {} ms", progress.expected_downtime_ms));
    }
    parts.extend(progress.remaining_ms.map(|left| format!("{} left", duration(left))));
    if parts.is_empty() {
        progress.state.clone()
    } else {
        format!("{}: {}", progress.state, parts.join("; "))
    }
}

fn draw(bar: &ProgressBar, progress: &Progress) {
    let total = progress.memory_total + progress.disk_total;
    let done = progress.memory_total.saturating_sub(progress.memory_remaining) + progress.disk_done;
    let mut text = String::new();
    if total > 0 {
        text += &match total >> 30 {
            gib @ 100.. => format!("  {}/{gib} GiB", done >> 30),
            _ => format!("  {}/{} MiB", mib(done), mib(total)),
        };
    }
    if progress.bytes_per_second > 0 {
        text += &format!("  {} MiB/s", mib(progress.bytes_per_second));
    }
    if let Some(left) = progress.remaining_ms {
        text += &format!("  {} left", duration(left));
    }
    bar.update(|state| {
        // A bar of length 0 would be drawn full.
        state.set_len(total.max(1));
        state.set_pos(done.min(total));
    });
    bar.set_prefix(printable(&progress.state).into_owned());
    bar.set_message(printable(&text).into_owned());
}

#[cfg(test)]
mod tests {
    use std::io;

    use std::sync::{Arc, Mutex};

    use indicatif::TermLike;

    use super::*;
    use crate::output::Format;

    fn halfway() -> Progress {
        Progress {
            state: "precopy".into(),
            memory_transferred: 3 << 20,
            memory_remaining: 2 << 20,
            memory_total: 4 << 20,
            bytes_per_second: 1 << 20,
            remaining_ms: Some(1500),
            ..Progress::default()
        }
    }

    /// A terminal with a single line.
    #[derive(Debug, Clone, Default)]
    struct Terminal(Arc<Mutex<String>>);

    impl Terminal {
        fn line(&self) -> String {
            self.0.lock().unwrap().trim().to_owned()
        }
    }

    impl TermLike for Terminal {
        fn width(&self) -> u16 {
            80
        }
        fn move_cursor_up(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_down(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_left(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn move_cursor_right(&self, _: usize) -> io::Result<()> {
            Ok(())
        }
        fn write_line(&self, text: &str) -> io::Result<()> {
            panic!("the bar left its line: {text}")
        }
        fn write_str(&self, text: &str) -> io::Result<()> {
            self.0.lock().unwrap().push_str(text);
            Ok(())
        }
        fn clear_line(&self) -> io::Result<()> {
            self.0.lock().unwrap().clear();
            Ok(())
        }
        fn flush(&self) -> io::Result<()> {
            Ok(())
        }
    }

    fn lines(format: Format) -> String {
        let mut bytes = Vec::new();
        let mut out = Output::new(format, &mut bytes);
        let mut display = Display::new(false);
        display.progress(&halfway(), &mut out).unwrap();
        display.progress(&halfway(), &mut out).unwrap();
        display.clear();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn numbers_are_told_in_mebibytes_and_only_those_that_are_known() {
        let mut progress = halfway();
        let line = "precopy: memory 3 MiB sent, 2 of 4 MiB left; 1 MiB/s; 2 s left";
        assert_eq!(numbers(&progress), line);
        progress.disk_total = 8 << 20;
        assert!(numbers(&progress).contains("; disks 0 of 8 MiB;"));
        assert_eq!(numbers(&Progress { state: "preparing".into(), ..Progress::default() }), "preparing");
    }

    #[test]
    fn the_bar_stays_on_its_line_and_leaves_nothing_behind() {
        let terminal = Terminal::default();
        let shared = terminal.clone();
        let target = Box::new(move || ProgressDrawTarget::term_like(Box::new(shared.clone())));
        let mut display = Display { target, ..Display::new(true) };
        let mut bytes = Vec::new();
        let mut out = Output::new(Format::Text, &mut bytes);
        display.progress(&halfway(), &mut out).unwrap();
        assert_eq!(terminal.line(), "precopy    [##########----------]  50 %  2/4 MiB  1 MiB/s  2 s left");
        display.clear();
        assert_eq!(terminal.line(), "");
        display.progress(&Progress { state: "preparing".into(), ..Progress::default() }, &mut out).unwrap();
        assert_eq!(terminal.line(), "preparing  [--------------------]   0 %");
        let long = Progress {
            state: "committed".into(),
            memory_total: 512 << 30,
            disk_total: 100 << 30,
            bytes_per_second: 9999 << 20,
            remaining_ms: Some(119_000),
            ..Progress::default()
        };
        display.progress(&long, &mut out).unwrap();
        assert!(terminal.line().starts_with("committed") && terminal.line().len() < 80, "{terminal:?}");
        assert!(bytes.is_empty());
    }

    #[test]
    fn without_a_terminal_there_are_plain_lines_and_not_too_many() {
        let text = lines(Format::Text);
        assert_eq!(text.lines().count(), 1);
        assert!(!text.contains(['\r', '\x1b']), "{text:?}");
        assert!(lines(Format::Json).starts_with(r#"{"event":"progress","state":"precopy","#));
    }
}
