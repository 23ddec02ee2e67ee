//! Reads the configuration: the file, then the environment, then secret files. Every error names the file and line or
//! the variable, and never shows a secret.

use super::error::{ConfigError, SEE_DEFAULTS, invalid, suggest};
use super::overlay::{Origin, Variables};
use super::secret::{DatabaseUrl, Secret};
use super::settings::Settings;
use super::unknown_variables;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::de::DeTable;

/// The file that is read by default, if it exists.
const FILE: &str = "postbox.toml";

impl Settings {
    /// Loads and validates the configuration, as the `postbox` binary does.
    ///
    /// The file is `file`, or else the one that `POSTBOX_CONFIG` names, or else `postbox.toml` if it exists. Variables
    /// of the form `POSTBOX__SECTION__KEY` override the file. `DATABASE_URL` applies if no key names a database.
    ///
    /// # Errors
    /// A file cannot be read, or a key, variable or value is invalid.
    pub fn load(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<Settings, ConfigError> {
        unknown_variables::refuse(environment)?;
        let (path, text) = find(file, environment)?;
        let mut settings: Settings = parse(&text, &path, environment)?;
        let given: toml::Table = parse(&text, &path, environment)?;
        require_sinks(&given)?;
        let sink = given.get("stream").and_then(|streams| streams.get("main")?.get("sink"));
        if let Some(main) = settings.stream.get_mut("main") {
            main.sink_is_implicit = sink.is_none();
        }
        let needs_url = settings.is_read(None) && settings.source.dynamodb.is_none();
        if settings.source.url.is_none() && settings.source.url_file.is_none() && needs_url {
            settings.source.url = environment.get("DATABASE_URL").map(|url| DatabaseUrl::from(url.as_str()));
        }
        read_secrets(&mut settings)?;
        settings.validate()?;
        Ok(settings)
    }
}

/// Streams other than `main` must name their sink. Otherwise a typo in a stream's name would create a second stream
/// that prints every payload.
fn require_sinks(given: &toml::Table) -> Result<(), ConfigError> {
    let Some(streams) = given.get("stream").and_then(toml::Value::as_table) else { return Ok(()) };
    match streams.iter().find(|(name, stream)| *name != "main" && stream.get("sink").is_none()) {
        None => Ok(()),
        Some((name, _)) => {
            let others = streams.keys().filter(|other| *other != name && *other != "main").map(String::as_str);
            let known = ["main"].into_iter().chain(others).collect::<Vec<_>>().join(", ");
            let hint = format!("set one, as in sink = \"stdout\", or correct the stream's name to one of: {known}");
            Err(invalid(format!("stream.{name} has no sink"), hint))
        }
    }
}

/// The values from the file and the environment, without the defaults.
pub(super) fn overlaid(
    file: Option<&Path>,
    environment: &BTreeMap<String, String>,
) -> Result<toml::Table, ConfigError> {
    let (path, text) = find(file, environment)?;
    parse(&text, &path, environment)
}

/// Finds and reads the file. The text is empty if no file is named and the default file does not exist.
fn find(file: Option<&Path>, environment: &BTreeMap<String, String>) -> Result<(PathBuf, String), ConfigError> {
    let variable = environment.get(unknown_variables::CONFIG).map(PathBuf::from);
    if file.is_none() && variable.as_deref() == Some(Path::new("")) {
        let what = format!("environment variable {} is empty", unknown_variables::CONFIG);
        return Err(invalid(what, "unset it, or set it to the path of the configuration file"));
    }
    let named = file.map(Path::to_path_buf).or(variable);
    let default = || Path::new(FILE).exists().then(|| FILE.into());
    let Some(path) = named.or_else(default) else { return Ok((FILE.into(), String::new())) };
    let hint = "name another file with --config, or create one with `postbox config default > postbox.toml`";
    let text = read(&path, hint)?;
    Ok((path, text))
}

/// Parses the file's text, overridden by the environment.
pub(super) fn parse<T: serde::de::DeserializeOwned>(
    text: &str,
    path: &Path,
    environment: &BTreeMap<String, String>,
) -> Result<T, ConfigError> {
    let mut variables = Variables::new(environment);
    loop {
        let table = DeTable::parse(text).map_err(|error| explain(&error, text, path, &variables))?;
        let (span, mut table) = (table.span(), table.into_inner());
        variables.apply(&mut table, text.len());
        let read = toml::de::Deserializer::from(toml::Spanned::new(span, table));
        let error = match T::deserialize(read) {
            Ok(config) => return Ok(config),
            Err(error) => error,
        };
        // A variable is first read as a string. If its key needs another type, it is read again as a TOML value.
        let again = is_type_error(&error) && error.span().is_some_and(|at| variables.clone().retype(&at, text.len()));
        if !again {
            return Err(explain(&error, text, path, &variables));
        }
        variables.retype(&error.span().unwrap_or_default(), text.len());
    }
}

fn is_type_error(error: &toml::de::Error) -> bool {
    error.message().starts_with("invalid type: string")
}

/// Adds the location and a hint. Serde has no error codes, so its standard phrases identify the kind of error.
fn explain(error: &toml::de::Error, text: &str, path: &Path, variables: &Variables) -> ConfigError {
    let location = locate(&error.span().unwrap_or(0..0), text, path, variables);
    let message = error.message();
    let names: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    if let (true, [unknown, known @ ..]) = (message.starts_with("unknown field"), names.as_slice()) {
        return invalid(format!("{location}: unknown key `{unknown}`"), suggest(unknown, known));
    }
    if let (true, [unknown, known @ ..]) = (message.starts_with("unknown variant"), names.as_slice()) {
        return invalid(format!("{location}: unknown value \"{unknown}\""), suggest(unknown, known));
    }
    // serde shows the value that it did not expect, and that may be a secret.
    let message = match message.split_once("invalid type: string \"") {
        Some((_, rest)) => match rest.rsplit(", expected ").next().unwrap_or(rest) {
            expected if expected.starts_with("struct ") => "a string, but expected a table".into(),
            expected => format!("a string, but expected {expected}"),
        },
        None => message.lines().next().unwrap_or_default().to_owned(),
    };
    invalid(format!("{location}: {message}"), SEE_DEFAULTS)
}

fn locate(span: &Range<usize>, text: &str, path: &Path, variables: &Variables) -> String {
    match variables.origin(span, text.len()) {
        Origin::Variable(name) => format!("environment variable {name}"),
        Origin::File(at) => {
            let line = text.as_bytes()[..at.min(text.len())].iter().filter(|b| **b == b'\n').count() + 1;
            format!("{}:{line}", path.display())
        }
    }
}

fn read(path: &Path, hint: &str) -> Result<String, ConfigError> {
    std::fs::read_to_string(path).map_err(|error| invalid(format!("cannot read {}: {error}", path.display()), hint))
}

fn read_secrets(settings: &mut Settings) -> Result<(), ConfigError> {
    let named = settings.sources.iter_mut().map(|(name, source)| (format!("sources.{name}"), source));
    for (table, source) in std::iter::once(("source".to_owned(), &mut settings.source)).chain(named) {
        let (url, password) = (format!("{table}.url"), format!("{table}.password"));
        if let Some(url) = secret(&url, source.url.is_some(), source.url_file.as_deref())? {
            source.url = Some(url.into());
        }
        if let Some(password) = secret(&password, source.password.is_some(), source.password_file.as_deref())? {
            source.password = Some(Secret::from(password));
        }
    }
    Ok(())
}

/// The content of `KEY_file`, without the trailing line break.
fn secret(key: &str, is_set: bool, file: Option<&Path>) -> Result<Option<String>, ConfigError> {
    let Some(file) = file else { return Ok(None) };
    if is_set {
        return Err(invalid(format!("{key} and {key}_file are both set"), "keep one of them"));
    }
    let text = read(file, &format!("put the secret there, or change {key}_file"))?;
    Ok(Some(text.trim_end_matches(['\r', '\n']).to_owned()))
}
