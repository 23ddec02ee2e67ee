//! Connections: each owned by one role, none from a pool, so that settling never waits behind reading.
//! A connection is handed out only after its server has shown that it is PostgreSQL 14 or later and no standby.
//! No error and no log line here ever shows the URL.

use super::error::{POOLER_HINT, STATEMENT_TIMEOUT, failed, refused, unavailable, with_timeout};
use super::failure::{ConnectFailure, with_hint};
use super::target::{Protection, Target};
use super::transport::{Connector, SharedStream};
use super::wire::Wire;
use postbox::schema::quote;
use postbox_engine::SourceError;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::{AsyncMessage, Client, Connection, SimpleQueryMessage, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

/// A server that does not answer a connection attempt within this is tried again later.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the network's answer from one address: where a machine is gone, nobody refuses.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(4);
/// Of several hosts, by their names, the one that took writes last: it is asked first.
static PRIMARY: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());
/// When unanswered packets end a connection. Less than the lease, so that a half-open connection costs one tenure at most.
const UNANSWERED_MAX: Duration = Duration::from_secs(8);

/// What a connection is for; its name in `pg_stat_activity`, after the relay's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Windows and pages.
    Reader,
    /// The lease and the cursor.
    Settler,
    /// Held events, and who else lives.
    State,
    /// The keys in trouble, of which there may be millions.
    Loader,
    /// What is old goes.
    Retention,
    /// `LISTEN`.
    Listener,
    /// The command line.
    Admin,
}

impl Role {
    /// Operators filter `pg_stat_activity` by these names, so they must not change.
    fn application_name(self) -> &'static str {
        match self {
            Role::Reader => "postbox reader",
            Role::Settler => "postbox settler",
            Role::State => "postbox keeper",
            Role::Loader => "postbox loader",
            Role::Retention => "postbox retention",
            Role::Listener => "postbox listener",
            Role::Admin => "postbox admin",
        }
    }
}

/// One connection and the task that drives it; dropping it ends both.
pub(crate) struct Session {
    pub(crate) client: Client,
    driver: JoinHandle<()>,
    stream: SharedStream,
    /// Process id of the server's session: as announced at startup, then as queried when the session is set up.
    pub(crate) backend_pid: i32,
    /// The database's encoding may lack characters.
    narrow: bool,
}

impl Session {
    /// Gives the connection to who reads it otherwise.
    pub(crate) async fn into_wire(mut self) -> Result<Wire, SourceError> {
        // Statements that were dropped are closed in the background: what answers after that has found nothing under way.
        with_timeout(STATEMENT_TIMEOUT, "end what is under way", self.batch_execute("")).await?;
        self.driver.abort();
        let _ = (&mut self.driver).await; // then it holds the stream no more
        let stream = self.stream.clone();
        drop(self);
        stream.into_stream().map(Wire::new).ok_or_else(|| unavailable("PostgreSQL: the connection is in use"))
    }

    /// A text of ours as any database takes it: an error that cannot be stored would stop the settle that it is in.
    pub(crate) fn escape_for_storage<'a>(&self, text: &'a str) -> Cow<'a, str> {
        let fits = |c: char| c != '\0' && (c.is_ascii() || !self.narrow);
        if text.chars().all(fits) {
            return text.into();
        }
        text.chars().map(|c| if fits(c) { c.to_string() } else { c.escape_unicode().to_string() }).collect()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.driver.abort(); // a half-open connection would linger otherwise
    }
}

impl std::ops::Deref for Session {
    type Target = Client;
    fn deref(&self) -> &Client {
        &self.client
    }
}

/// Connects. `on_notice` runs in the driving task for each notification, and once with `None` when the connection ends.
///
/// # Errors
/// `Refused` for what only an operator can mend, `Unavailable` for the rest.
pub(crate) async fn connect(
    url: &str,
    role: Role,
    on_notice: impl FnMut(Option<()>) + Send + 'static,
) -> Result<Session, SourceError> {
    let (mut session, raw) = reach(url, role, on_notice).await?;
    require_fit(&session, role).await?;
    require_dedicated(&session, url, role).await?;
    session.backend_pid = set_up(&session, role, raw).await?;
    Ok(session)
}

/// Rounds of the pooler probe. Even a pool that picks one of only two sessions at random passes once in 2^48 probes.
const PROBE_ROUNDS: usize = 16;

