//! Each procedure is also a task: its events become the log, and cancelling the task cancels it.

use quorate_task::{Origin, Recorder, Spec, Task};
use tonic::{Status, metadata::MetadataMap};

use super::{Context, Level, Runner, journal::Outcome};
use crate::error::Error;

/// Begins the task of a new procedure.
pub(super) async fn begin(runner: &Runner, recorder: &Recorder, context: &Context) {
    let spec = {
        let record = context.record();
        Spec {
            summary: record.description.clone(),
            resume_key: record.id.clone(),
            root_only: record.root_only,
            ..Spec::new(&record.kind, &record.id)
        }
    };
    let task = recorder.begin(spec, &Origin::user(context.user(), None)).await;
    let mut metadata = MetadataMap::new();
    task.identify(&mut metadata);
    let _ = context.task().set(metadata);
    tokio::spawn(mirror(runner.clone(), context.clone(), task, 0));
}

/// Continues the tasks of the procedures that the previous run left unfinished.
pub(super) fn recover(runner: &Runner, recorder: &Recorder, recovered: Vec<Task>) {
    for task in recovered {
        if let Ok(context) = runner.find(&task.resume_key()) {
            let logged = context.record().events.back().map_or(0, |event| event.sequence);
            tokio::spawn(mirror(runner.clone(), context, task, logged));
        } else {
            let error = recorder.interrupted("its procedure is no longer in the journal");
            tokio::spawn(async move { task.finish(Err(&error)).await });
        }
    }
}

/// Logs the events after the sequence number `logged`, until the procedure ends or clusterd stops.
async fn mirror(runner: Runner, context: Context, task: Task, mut logged: u64) {
    let (mut updates, cancellation, mut is_cancelled) = (context.subscribe(), task.cancellation(), false);
    let outcome = loop {
        {
            let record = updates.borrow_and_update();
            for event in record.events.iter().filter(|event| event.sequence > logged) {
                if event.level == i32::from(Level::Warning) {
                    task.warn(&event.message);
                } else {
                    task.log(&event.message);
                }
            }
            logged = record.events.back().map_or(logged, |event| event.sequence);
            if let Some(end) = &record.end {
                break end.outcome.clone();
            }
        }
        tokio::select! {
            changed = runner.changed(context.id(), &mut updates) => if changed.is_err() { return },
            () = cancellation.cancelled(), if !is_cancelled => {
                is_cancelled = true;
                if let Err(error) = runner.cancel(&context).await {
                    task.warn(error.message());
                }
            }
        }
    };
    match outcome {
        Outcome::Succeeded(_) => task.finish(Ok(())).await,
        Outcome::Failed(failure) => task.finish(Err(&Status::from(Error::from(failure)))).await,
    }
}
