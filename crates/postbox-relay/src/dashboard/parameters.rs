//! Parses query strings. An unknown, empty or repeated parameter is an error, because ignoring it would widen a selection.

use super::App;
use super::error::ApiError;
use crate::service::{STATES, Service, parse_header, parse_moment};
use axum::extract::{FromRequestParts, Query};
use axum::http::request::Parts;
use postbox_sources::acts::{Moment, Selection};
use postbox_sources::admin::{ErrorMatch, Filter};

const LIMIT_DEFAULT: usize = 100;
const LIMIT_MAX: usize = 500;

/// The parameters that no handler has taken yet.
pub(super) struct Parameters(Vec<(String, String)>);

impl<S: Send + Sync> FromRequestParts<S> for Parameters {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Parameters, ApiError> {
        let Query(pairs): Query<Vec<(String, String)>> =
            Query::try_from_uri(&parts.uri).map_err(|e| ApiError::invalid(e.body_text()))?;

        match pairs.iter().find(|(_, value)| value.is_empty()) {
            Some((name, _)) => {
                Err(ApiError::invalid(format!("the parameter {name} is empty")).hint("give a value, or omit it"))
            }
            None => Ok(Parameters(pairs)),
        }
    }
}

impl Parameters {
    fn all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(key, _)| key == name).map(|(_, value)| value).collect()
    }

    pub(super) fn one(&mut self, name: &str) -> Result<Option<String>, ApiError> {
        let mut values = self.all(name);
        if values.len() > 1 {
            return Err(ApiError::invalid(format!("the parameter {name} is given more than once")));
        }
        Ok(values.pop())
    }

    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ApiError> {
        self.one(name)?
            .map(|text| parse(&text).map_err(|problem| ApiError::invalid(format!("{name}: {problem}"))))
            .transpose()
    }

    pub(super) fn limit(&mut self) -> Result<usize, ApiError> {
        let parse = |text: &str| {
            text.parse()
                .ok()
                .filter(|limit| (1..=LIMIT_MAX).contains(limit))
                .ok_or(format!("expected a number from 1 to {LIMIT_MAX}"))
        };
        Ok(self.parsed("limit", parse)?.unwrap_or(LIMIT_DEFAULT))
    }

    /// Takes the filters, and refuses whatever else is left. An event must match both results: the `Filter` narrows the
    /// `Selection` by headers and error, and carries the query timeout. `state`, `header` and `id` may be repeated.
    pub(super) async fn into_search(mut self, app: &App, service: &Service) -> Result<(Selection, Filter), ApiError> {
        let mut selection = Selection {
            events: Vec::new(),
            event_type: self.one("type")?,
            aggregate: self.one("aggregate")?,
            since: self.parsed("since", moment)?,
            until: self.parsed("until", moment)?,
            states: self.all("state").iter().flat_map(|list| list.split(',')).map(state).collect::<Result<_, _>>()?,
            stream: self.one("stream")?,
        };

        let mut filter = app.filter();
        let header =
            |text: &String| parse_header(text).map_err(|problem| ApiError::invalid(format!("header: {problem}")));
        filter.headers = self.all("header").iter().map(header).collect::<Result<_, _>>()?;
        filter.error = match (self.one("error")?, self.one("error_pattern")?) {
            (Some(_), Some(_)) => return Err(ApiError::invalid("give either error or error_pattern")),
            (part, pattern) => part.map(ErrorMatch::Contains).or(pattern.map(ErrorMatch::Pattern)),
        };

        // An id may be the original id of a row in an existing table, which only the source can translate into a UUID.
        let ids = self.all("id");
        self.finish()?;
        for id in ids {
            selection.events.push(service.event_uuid(&id).await?);
        }
        Ok((selection, filter))
    }

    pub(super) fn finish(self) -> Result<(), ApiError> {
        match self.0.first() {
            Some((name, _)) => {
                Err(ApiError::invalid(format!("unknown parameter {name}")).hint("see /api/v1/openapi.json"))
            }
            None => Ok(()),
        }
    }
}

/// Refuses a time without a zone, because the server cannot know the client's. `parse_moment` returns a note as its second
/// value if it had to assume a zone.
fn moment(text: &str) -> Result<Moment, String> {
    match parse_moment(text, &jiff::tz::TimeZone::UTC)? {
        (moment, None) => Ok(moment),
        (_, Some(_)) => {
            Err(format!("{text} has no time zone; write it as 2026-12-17T09:00:00Z, or give an age, as in 2h"))
        }
    }
}

fn state(text: &str) -> Result<String, ApiError> {
    let state = STATES.iter().find(|state| state.eq_ignore_ascii_case(text.trim()));
    let unknown =
        || ApiError::invalid(format!("unknown state {text:?}")).hint(format!("use one of {}", STATES.join(", ")));
    state.map(ToString::to_string).ok_or_else(unknown)
}
