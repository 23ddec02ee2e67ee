//! Fills in the options that a connection string omits, as libpq does: first from the service file, then from the `PG*`
//! environment variables.

use super::conninfo::ConnInfo;
use super::error::refused;
use postbox_engine::SourceError;
use std::path::PathBuf;

/// `PGAPPNAME` is left out, because operators recognize the relay's connections by their names.
const VARIABLES: [(&str, &str); 19] = [
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGPORT", "port"),
    ("PGDATABASE", "dbname"),
    ("PGUSER", "user"),
    ("PGPASSWORD", "password"),
    ("PGPASSFILE", "passfile"),
    ("PGOPTIONS", "options"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGTARGETSESSIONATTRS", "target_session_attrs"),
    ("PGLOADBALANCEHOSTS", "load_balance_hosts"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLKEY", "sslkey"),
];

/// # Errors
/// The named service is not defined.
pub(crate) fn apply(info: &mut ConnInfo) -> Result<(), SourceError> {
    if let Some(service) = info.take("service").or_else(|| variable("PGSERVICE")) {
        let mut options = service_options(&service)?;
        // A service may use other drivers' options, as a URL may. Only in a JDBC URL does `ssl=true` also verify the server.
        let is_jdbc = false;
        super::foreign::translate(&mut options, is_jdbc);
        info.set_defaults(options);
    }

    for (name, option) in VARIABLES {
        // An empty value leaves the option unset.
        info.set_default(option, std::env::var_os(name).unwrap_or_default().into_encoded_bytes());
    }
    Ok(())
}

/// The path of a file in the user's home folder, if the file exists.
pub(crate) fn home_file(name: &str) -> Option<PathBuf> {
    Some(std::env::home_dir()?.join(name)).filter(|path| path.is_file())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn service_options(service: &str) -> Result<ConnInfo, SourceError> {
    let own = variable("PGSERVICEFILE").map(PathBuf::from).or_else(|| home_file(".pg_service.conf"));
    let system = variable("PGSYSCONFDIR").map(|folder| PathBuf::from(folder).join("pg_service.conf"));

    for path in own.into_iter().chain(system) {
        let text = postbox_input::text::read(&path).map_err(|error| {
            refused(format!("cannot read the service file {}: {error}; hint: check the path", path.display()))
        })?;
        if let Some(options) = section(&text, service) {
            return Ok(options);
        }
    }

    Err(refused(format!(
        "the PostgreSQL service {service:?} is not defined; hint: add it to ~/.pg_service.conf, or set PGSERVICEFILE"
    )))
}

/// The options under `[name]`. The first value of an option wins.
fn section(text: &str, name: &str) -> Option<ConnInfo> {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.find(|line| line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) == Some(name))?;

    let mut options = ConnInfo::default();
    let section_lines = lines.take_while(|line| !line.starts_with('['));
    for (name, value) in section_lines.filter_map(|line| line.split_once('=')) {
        options.set_default(name.trim(), value.into());
    }
    Some(options)
}
