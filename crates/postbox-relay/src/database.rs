//! The databases that the configuration names, for the relay and for the commands that look at them.

use crate::config::{Config, SourceSection, StreamSection};
use crate::failure::Failure;
use postbox_engine::SourceError;
use postbox_sources::{AnyAdmin, Location, Password};

/// One of them: `[source]`, which has no name, or `[sources.NAME]`.
#[derive(Clone, Copy)]
pub(crate) struct Database<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) section: &'a SourceSection,
}

/// Those that streams read, `[source]` first.
pub(crate) fn all(config: &Config) -> Vec<Database<'_>> {
    let unnamed = config.stream.values().any(|stream| stream.source.is_none());
    let unnamed = unnamed.then_some(Database { name: None, section: &config.source });
    let named = config.sources.iter().map(|(name, section)| Database { name: Some(name), section });
    unnamed.into_iter().chain(named).collect()
}

/// The one that a stream reads.
pub(crate) fn of<'a>(config: &'a Config, stream: &StreamSection) -> Database<'a> {
    let named = stream.source.as_ref().and_then(|name| config.sources.get_key_value(name));
    match named {
        Some((name, section)) => Database { name: Some(name), section },
        None => Database { name: None, section: &config.source },
    }
}

/// The one that `--source` names; without it `[source]`, or the only one.
pub(crate) fn chosen<'a>(config: &'a Config, name: Option<&str>) -> Result<Database<'a>, Failure> {
    let all = all(config);
    match (all.iter().find(|database| database.name == name), &all[..]) {
        (Some(database), _) => Ok(*database),
        (None, [only]) if name.is_none() => Ok(*only),
        _ => {
            let what = name.map_or("say which database".into(), |name| format!("there is no source {name}"));
            let known: Vec<&str> = all.iter().filter_map(|database| database.name).collect();
            Err(Failure::usage(what).remedy(match known[..] {
                [] => "leave --source out: the configuration has one database".into(),
                _ => format!("--source names one of: {}", known.join(", ")),
            }))
        }
    }
}

/// The one that has a stream: as the configuration says, else where its progress is.
pub(crate) async fn with_stream<'a>(config: &'a Config, stream: &str) -> Result<Database<'a>, Failure> {
    match config.stream.get(stream) {
        Some(section) => Ok(of(config, section)),
        None => Ok(with_forgotten(config, stream).await?.unwrap_or(all(config)[0])),
    }
}

/// The one that has progress of a stream which the configuration does not have there. One that does not answer is only missed
/// where no other has it.
pub(crate) async fn with_forgotten<'a>(config: &'a Config, stream: &str) -> Result<Option<Database<'a>>, Failure> {
    let mut failed = Ok(None);
    for database in all(config).into_iter().filter(|database| !database.serves(config, stream)) {
        match database.admin()?.status().await {
            Ok(status) if status.iter().any(|status| status.stream == stream) => return Ok(Some(database)),
            Ok(_) => {}
            Err(error) => failed = Err(database.failed(error.into())),
        }
    }
    failed
}

impl Database<'_> {
    pub(crate) fn location(self) -> Location {
        let source = self.section;
        Location {
            url: source.url().expose_secret().to_owned(),
            listen_url: source.listen_url.as_ref().map(|url| url.expose_secret().to_owned()),
            password: match (&source.password_file, &source.password) {
                (Some(file), _) => Some(Password::File(file.clone())),
                (None, text) => text.as_ref().map(|text| Password::Text(text.expose_secret().to_owned())),
            },
            schema: source.schema.clone(),
        }
    }

    pub(crate) fn admin(self) -> Result<AnyAdmin, Failure> {
        postbox_sources::admin(&self.location(), self.section.retention).map_err(|error| self.named_wrongly(error))
    }

    /// See [`postbox_sources::sqlite::install_warning`].
    pub(crate) fn install_warning(self) -> Option<String> {
        postbox_sources::sqlite::install_warning(&self.location().sqlite_path()?, &self.section.schema)
    }

    /// The configuration has the stream here.
    pub(crate) fn serves(self, config: &Config, stream: &str) -> bool {
        config.stream.get(stream).is_some_and(|stream| stream.source.as_deref() == self.name)
    }

    /// Its table in the configuration.
    pub(crate) fn key(self) -> String {
        self.name.map_or("source".into(), |name| format!("sources.{name}"))
    }

    /// What is said of it, with its name if it has one.
    pub(crate) fn says(self, what: &str) -> String {
        self.name.map_or(what.into(), |name| format!("source {name}: {what}"))
    }

    pub(crate) fn failed(self, failure: Failure) -> Failure {
        Failure { what: self.says(&failure.what), ..failure }
    }

    /// What is found before anything is connected to is wrong configuration.
    pub(crate) fn named_wrongly(self, error: SourceError) -> Failure {
        let (key, variable) = (self.key(), self.key().replace('.', "__").to_uppercase());
        let default = if self.name.is_none() { " or DATABASE_URL" } else { "" };
        Failure::usage(error.message).remedy(format!(
            "{key}.url in postbox.toml, POSTBOX__{variable}__URL{default} names the database; \
             its neighbours are explained by: postbox config default"
        ))
    }
}
