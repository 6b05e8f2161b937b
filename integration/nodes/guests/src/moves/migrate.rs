//! One migration, followed state by state, while something goes wrong.

use std::time::{Duration, Instant};

use quorate_proto::migration::v1::{
    MigrateRequest, MigrationType, migrate_response::Event, migration_service_client::MigrationServiceClient,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    plan::{Blow, Guest, Move, STATES},
    strike::{DATA, Way},
};

/// How long a migration may take, whatever happens: a multiple of its own limits.
const PATIENCE: Duration = Duration::from_secs(300);

/// How a migration ended, as its caller was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The guest is on the target.
    Moved {
        /// For how long it was stopped, in milliseconds.
        downtime_ms: u64,
    },
    /// It is where it was.
    Stayed(String),
    /// It was not begun.
    Refused(String),
    /// The connection broke: it may have gone on.
    Unknown(String),
}

/// What was told.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// Each state, and how many milliseconds after the call it was told.
    pub states: Vec<(u64, String)>,
    /// The end.
    pub answer: Answer,
    /// The fault was begun before the end was told; false in records that do not say.
    #[serde(default)]
    pub struck_in_flight: bool,
}

/// Moves a guest while something goes wrong; everything is mended then, but for a node that is lost.
///
/// # Errors
/// What a fault cannot be done or undone for.
pub async fn migrate(way: Way<'_>, plan: &Move) -> anyhow::Result<Told> {
    let (reached, state) = watch::channel(0);
    let follow = follow(way, plan, reached);
    let Some(blow) = &plan.blow else { return Ok(follow.await) };
    let (told, struck) = tokio::join!(follow, strike(way, blow, state));
    struck.map(|struck_in_flight| Told { struck_in_flight, ..told })
}

/// Says whether the migration was still under way.
async fn strike(way: Way<'_>, blow: &Blow, mut state: watch::Receiver<usize>) -> anyhow::Result<bool> {
    let wanted = STATES.iter().position(|state| *state == blow.state).unwrap_or_default() + 1;
    // Who tells it has gone: then it is over, and the fault comes afterwards.
    let _ = state.wait_for(|state| *state >= wanted).await;
    tokio::time::sleep(blow.after).await;
    let in_flight = state.has_changed().is_ok();
    way.strike(&blow.fault).await?;
    tokio::time::sleep(blow.lasts).await;
    way.mend(&blow.fault).await?;
    Ok(in_flight)
}

async fn follow(way: Way<'_>, plan: &Move, reached: watch::Sender<usize>) -> Told {
    let begun = Instant::now();
    let mut states: Vec<(u64, String)> = Vec::new();
    let mut tell = |state: &str| {
        if states.last().is_none_or(|(_, last)| last != state) {
            states.push((u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX), state.to_owned()));
        }
        if let Some(index) = STATES.iter().position(|known| *known == state) {
            reached.send_replace(index + 1);
        }
    };
    let answer = tokio::time::timeout(PATIENCE, listen(way, plan, &mut tell)).await;
    let answer = answer.unwrap_or_else(|_| Answer::Unknown(format!("no end within {PATIENCE:?}")));
    Told { states, answer, struck_in_flight: false }
}

async fn listen(way: Way<'_>, plan: &Move, tell: &mut impl FnMut(&str)) -> Answer {
    let kind = if plan.secure { MigrationType::Secure } else { MigrationType::Insecure };
    let request = MigrateRequest {
        vmid: way.vmid,
        target: way.target.name().to_owned(),
        online: plan.guest.runs(),
        with_local_disks: plan.guest == Guest::Local,
        migration_network: format!("{}/24", way.source.address_in(DATA)),
        migration_type: kind.into(),
        bytes_per_second: Some(plan.limit),
        ..MigrateRequest::default()
    };
    let mut stream = match MigrationServiceClient::new(way.source.gateway()).migrate(request).await {
        Ok(stream) => stream.into_inner(),
        Err(status) => return Answer::Refused(status.message().to_owned()),
    };
    loop {
        match stream.message().await.map(|told| told.and_then(|told| told.event)) {
            Ok(Some(Event::Progress(progress))) => tell(&progress.state),
            Ok(Some(Event::Message(_))) => {}
            Ok(Some(Event::Ended(ended))) if ended.moved => {
                return Answer::Moved { downtime_ms: ended.downtime_ms };
            }
            Ok(Some(Event::Ended(ended))) => {
                return Answer::Stayed(format!("{}: {}", ended.reason, ended.message));
            }
            Ok(None) => return Answer::Unknown("the stream ended".to_owned()),
            Err(status) => return Answer::Unknown(status.message().to_owned()),
        }
    }
}
