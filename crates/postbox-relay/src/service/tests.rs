//! Calls the service without the command line, from a spawned task as a server would.

use super::{ErrorKind, OperationRequest, Service};
use crate::config::Settings;
use postbox_sources::acts::{Selection, Verb};
use postbox_sources::admin::Filter;
use std::path::Path;

async fn service(folder: &Path, extra: &str) -> Service {
    let text = format!("source.url = 'sqlite:{}/a.db'\n{extra}", folder.display());
    let settings: Settings = toml::from_str(&text).unwrap();
    let service = Service::new(&settings);
    service
        .set_up(super::SetupStep { database: settings.databases()[0], part: "outbox" }, std::time::Duration::ZERO)
        .await
        .unwrap();
    service
}

fn request(verb: Verb, selection: Selection) -> OperationRequest {
    OperationRequest {
        verb,
        selection,
        filter: Filter::default(),
        group: None,
        counted: None,
        to: None,
        rate: None,
        from_archive: false,
        operator: "test".into(),
        reason: None,
    }
}

#[tokio::test]
async fn guards_apply_without_the_command_line() {
    let task = tokio::spawn(async {
        let folder = tempfile::tempdir().unwrap();
        let service = service(folder.path(), "").await;

        let published = Selection { states: vec!["published".into()], ..Selection::default() };
        for request in [
            // Only a retry may select all events, because it neither loses nor duplicates any.
            request(Verb::Discard, Selection::default()),
            request(Verb::Replay, Selection::default()),
            // A published event cannot be discarded.
            request(Verb::Discard, published.clone()),
            // `source.archive` is not set.
            OperationRequest { from_archive: true, ..request(Verb::Replay, published) },
        ] {
            assert_eq!(service.plan_operation(request, &mut |_| ()).await.err().unwrap().kind, ErrorKind::Invalid);
        }

        // The outbox is empty, and an operation that changes no event is not logged. The closures ignore progress reports.
        let plan = service.plan_operation(request(Verb::Retry, Selection::default()), &mut |_| ()).await.unwrap();
        assert_eq!(plan.execute(&mut |_| ()).await.unwrap().events, 0);
        assert!(service.operation_log(10).await.value.is_empty());

        // No relay has run, so the database has no stream to retire.
        assert_eq!(service.plan_retire("main").await.err().unwrap().kind, ErrorKind::Refused);
        assert_eq!(service.trace(uuid::Uuid::nil()).await.unwrap_err().kind, ErrorKind::EventNotFound);
        assert_eq!(service.check().await.problems(), 0);
    });
    task.await.unwrap();
}

#[tokio::test]
async fn a_failed_database_does_not_hide_the_others() {
    let task = tokio::spawn(async {
        let folder = tempfile::tempdir().unwrap();
        // `service` migrates only the first database, so this file never exists.
        let missing = format!("sources.b.url = 'sqlite:{}/missing.db'", folder.path().display());
        let service = service(folder.path(), &missing).await;
        let event = postbox::Event::new("order", "1", "order.placed").json_text("{}");
        service.publish(None, &event).await.unwrap();

        let listed = service.list(&Selection::default(), &Filter::default(), 10).await.unwrap();
        assert_eq!((listed.value.len(), listed.errors.len()), (1, 1));
        assert_eq!(service.status().await.value.unwrap().unstarted, ["main"]);
        assert_eq!(service.show(event.id()).await.unwrap().event.event_type, "order.placed");
        // The event could be in the database that failed, so it is not reported as missing.
        assert_eq!(service.show(uuid::Uuid::nil()).await.unwrap_err().kind, ErrorKind::Refused);
    });
    task.await.unwrap();
}
