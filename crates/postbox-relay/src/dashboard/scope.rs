//! Decides whose data a request is about: that of the only outbox, or that of the tenant which the request names.
//!
//! A tenant is a customer with an outbox of its own. The listing is the query or file that names the tenants.

use super::App;
use super::error::ApiError;
use super::parameters::Parameters;
use super::sampler::Sampler;
use super::survey::Survey;
use super::tenants::Tenants;
use crate::config::Settings;
use crate::service::Service;
use std::sync::Arc;

/// A handler reaches a database only through this, and so cannot see or change another tenant.
#[derive(Clone)]
pub(super) struct Scope {
    pub(super) service: Arc<Service>,
    /// The status of streams and consumers for the overview, which all viewers share.
    pub(super) sampler: Arc<Sampler>,
}

pub(super) enum Scopes {
    /// There is no `[tenants]`, or `--tenant` has selected one.
    One(Scope),
    /// There is no service for the configuration as a whole, because it would use the listing's database.
    /// `survey` reads the status of every tenant, for the list of tenants.
    Tenants { tenants: Arc<Tenants>, survey: Arc<Survey> },
}

impl Scopes {
    /// Does not connect.
    pub(super) fn new(settings: &Settings) -> Scopes {
        match &settings.tenants {
            None => Scopes::One(Scope { service: Arc::new(Service::new(settings)), sampler: Arc::default() }),
            Some(section) => {
                let tenants = Arc::new(Tenants::new(settings, section.refresh_interval));
                Scopes::Tenants { tenants, survey: Arc::default() }
            }
        }
    }
}

impl App {
    /// Takes the parameter `tenant`. Without `[tenants]`, it is left over, and so is refused as unknown.
    pub(super) async fn scope(&self, parameters: &mut Parameters) -> Result<Scope, ApiError> {
        let Scope { service, sampler } = self.select(parameters).await?;
        // `current` adds the consumers that only the database lists.
        Ok(Scope { service: service.current().await, sampler })
    }

    async fn select(&self, parameters: &mut Parameters) -> Result<Scope, ApiError> {
        let tenants = match &self.scopes {
            Scopes::One(scope) => return Ok(scope.clone()),
            Scopes::Tenants { tenants, .. } => tenants,
        };

        let Some(name) = parameters.one("tenant")? else {
            let error = ApiError::invalid("the configuration has tenants, and none is selected; nothing was changed");
            return Err(error.hint("add the parameter tenant=NAME; /api/v1/tenants lists the names"));
        };
        tenants.select(&name, self.section.query_timeout).await
    }

    pub(super) fn has_tenants(&self) -> bool {
        matches!(self.scopes, Scopes::Tenants { .. })
    }

    /// Makes the next overview, and the next list of tenants, show the effect of an operation.
    pub(super) fn invalidate(&self, scope: &Scope) {
        scope.sampler.invalidate();

        if let Scopes::Tenants { survey, .. } = &self.scopes {
            survey.invalidate();
        }
    }
}
