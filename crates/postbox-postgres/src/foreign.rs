//! Translates connection options into those that the driver knows. They may come from libpq, or from the URL of an
//! application that uses JDBC, Prisma, asyncpg, node-postgres or pgx.
//!
//! An option is dropped only if it affects neither where nor how securely postbox connects. Any other unknown option
//! reaches the driver, which refuses it by name.

use super::conninfo::ConnInfo;
use super::error::refused;
use postbox_engine::SourceError;
use postbox_input::choice::normalize;

/// Options for pools, statement caches, the application's schema, and features that postbox never uses. The names are
/// normalized.
const IGNORED: &str = "adaptivefetch applicationname assumeminserverversion asyncfallback autosave binaryparameters \
    binarytransfer charset clientencoding commandtimeout connectionlimit connmaxage currentschema defaultqueryexecmode \
    defaultrowfetchsize descriptioncachecapacity encoding fallbackapplicationname gssdelegation gsslib idletimeout \
    keepalivescount krbsrvname max maxconnectionlifetime maxidleconnectionlifetime pgbouncer pool poolhealthcheckperiod \
    poolmaxconnidletime poolmaxconnlifetime poolmaxconns poolminconns poolsize pooltimeout preferquerymode prepare \
    preparedstatementcachequeries preparedstatementcachesize preparedstatementcachesizemib preparedstatements \
    preparethreshold rewritebatchedinserts schema searchpath serverversion sockettimeout sslcompression sslsni \
    statementcachecapacity statementcachesize statementtimeout stringtype supa tcpkeepalive timezone uselibpqcompat";

/// Other drivers' names, normalized, for libpq's options.
const ALIASES: [(&str, &str); 7] = [
    ("sslmode", "sslmode"),
    ("username", "user"),
    ("database", "dbname"),
    ("connecttimeout", "connect_timeout"),
    ("logintimeout", "connect_timeout"),
    ("channelbinding", "channel_binding"),
    ("targetservertype", "target_session_attrs"),
];

/// Rewrites the options of the URL. This precedes the defaults, so that `ssl=true` wins over `PGSSLMODE`.
pub(crate) fn translate(info: &mut ConnInfo, is_jdbc: bool) {
    for name in info.names().into_iter().filter(|name| name != "application_name") {
        let normalized = normalize(&name);
        let alias = ALIASES.iter().find(|(alias, _)| *alias == normalized);
        if alias.is_some() || IGNORED.split(' ').any(|ignored| ignored == normalized) {
            let value = info.take_bytes(&name);
            alias.zip(value).into_iter().for_each(|((_, known), value)| info.set_default(known, value));
        }
    }
    let accept = info.take("sslaccept").map(|accept| match &*normalize(&accept) {
        "strict" => "verify-full".to_owned(),
        "acceptinvalidcerts" => "require".to_owned(),
        _ => accept,
    });
    let ssl = info.take("ssl").map(|ssl| match &*normalize(&ssl) {
        "true" | "1" if is_jdbc => "verify-full".to_owned(),
        "true" | "1" => "require".to_owned(),
        "false" | "0" => "disable".to_owned(),
        _ => ssl, // asyncpg's name for sslmode
    });
    // Prisma's `sslmode=require&sslaccept=strict` verifies the server.
    if accept.as_deref() == Some("verify-full") && info.get("sslmode").as_deref() != Some("disable") {
        info.take("sslmode");
    }
    accept.or(ssl).into_iter().for_each(|mode| info.set_default("sslmode", mode.into()));
}

/// Reduces libpq's values to those of the driver. This follows the defaults, which may contain such values too.
///
/// # Errors
/// GSSAPI encryption is required.
pub(crate) fn reduce(info: &mut ConnInfo) -> Result<(), SourceError> {
    if info.take("gssencmode").is_some_and(|mode| !matches!(&*mode, "disable" | "prefer")) {
        return Err(refused("GSSAPI encryption is not supported; hint: use gssencmode=disable, and TLS"));
    }
    if let Some(wanted) = info.take("target_session_attrs") {
        let known = match &*normalize(&wanted) {
            "primary" | "master" => "read-write",
            "standby" | "secondary" => "read-only",
            // The application prefers a standby but accepts the primary, which is the only server that a relay can use.
            "preferstandby" | "prefersecondary" | "preferprimary" => "read-write",
            _ => &wanted,
        };
        info.set_default("target_session_attrs", known.into());
    }
    Ok(())
}
