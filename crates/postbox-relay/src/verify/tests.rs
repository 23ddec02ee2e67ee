//! Shows that each check can fail, by planting the defect that it looks for in the database or the destination.

use super::checks::{CHECKS, COMMIT_ORDER};
use super::report::{CheckResult, Outcome, Report};
use super::trial::{Application, Stop};
use super::{Created, Plan};
use crate::config::Settings;
use async_trait::async_trait;
use postbox_engine::SourceError;
use postbox_sinks::scratch::{ReadBack, Scratch};
use postbox_sources::sandbox::TestEvent;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// The number of events that the check `order` writes.
const ORDER_EVENTS: usize = 200;

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    RollbackCommits,
    InboxForgets,
    PoisonIsNotRecognized,
    LosesMessages,
    ChangesIds,
    Reorders,
    KeepsPublishingOrder,
    Unreadable,
}

struct DefectiveApplication {
    inner: Arc<dyn Application>,
    defect: Defect,
}

#[async_trait]
impl Application for DefectiveApplication {
    async fn write(&self, events: &[TestEvent], commits: bool) -> Result<(), SourceError> {
        let mut events = events.to_vec();
        if self.defect == Defect::PoisonIsNotRecognized {
            for event in &mut events {
                event.event_type = "verify.event";
            }
        }
        self.inner.write(&events, commits || self.defect == Defect::RollbackCommits).await
    }

    async fn race(&self, first: &[TestEvent], second: &[TestEvent]) -> Result<(), SourceError> {
        // In a real race, `second` publishes first and commits last. SQLite has only one writer, so this writes the events
        // in the order in which the relay should find them.
        let order = if self.defect == Defect::KeepsPublishingOrder { [second, first] } else { [first, second] };
        self.inner.write(&order.concat(), true).await
    }

    async fn stored(&self, id: Uuid) -> Result<u64, SourceError> {
        self.inner.stored(id).await
    }

    async fn consume(&self, deliveries: &[Uuid]) -> Result<u64, SourceError> {
        if self.defect == Defect::InboxForgets {
            Ok(deliveries.len() as u64)
        } else {
            self.inner.consume(deliveries).await
        }
    }
}

struct DefectiveDestination {
    inner: Box<dyn Scratch>,
    defect: Defect,
    /// The body of the first message, all copies of which are lost or delayed.
    first: Option<Vec<u8>>,
    delayed: Vec<ReadBack>,
    passed: usize,
}

#[async_trait]
impl Scratch for DefectiveDestination {
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn topic(&self) -> &str {
        self.inner.topic()
    }

    async fn create(&self) -> Result<(), String> {
        self.inner.create().await
    }

    async fn remove(&self) -> Result<(), String> {
        self.inner.remove().await
    }

    async fn read(&mut self) -> Result<Vec<ReadBack>, String> {
        let mut messages = self.inner.read().await?;
        match self.defect {
            Defect::Unreadable => return Err("access denied".into()),
            Defect::ChangesIds => {
                for message in &mut messages {
                    message.event_id = Uuid::now_v7().to_string();
                }
            }
            Defect::LosesMessages | Defect::Reorders => {
                self.first = self.first.take().or_else(|| Some(messages.first()?.body.clone()));
                self.delayed.extend(messages.extract_if(.., |message| Some(&message.body) == self.first.as_ref()));
                self.passed += messages.len();

                let others_have_passed = self.passed >= ORDER_EVENTS - 1;
                if self.defect == Defect::Reorders && others_have_passed {
                    messages.append(&mut self.delayed);
                }
            }
            _ => {}
        }
        Ok(messages)
    }
}

/// Runs one check on SQLite. A check that waits for something that never happens gets the short timeout.
async fn run(name: &str, defect: Defect, timeout_s: u64) -> Result<String, Stop> {
    let folder = tempfile::tempdir().unwrap();
    let settings: Settings =
        toml::from_str(&format!("source.url = 'sqlite:{}/a.db'", folder.path().display())).unwrap();
    let mut plan = Plan::new(&settings, "main", None, Duration::from_secs(timeout_s)).await.unwrap();
    plan.create(&mut Created::default()).await.unwrap();

    let trial = &mut plan.trial;
    trial.application = Arc::new(DefectiveApplication { inner: trial.application.clone(), defect });
    // The new `MemoryBroker` is only a placeholder while the real destination is wrapped.
    let inner = std::mem::replace(&mut trial.destination, Box::new(super::MemoryBroker::default()));
    trial.destination = Box::new(DefectiveDestination { inner, defect, first: None, delayed: Vec::new(), passed: 0 });

    let run_check = CHECKS.iter().chain([&COMMIT_ORDER]).find(|check| check.name == name).unwrap().run;
    let verdict = run_check(trial).await;
    trial.stop_relays().await;
    verdict
}

async fn assert_fails(name: &str, defect: Defect, timeout_s: u64, expected: &str) {
    let verdict = run(name, defect, timeout_s).await;
    assert!(matches!(&verdict, Err(Stop::Violation(problem)) if problem.contains(expected)), "{name}: {verdict:?}");
}

#[tokio::test]
async fn each_check_fails_on_its_defect() {
    // The third argument is the timeout in seconds. The check `outage` writes 60 events, and `failover` writes 100.
    tokio::join!(
        assert_fails("rollback", Defect::RollbackCommits, 60, "rolled-back transaction was delivered"),
        assert_fails("outage", Defect::LosesMessages, 15, "of 60 committed events did not arrive"),
        assert_fails("duplicate", Defect::ChangesIds, 60, "another id"),
        assert_fails("duplicate", Defect::InboxForgets, 60, "applied the event 2 times"),
        assert_fails("failover", Defect::LosesMessages, 15, "of 100 committed events did not arrive"),
        assert_fails("order", Defect::Reorders, 60, "committed earlier"),
        assert_fails("commit_order", Defect::KeepsPublishingOrder, 60, "committed earlier"),
        assert_fails("poison", Defect::PoisonIsNotRecognized, 15, "not stored as dead"),
    );
}

#[tokio::test]
async fn an_unreadable_destination_neither_passes_nor_fails() {
    let verdict = run("rollback", Defect::Unreadable, 60).await;
    assert!(matches!(&verdict, Err(Stop::Error(problem)) if problem.contains("access denied")), "{verdict:?}");
}

#[test]
fn a_failure_decides_the_report_and_stays_text() {
    let check = |outcome| CheckResult {
        name: "order",
        claim: "Order",
        outcome,
        detail: "<a b=\"&\">\x1b".into(),
        seconds: 1.0,
    };
    let checks = [Outcome::Passed, Outcome::NotVerified, Outcome::Failed].map(check).into();
    let report = Report { stream: "main".into(), database: String::new(), destination: String::new(), checks };

    assert_eq!((report.exit_code(), &report.to_json()["outcome"]), (3, &"failed".into()));
    assert!(report.to_text().ends_with("1 passed, 1 failed, 1 not verified\n"));

    let junit = report.to_junit();
    assert!(junit.contains(r#"tests="3" failures="1" errors="0" skipped="1""#), "{junit}");
    assert!(junit.contains(r#"<failure message="&lt;a b=&quot;&amp;&quot;&gt;\u001b"/>"#), "{junit}");
}