/// Refuses a pooler in transaction mode before anything is set, because other clients would inherit the settings.
///
/// A pooler invents the process id that it announces at startup, so a matching id proves a direct connection. Otherwise
/// two connections take turns, and each must keep its own server session throughout.
async fn require_dedicated(session: &Session, url: &str, role: Role) -> Result<(), SourceError> {
    const IDENTITY: &str =
        "SELECT pg_catalog.pg_backend_pid()::text || ' of ' || pg_catalog.pg_postmaster_start_time()";
    let own = first_cell(session, IDENTITY).await?;
    if own.starts_with(&format!("{} of ", session.backend_pid)) {
        return Ok(());
    }
    let (second, _) = reach(url, role, |_| ()).await?;
    let other = first_cell(&second, IDENTITY).await?;
    // The turns are uneven, because strict alternation would keep in step with a round-robin pool of two.
    for (connection, expected) in [(session, &own), (session, &own), (&second, &other)].repeat(PROBE_ROUNDS) {
        if own == other || first_cell(connection, IDENTITY).await? != *expected {
            return Err(pooled());
        }
    }
    Ok(())
}

/// A connection on which nothing is set yet. True: the database's encoding is SQL_ASCII.
async fn reach(
    url: &str,
    role: Role,
    on_notice: impl FnMut(Option<()>) + Send + 'static,
) -> Result<(Session, bool), SourceError> {
    let mut target = Target::parse(url)?;
    let config = &mut target.config;
    if config.get_application_name().is_none() {
        config.application_name(role.application_name());
    }
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(ADDRESS_TIMEOUT);
    }
    config.tcp_user_timeout(UNANSWERED_MAX).keepalives(true);
    config.keepalives_idle(UNANSWERED_MAX / 2).keepalives_interval(Duration::from_secs(2)).keepalives_retries(2);
    let tls = match target.protection {
        Protection::Plain => None,
        _ => Some(MakeRustlsConnect::new(target.tls()?)),
    };
    let (connector, doing) = (Connector::new(tls, &mut target.config), format!("connect to {}", target.places()));
    let unreachable = |error| with_hint(error, &target);
    match target.socket() {
        None => {
            let connected = match first_host(&target, &connector, &doing).await {
                Err(error)
                    if role == Role::Admin && ConnectFailure::of(&error, &target) == ConnectFailure::ReadOnly =>
                {
                    who_would_be_primary(&target, &connector, &doing).await.map_err(|_| error)
                }
                connected => connected,
            };
            let (client, connection) = connected.map_err(unreachable)?;
            Ok(drive(client, connection, &connector, on_notice))
        }
        Some(path) => {
            let stream = UnixStream::connect(path).await;
            let stream = stream.map_err(|e| unreachable(unavailable(format!("PostgreSQL: could not {doing}: {e}"))))?;
            let connecting = target.config.connect_raw(stream, connector.clone());
            let (client, connection) = with_timeout(CONNECT_TIMEOUT, &doing, connecting).await.map_err(unreachable)?;
            Ok(drive(client, connection, &connector, on_notice))
        }
    }
}

/// The first host that takes us, each in its turn.
async fn first_host(
    target: &Target,
    connector: &Connector,
    doing: &str,
) -> Result<(Client, Connection<Socket, SharedStream>), SourceError> {
    let hosts = target.hosts();
    if hosts.len() == 1 {
        return with_timeout(CONNECT_TIMEOUT, doing, hosts[0].connect(connector.clone())).await;
    }
    let primary = || PRIMARY.lock().unwrap_or_else(PoisonError::into_inner);
    let wanted = target.config.get_target_session_attrs() == TargetSessionAttrs::ReadWrite;
    let known = primary().get(doing).copied().filter(|_| wanted);
    let limit = target.config.get_connect_timeout().map_or(CONNECT_TIMEOUT, |time| CONNECT_TIMEOUT.max(*time));
    let standby = |error: &SourceError| ConnectFailure::of(error, target) == ConnectFailure::ReadOnly;
    let mut failed: Option<SourceError> = None;
    for n in known.into_iter().chain((0..hosts.len()).filter(|n| Some(*n) != known)) {
        match with_timeout(limit, doing, hosts[n].connect(connector.clone())).await {
            Ok(connected) => {
                primary().insert(doing.into(), n);
                return Ok(connected);
            }
            // That another one is no primary explains less.
            Err(error) => failed = failed.filter(|before| !standby(before)).or(Some(error)),
        }
    }
    Err(failed.expect("there is a host"))
}

