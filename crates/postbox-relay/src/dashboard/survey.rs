//! Shares one survey among the viewers. A survey connects to every tenant and reads its status, so only a request
//! starts one.

use super::error::ApiError;
use super::tenants::Tenants;
use crate::monitor::locked;
use crate::service::{self, TenantStatus};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// A result is reused for this many times as long as its survey took, within the two limits below.
const COST_FACTOR: u32 = 5;
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// A survey that waited for an unreachable server must not hide its recovery for an hour.
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// How long a request waits for a running survey. It suffices for a few tenants, and does not slow the page's polling.
const WAIT_MAX: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Survey(Mutex<State>);

#[derive(Default)]
struct State {
    found: Option<Arc<SurveyResult>>,
    listing_error: Option<ApiError>,
    /// `None` if the next request must start a survey.
    valid_until: Option<Instant>,
    /// Whether an admin operation has finished since the last survey began. Clearing `valid_until` would not suffice: a
    /// running survey may have missed the operation, and sets that field when it ends.
    is_outdated: bool,
    /// Closes when the last survey's task ends, even by a panic.
    task: Option<watch::Receiver<()>>,
}

/// The result of one survey.
pub(super) struct SurveyResult {
    /// When the survey began.
    pub(super) at: jiff::Timestamp,
    /// The worst first.
    pub(super) tenants: Vec<TenantStatus>,
}

pub(super) struct Latest {
    /// From the last survey whose listing succeeded.
    pub(super) found: Option<Arc<SurveyResult>>,
    /// Why the last survey could not begin.
    pub(super) listing_error: Option<ApiError>,
    pub(super) is_running: bool,
}

impl State {
    fn running_task(&self) -> Option<watch::Receiver<()>> {
        // Nothing is ever sent on the channel. `has_changed` fails once the task has dropped the sender.
        self.task.clone().filter(|task| task.has_changed().is_ok())
    }
}

impl Survey {
    /// Starts a survey if the result is too old. `timeout` limits only the listing.
    pub(super) async fn latest(self: &Arc<Self>, tenants: &Arc<Tenants>, timeout: Duration) -> Latest {
        if let Some(mut task) = self.start_if_due(tenants, timeout) {
            let _ = tokio::time::timeout(WAIT_MAX, task.changed()).await;
        }

        let state = locked(&self.0);
        let is_running = state.running_task().is_some();
        Latest { found: state.found.clone(), listing_error: state.listing_error.clone(), is_running }
    }

    /// Makes the next request start a survey, which shows the effect of an admin operation such as a retry or a pause.
    pub(super) fn invalidate(&self) {
        locked(&self.0).is_outdated = true;
    }

    /// Returns the running task, if there is one.
    fn start_if_due(self: &Arc<Self>, tenants: &Arc<Tenants>, timeout: Duration) -> Option<watch::Receiver<()>> {
        let mut state = locked(&self.0);
        let is_due = state.is_outdated || state.valid_until.is_none_or(|until| until <= Instant::now());

        if is_due && state.running_task().is_none() {
            let (running, task) = watch::channel(());
            state.task = Some(task);
            state.is_outdated = false;

            // The task outlives the request. A survey that takes longer than any request would otherwise never finish.
            tokio::spawn(self.clone().run(tenants.clone(), timeout, running));
        }
        state.running_task()
    }

    async fn run(self: Arc<Self>, tenants: Arc<Tenants>, timeout: Duration, _running: watch::Sender<()>) {
        let listed = match tenants.list(timeout).await {
            Ok(listed) => listed,
            Err(error) => {
                let mut state = locked(&self.0);
                state.listing_error = Some(error);
                state.valid_until = Some(Instant::now() + INTERVAL_MIN);
                return;
            }
        };

        let at = jiff::Timestamp::now();
        let started = Instant::now();
        let statuses = Box::pin(service::survey(listed.to_vec())).await;
        let interval = (started.elapsed() * COST_FACTOR).clamp(INTERVAL_MIN, INTERVAL_MAX);

        let mut state = locked(&self.0);
        state.found = Some(Arc::new(SurveyResult { at, tenants: statuses }));
        state.listing_error = None;
        state.valid_until = Some(Instant::now() + interval);
    }
}
