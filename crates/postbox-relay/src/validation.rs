//! Validates payloads against the JSON Schemas in `[schemas]`: before the relay sends an event, and before
//! `postbox publish` writes one. Events without a schema pass. Errors never quote a payload.

use crate::config::{ConfigError, Settings};
use postbox_engine::Route;

/// Accepts every event if no schemas are configured.
#[derive(Default)]
pub(crate) struct Validator(#[cfg(feature = "schemas")] Option<std::sync::Arc<postbox::Schemas>>);

#[cfg_attr(not(feature = "schemas"), allow(unused_variables, reason = "such a build refuses schemas.dir"))]
impl Validator {
    /// Reads the schema files.
    pub(crate) fn load(settings: &Settings) -> Result<Validator, ConfigError> {
        #[cfg(feature = "schemas")]
        if let Some(dir) = &settings.schemas.dir {
            return match postbox::Schemas::read(dir) {
                Ok(schemas) => Ok(Validator(Some(schemas.into()))),
                Err(e) => Err(ConfigError { what: format!("schemas.dir: {}", e.what), remedy: e.remedy.to_string() }),
            };
        }
        Ok(Validator::default())
    }

    /// Validates an event that is about to be written.
    pub(crate) fn check(&self, event: &postbox::Event) -> Result<(), String> {
        #[cfg(feature = "schemas")]
        if let Some(schemas) = &self.0 {
            return schemas.check(event).map_err(|error| error.to_string());
        }
        Ok(())
    }

    /// Makes the route reject invalid events.
    pub(crate) fn guard(&self, route: Route) -> Route {
        #[cfg(feature = "schemas")]
        if let Some(schemas) = self.0.clone() {
            return route.checked(move |event| {
                schemas.check_payload(event.event_type(), event.schema_version(), event.payload())
            });
        }
        route
    }
}