/// Where no server takes writes, for who only looks: the first that is no standby, or else the first.
async fn who_would_be_primary(
    target: &Target,
    connector: &Connector,
    doing: &str,
) -> Result<(Client, Connection<Socket, SharedStream>), SourceError> {
    let mut hosts = target.hosts();
    for host in &mut hosts {
        host.target_session_attrs(TargetSessionAttrs::Any);
        let connected = with_timeout(CONNECT_TIMEOUT, doing, host.connect(connector.clone())).await;
        if let Ok((client, connection)) = connected
            && connection.parameter("in_hot_standby") == Some("off")
        {
            return Ok((client, connection));
        }
    }
    with_timeout(CONNECT_TIMEOUT, doing, hosts[0].connect(connector.clone())).await
}

/// Starts the task that drives the connection. True: the database's encoding is SQL_ASCII.
fn drive<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    client: Client,
    mut connection: Connection<S, SharedStream>,
    connector: &Connector,
    mut on_notice: impl FnMut(Option<()>) + Send + 'static,
) -> (Session, bool) {
    let encoding = connection.parameter("server_encoding").unwrap_or("UTF8");
    let (raw, narrow) = (encoding == "SQL_ASCII", !matches!(encoding, "SQL_ASCII" | "UTF8"));
    let driver = tokio::spawn(async move {
        while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
            if matches!(message, AsyncMessage::Notification(_)) {
                on_notice(Some(()));
            }
        }
        on_notice(None);
    });
    let stream = connector.made().expect("a connection has a stream");
    let backend_pid = stream.finish_startup().unwrap_or_default();
    (Session { client, driver, stream, backend_pid, narrow }, raw)
}

/// Whether nobody can write there now: `standby`, `on` or `off`.
pub(crate) const READ_ONLY_SQL: &str = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN 'standby' ELSE pg_catalog.current_setting('transaction_read_only') END";

/// Refuses servers whose snapshots would not say what the log rests on.
async fn require_fit(session: &Session, role: Role) -> Result<(), SourceError> {
    let version = first_cell(session, "SELECT version()").await?;
    if let Some(why) = unfit(&version) {
        return Err(refused(why));
    }
    if role == Role::Admin {
        return Ok(()); // looking needs no more
    }
    match &*first_cell(session, READ_ONLY_SQL).await? {
        "standby" => Err(refused(
            "this server is a standby: its snapshots list no running transactions, so their events would be skipped. \
             Connect to the primary (several hosts in the URL with target_session_attrs=read-write find it)",
        )),
        // Such a session stays so when the database takes writes again, and we would keep it.
        "on" => Err(unavailable(
            "PostgreSQL: sessions are read-only now: default_transaction_read_only is on, and `postbox check` says where; \
             the relay goes on when it is off",
        )),
        _ => Ok(()),
    }
}

/// Sets the session up. Returns its process id.
async fn set_up(session: &Session, role: Role, raw: bool) -> Result<i32, SourceError> {
    // A database of encoding SQL_ASCII takes any bytes; asked for UTF-8 it would fail the whole page that they are in.
    let encoding = if raw { "; SET client_encoding = SQL_ASCII" } else { "" };
    let patient = if role == Role::Loader { "; SET statement_timeout = '30min'" } else { "" };
    // With row_security off, a query fails where a policy would have hidden rows from the cursor.
    let settings =
        format!("{}; SET row_security = off{encoding}{patient}; SELECT pg_catalog.pg_backend_pid()", settings(role));
    let backend_pid = first_cell(session, &settings).await?;
    if matches!(role, Role::Admin | Role::Loader) {
        // The statement of a command that was ended keeps its locks no longer, nor that of a relay its snapshot; not every
        // platform can tell.
        let _ = session.batch_execute("SET client_connection_check_interval = '1s'").await;
    }
    backend_pid.parse().map_err(|_| unavailable("PostgreSQL: the server's answer to pg_backend_pid() is no number"))
}

/// Refuses a pooler that lends one of the server's sessions to several of ours, or several to one: settings, prepared
/// statements and LISTEN would be another's. `now`: the process id of `session` as a statement just read it; `other`:
/// that of a connection that is open beside it. The pool's mode may have changed since `connect`; then what was set up is undone
/// where it is found: others get that session next.
pub(crate) async fn require_own_backend(session: &Session, now: i32, other: i32) -> Result<(), SourceError> {
    if now == session.backend_pid && now != other {
        return Ok(());
    }
    let _ = with_timeout(STATEMENT_TIMEOUT, "reset the session", session.batch_execute("RESET ALL")).await;
    Err(pooled())
}

