//! Finds the listed tenant that a request names, and keeps its connections for a short time.
//!
//! A tenant is a customer with an outbox of its own, and the listing is the query or file that names them. A tenant's
//! `Service` holds its connections, and its `Sampler` the history for its charts.

use super::error::ApiError;
use super::sampler::Sampler;
use super::scope::Scope;
use crate::config::{Settings, show_duration};
use crate::monitor::locked;
use crate::service::{Listing, Service, Tenant};
use axum::http::StatusCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The dashboard's connections are outside the relays' budget, so few tenants keep theirs between requests.
const SERVICES_MAX: usize = 2;
/// Longer than the pause between the requests of an open page.
const SERVICE_LIFETIME: Duration = Duration::from_secs(5);
/// A sampler has no connection. It outlives the service, so that a further viewer does not empty the others' charts.
const SAMPLERS_MAX: usize = 32;
const SAMPLER_LIFETIME: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time for which a failed listing is reused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

type Listed = Result<Arc<[Tenant]>, ApiError>;

pub(super) struct Tenants {
    settings: Settings,
    refresh_interval: Duration,
    /// The last listing, and until when it is reused. Locked while the listing is read.
    listed: tokio::sync::Mutex<Option<(Listed, Instant)>>,
    /// The most recently used first.
    recent: Mutex<Vec<Recent>>,
}

struct Recent {
    tenant: Tenant,
    used_at: Instant,
    /// Its connections close once the running requests have dropped it too.
    service: Option<Arc<Service>>,
    sampler: Arc<Sampler>,
}

impl Tenants {
    pub(super) fn new(settings: &Settings, refresh_interval: Duration) -> Tenants {
        Tenants { settings: settings.clone(), refresh_interval, listed: Default::default(), recent: Mutex::default() }
    }

    /// A failed listing does not fall back to an older one, in which a name may lead to another database.
    pub(super) async fn list(&self, timeout: Duration) -> Listed {
        let mut last = self.listed.lock().await;
        if let Some((listed, _)) = last.as_ref().filter(|(_, valid_until)| *valid_until > Instant::now()) {
            return listed.clone();
        }

        let listed = self.read(timeout).await.map_err(|mut failure| {
            failure.error = format!("could not list the tenants: {}", failure.error);
            failure
        });

        let interval = if listed.is_ok() { self.refresh_interval } else { self.refresh_interval.min(RETRY_INTERVAL) };
        *last = Some((listed.clone(), Instant::now() + interval));
        listed
    }

    /// Each read opens its own `Listing`, which would otherwise hold a connection while nobody uses the dashboard.
    async fn read(&self, timeout: Duration) -> Listed {
        let mut listing = Listing::new(&self.settings)?;

        let Ok(tenants) = tokio::time::timeout(timeout, Box::pin(listing.read())).await else {
            let problem = format!("there was no answer within {}", show_duration(timeout));
            let hint = "run `postbox check`, or raise dashboard.query_timeout";
            return Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, problem).hint(hint));
        };
        Ok(tenants?.into())
    }

    /// Refuses a name that is not listed. The URL's template would otherwise let a request choose any database.
    pub(super) async fn select(&self, name: &str, timeout: Duration) -> Result<Scope, ApiError> {
        let listed = self.list(timeout).await?;

        let Some(tenant) = listed.iter().find(|tenant| tenant.name == name) else {
            let error = ApiError::invalid(format!("there is no tenant {name:?}"));
            return Err(
                error.hint("choose one of the listed tenants; a new one appears within tenants.refresh_interval")
            );
        };
        self.open(tenant)
    }

    fn open(&self, tenant: &Tenant) -> Result<Scope, ApiError> {
        let settings = tenant.settings()?;
        let mut recent = locked(&self.recent);

        // A tenant whose row has changed may be in another database now, so it starts afresh.
        let known = recent.extract_if(.., |known| known.tenant.name == tenant.name).next();
        let known = known.filter(|known| known.tenant.is_same(tenant));
        let sampler = known.as_ref().map(|known| known.sampler.clone()).unwrap_or_default();
        let service = known.and_then(|known| known.service).unwrap_or_else(|| Arc::new(Service::new(settings)));

        let scope = Scope { service: service.clone(), sampler: sampler.clone() };
        recent.insert(0, Recent { tenant: tenant.clone(), used_at: Instant::now(), service: Some(service), sampler });

        recent.truncate(SAMPLERS_MAX);
        for older in recent.iter_mut().skip(SERVICES_MAX) {
            older.service = None;
        }
        Ok(scope)
    }

    /// Drops what no request has used for a while, until the future is dropped.
    pub(super) async fn sweep(&self) {
        loop {
            tokio::time::sleep(SWEEP_INTERVAL).await;

            locked(&self.recent).retain_mut(|known| {
                let unused_for = known.used_at.elapsed();
                if unused_for > SERVICE_LIFETIME {
                    known.service = None;
                }
                unused_for <= SAMPLER_LIFETIME
            });
        }
    }
}
