//! The worker as a process: the request on its standard input, and messages on its standard output.

use std::{
    io::{self, BufRead as _, Write as _},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

use quorate_backup::{AnyOperation, ErrorKind, Message, PROGRAM, Request};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Job, Result, job::cancelled, parallel::RUNTIME};

/// How long a cancelled request may take to remove its lock. A dead target would keep it much longer.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The `main` of the program.
pub fn main() -> ExitCode {
    let mut line = String::new();
    let Some(request) = io::stdin().read_line(&mut line).ok().and_then(|_| serde_json::from_str(&line).ok())
    else {
        // The parser's message could quote a password.
        eprintln!("{PROGRAM}: invalid request; only guestd runs this program");
        return ExitCode::from(2);
    };
    let result = supervise(request);
    let code = if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE };
    send(&Message::Done(result));
    code
}

fn supervise(request: Request) -> Result<serde_json::Value> {
    let outlives_caller =
        matches!(&request.operation, AnyOperation::Serve(serve) if serve.idle_seconds.is_some());
    let job = Job::new(|event| send(&Message::Event(event)));
    // `None` asks for cancellation.
    let (sender, receiver) = mpsc::channel();
    let (on_input, on_signal, working) = (sender.clone(), sender.clone(), job.clone());
    thread::spawn(move || {
        if io::stdin().lock().fill_buf().is_ok_and(|input| !input.is_empty()) || !outlives_caller {
            let _ = on_input.send(None);
        }
    });
    RUNTIME.spawn(async move {
        if let Ok(mut terminate) = signal(SignalKind::terminate()) {
            terminate.recv().await;
            let _ = on_signal.send(None);
        }
    });
    thread::spawn(move || {
        let result = thread::spawn(move || crate::run(&request, &working)).join();
        let panicked = |_| Err(ErrorKind::Host.error("the backup worker has crashed; see the system log"));
        let _ = sender.send(Some(result.unwrap_or_else(panicked)));
    });
    if let Ok(Some(result)) = receiver.recv() {
        return result;
    }
    job.cancel();
    std::iter::from_fn(|| receiver.recv_timeout(CLEANUP_TIMEOUT).ok())
        .flatten()
        .next()
        .unwrap_or(Err(cancelled()))
}

fn send(message: &Message) {
    let mut line = serde_json::to_vec(message).expect("a message is valid JSON");
    line.push(b'\n');
    // Without a reader, the end of the input decides whether the work goes on.
    let _ = io::stdout().lock().write_all(&line);
}