fn pooled() -> SourceError {
    refused(format!("PostgreSQL: connections do not keep sessions of their own: {POOLER_HINT}"))
}

fn settings(role: Role) -> &'static str {
    match role {
        // JIT costs 83 ms a poll. Plans made while the table was empty cost 4x, and custom plans plan six bins anew.
        // A command that falls silent in the middle (a laptop that sleeps) must not keep its locks: relays and writers wait for them. Nor
        // must a relay that hangs keep its snapshot: no other time-out ends an answer that nobody reads.
        Role::Reader | Role::Admin => {
            "SET standard_conforming_strings = on; SET jit = off; SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; \
             SET idle_in_transaction_session_timeout = '10s'; SET tcp_user_timeout = '20s'; \
             SET statement_timeout = '60s'; SET lock_timeout = '10s'; SET bytea_output = hex; SET default_transaction_isolation = 'read committed'"
        }
        // What it writes can be lost in a crash: who lives, and what retention removed. It must not wait for a standby that is gone.
        Role::State | Role::Loader | Role::Retention => {
            "SET standard_conforming_strings = on; SET jit = off; SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; \
             SET statement_timeout = '60s'; SET lock_timeout = '10s'; SET bytea_output = hex; SET default_transaction_isolation = 'read committed'; SET synchronous_commit = off; \
             SET tcp_user_timeout = '20s'"
        }
        // A settle lost in a crash is a duplicate, never a loss.
        Role::Settler => {
            "SET standard_conforming_strings = on; SET jit = off; SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; \
             SET statement_timeout = '10s'; SET synchronous_commit = off; SET default_transaction_isolation = 'read committed'"
        }
        Role::Listener => "SET standard_conforming_strings = on; SET statement_timeout = '10s'",
    }
}

async fn first_cell(session: &Session, sql: &str) -> Result<String, SourceError> {
    let messages = with_timeout(CONNECT_TIMEOUT, "set the session up", session.simple_query(sql)).await?;
    let cell = messages.iter().find_map(|m| match m {
        SimpleQueryMessage::Row(row) => row.get(0),
        _ => None,
    });
    cell.map(str::to_string)
        .ok_or_else(|| unavailable("PostgreSQL: the server answers nothing when the session is set up"))
}

/// Why a server that calls itself so cannot hold the log; `None` for PostgreSQL 14 and later.
fn unfit(version: &str) -> Option<String> {
    const PROTOCOL_ONLY: [&str; 7] =
        ["CockroachDB", "-YB-", "Redshift", "Materialize", "Greenplum", "Spanner", "CrateDB"];
    let number = version.strip_prefix("PostgreSQL ").and_then(|rest| {
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        digits.parse::<u32>().ok()
    });
    let name = version.split(" (").next().unwrap_or(version);
    if PROTOCOL_ONLY.iter().any(|other| version.contains(other)) || number.is_none() {
        return Some(format!(
            "this server is {name}: it speaks PostgreSQL's protocol, but has not its transaction snapshots, on which the log \
             rests. Use PostgreSQL 14 or later"
        ));
    }
    number.filter(|n| *n < 14).map(|_| format!("this server is {name}: the log needs PostgreSQL 14 or later"))
}

/// `LISTEN channel` on a connection made for it.
pub(crate) async fn listen(session: &Session, channel: &str) -> Result<(), SourceError> {
    let sql = format!("LISTEN {}", quote(channel));
    tokio::time::timeout(CONNECT_TIMEOUT, session.batch_execute(&sql))
        .await
        .map_err(|_| unavailable("PostgreSQL: could not listen: no answer"))?
        .map_err(|e| failed("listen", e))
}

#[cfg(test)]
mod tests {
    use super::unfit;

    #[test]
    fn only_postgresql_14_and_later_will_do() {
        for good in
            ["PostgreSQL 14.23 on x86_64", "PostgreSQL 18.6 (Debian 18.6-1) on x86_64", "PostgreSQL 19beta1 on arm"]
        {
            assert_eq!(unfit(good), None);
        }
        assert!(unfit("PostgreSQL 13.9 on x86_64").unwrap().contains("14 or later"));
        assert!(unfit("CockroachDB CCL v25.1.0 (x86_64)").unwrap().contains("CockroachDB CCL v25.1.0"));
        assert!(unfit("PostgreSQL 15.2-YB-2.25.1.0 on x86_64").unwrap().contains("snapshots"));
        assert!(unfit("PostgreSQL 8.0.2 on i686, Redshift 1.0.48805").is_some());
    }
}
