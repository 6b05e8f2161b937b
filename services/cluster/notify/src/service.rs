//! `NotificationService`. The gateway has authorized each call.

use std::collections::{BTreeMap, HashMap};

use quorate_client::Contention;
use quorate_daemon::{caller, clock, status::plain};
use quorate_formats::syntax::property;
use quorate_proto::cluster::v1::{self as api, notification_service_server::NotificationService};
use quorate_types::Reason;
use tonic::{Code, Request, Response, Status};

use crate::{
    Notifier,
    config::{Config, Entry},
    edit::{Action, Edit, not_found, syntax_error},
    notification::Notification,
    queue::Queue,
    schema::{Schema, is_flag, values},
    store::{Snapshot, modified},
    target::Failure,
};

/// Shows only known keys, so not a secret in the wrong file either. `None` for a section of an unknown type.
fn describe(entry: &Entry, config: &Config, queue: &Queue) -> Option<api::NotificationEntry> {
    let Entry { section, secrets, .. } = entry;
    let shown = |key: &'static str| {
        let show = |value: &str| {
            if is_flag(key) { u8::from(section.flag(key, false)).to_string() } else { value.to_owned() }
        };
        (key, values(section, key).into_iter().map(show).collect::<Vec<_>>())
    };
    // A line that lacks its comma has the value in its name.
    let name = |line| {
        property::find(line, "value").and(property::find(line, "name")).map(|name| format!("name={name}"))
    };
    let names = values(secrets, "secret").into_iter().filter_map(name).collect();
    let settings = Schema::of(&section.kind).ok()?.keys().map(shown).chain([("secret", names)]);
    let (queued, last_error) = queue.status(&section.name);
    let origin = match (entry.is_builtin, entry.definitions) {
        (true, 0) => "builtin",
        (true, _) => "modified-builtin",
        (false, _) => "user-created",
    };
    Some(api::NotificationEntry {
        kind: section.kind.clone(),
        name: section.name.clone(),
        settings: settings
            .filter(|(_, values)| !values.is_empty())
            .map(|(key, values)| (key.to_owned(), api::NotificationValues { values }))
            .collect(),
        origin: origin.to_owned(),
        has_secret: !secrets.settings.is_empty(),
        problem: config.lint(entry).err().unwrap_or_default(),
        queued: queued as u32,
        last_error: last_error.cloned().unwrap_or_default(),
    })
}

fn sorted(settings: HashMap<String, api::NotificationValues>) -> BTreeMap<String, Vec<String>> {
    settings.into_iter().map(|(key, list)| (key, list.values)).collect()
}

impl Notifier {
    async fn edit(&self, edit: Edit, digest: &str) -> Result<(), Status> {
        let mut contention = Contention::default();
        loop {
            let snapshot = Snapshot::read(&self.0.store).await?;
            if !digest.is_empty() && digest != snapshot.digest() {
                return Err(modified());
            }
            let new = edit.apply(&Config::parse(snapshot.sources.clone()).map_err(syntax_error)?)?;
            match snapshot.replace(&self.0.store, new).await {
                Err(error) if error.is_conflict() && contention.retry().await => continue,
                written => written?,
            }
            // The next notification uses the change. If this fails, the watch catches up.
            self.reload().await;
            return Ok(());
        }
    }
}

#[tonic::async_trait]
impl NotificationService for Notifier {
    async fn list_notification_entries(
        &self,
        _: Request<api::ListNotificationEntriesRequest>,
    ) -> Result<Response<api::ListNotificationEntriesResponse>, Status> {
        let snapshot = Snapshot::read(&self.0.store).await?;
        let (digest, config) = (snapshot.digest(), Config::parse(snapshot.sources).map_err(syntax_error)?);
        let entries = self.with_queue(move |queue| {
            config.entries.values().filter_map(|it| describe(it, &config, queue)).collect()
        });
        Ok(Response::new(api::ListNotificationEntriesResponse { entries: entries.await, digest }))
    }

    async fn create_notification_entry(
        &self,
        request: Request<api::CreateNotificationEntryRequest>,
    ) -> Result<Response<api::CreateNotificationEntryResponse>, Status> {
        let sees_secrets = caller::sees_private(&request);
        let api::CreateNotificationEntryRequest { kind, name, settings } = request.into_inner();
        let edit = Edit { action: Action::Create, kind, name, settings: sorted(settings), sees_secrets };
        self.edit(edit, "").await?;
        Ok(Response::new(api::CreateNotificationEntryResponse {}))
    }

    async fn update_notification_entry(
        &self,
        request: Request<api::UpdateNotificationEntryRequest>,
    ) -> Result<Response<api::UpdateNotificationEntryResponse>, Status> {
        let sees_secrets = caller::sees_private(&request);
        let api::UpdateNotificationEntryRequest { kind, name, settings, digest } = request.into_inner();
        let edit = Edit { action: Action::Update, kind, name, settings: sorted(settings), sees_secrets };
        self.edit(edit, &digest).await?;
        Ok(Response::new(api::UpdateNotificationEntryResponse {}))
    }

    async fn delete_notification_entry(
        &self,
        request: Request<api::DeleteNotificationEntryRequest>,
    ) -> Result<Response<api::DeleteNotificationEntryResponse>, Status> {
        let sees_secrets = caller::sees_private(&request);
        let api::DeleteNotificationEntryRequest { kind, name, digest } = request.into_inner();
        let edit = Edit { action: Action::Delete, kind, name, settings: BTreeMap::new(), sees_secrets };
        self.edit(edit, &digest).await?;
        Ok(Response::new(api::DeleteNotificationEntryResponse {}))
    }

    async fn test_notification_target(
        &self,
        request: Request<api::TestNotificationTargetRequest>,
    ) -> Result<Response<api::TestNotificationTargetResponse>, Status> {
        let (name, host) = (request.into_inner().name, &self.0.host);
        let config = Config::parse(Snapshot::read(&self.0.store).await?.sources).map_err(syntax_error)?;
        let failed = |cause: String| {
            let message = format!("cannot deliver to the target '{name}' from node '{}': {cause}", host.name);
            plain(Code::FailedPrecondition, Reason::NotificationTargetFailed, message)
        };
        let target =
            config.target(&name).ok_or_else(|| not_found("target", &name))?.as_target().map_err(failed)?;
        let result = target
            .deliver(&Notification::test(&name, &host.name, clock::now()), &[], host, &config.sources)
            .await;
        result.map_err(
            |(Failure::Retryable(cause) | Failure::Rejected(cause) | Failure::Deferred(cause, _))| {
                failed(cause)
            },
        )?;
        self.with_queue(move |queue| queue.tested(&name)).await;
        self.0.retry.send_replace(());
        Ok(Response::new(api::TestNotificationTargetResponse {}))
    }

    async fn send_notification(
        &self,
        request: Request<api::SendNotificationRequest>,
    ) -> Result<Response<api::SendNotificationResponse>, Status> {
        self.send(request.into_inner()).await?;
        Ok(Response::new(api::SendNotificationResponse {}))
    }
}
