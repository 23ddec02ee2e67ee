//! Validates payloads against the JSON Schemas in `[schemas]`: before the relay sends an event, and before
//! `postbox publish` writes one. Events without a schema pass. Errors never quote a payload.

use crate::config::{ConfigError, Settings};
use postbox_engine::Route;
use postbox_sources::admin::Finding;
use std::path::{Path, PathBuf};

/// Ends the search in a cycle of symbolic links.
const DEPTH_MAX: usize = 8;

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

/// The problem and its hint, if a subfolder has a file that is named like an event's schema. Only `$ref` reads subfolders.
fn unused_schemas(settings: &Settings) -> Option<(String, String)> {
    let dir = settings.schemas.dir.as_deref()?;
    let files = json_files(dir, DEPTH_MAX);
    let texts = Vec::from_iter(files.iter().filter_map(|file| std::fs::read_to_string(file).ok()));

    let is_unused = |file: &&PathBuf| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        // An event's schema is named like `order.placed.1.json`.
        let has_version = name.rsplit('.').nth(1).is_some_and(|version| version.parse::<i32>().is_ok());

        // The first quoted string after each `"$ref"` is its target.
        let mut references = texts.iter().flat_map(|text| text.split("\"$ref\"").skip(1));
        let is_referenced = references.any(|rest| rest.split('"').nth(1).is_some_and(|target| target.contains(&*name)));

        // The last condition excludes the files directly in `dir`, and their namesakes in subfolders, whose events
        // are validated.
        has_version && !is_referenced && !dir.join(&*name).exists()
    };
    let unused = Vec::from_iter(files.iter().filter(is_unused));

    let first = unused.iter().min()?.display();
    let problem = format!("schemas.dir: schemas in subfolders validate no event: {first} ({} in all)", unused.len());
    Some((problem, format!("move them directly into {}", dir.display())))
}

pub(crate) fn check_unused_schemas(settings: &Settings) -> Option<Finding> {
    let (problem, hint) = unused_schemas(settings)?;
    Some(Finding::warning(problem).with_remedy(hint))
}

pub(crate) fn log_unused_schemas(settings: &Settings) {
    if let Some((problem, hint)) = unused_schemas(settings) {
        tracing::warn!("{problem}; hint: {hint}");
    }
}

fn json_files(folder: &Path, depth: usize) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() && depth > 0 {
            files.extend(json_files(&path, depth - 1));
        } else if path.extension().is_some_and(|extension| extension == "json") {
            files.push(path);
        }
    }
    files
}
