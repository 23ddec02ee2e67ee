//! Measures what the sessions of one role cost a database.

use super::schedule::Phase;
use crate::machine;
use crate::source_world::{Database, Session, log_in_as};
use anyhow::{Context, Result};
use std::time::Instant;

/// The role of the writers and of the meter.
const OWN_ROLE: &str = "bench";

pub(super) struct Meter {
    session: Session,
    role: &'static str,
    /// For the sessions that are not measured.
    pub(super) url: String,
}

pub(super) struct Cost {
    pub(super) statements_per_s: f64,
    /// In percent of a core.
    pub(super) cpu_percent: f64,
    pub(super) connections: u64,
}

struct Totals {
    at: Instant,
    statements: u64,
    cpu_us: u64,
    connections: u64,
}

impl Meter {
    /// PostgreSQL must have loaded `pg_stat_statements`. MySQL must be MariaDB, because only that has `userstat`.
    pub(super) async fn open(database: Database, url: &str, role: &'static str) -> Result<Meter> {
        let url = log_in_as(database, url, OWN_ROLE).await?;
        let mut session = Session::connect(database, &url).await?;

        let enable = match database {
            Database::Postgres => "CREATE EXTENSION IF NOT EXISTS pg_stat_statements",
            Database::Mysql => "SET GLOBAL userstat = 1",
        };
        session.execute(enable).await?;
        Ok(Meter { session, role, url })
    }

    /// Measures one phase of a benchmark, which is a period with one rate of events. Returns at its end.
    pub(super) async fn measure(&mut self, phase: &Phase) -> Result<Cost> {
        let before = self.totals_at(phase.measured.start).await?;
        let after = self.totals_at(phase.measured.end).await?;

        let seconds = (after.at - before.at).as_secs_f64();
        Ok(Cost {
            statements_per_s: (after.statements - before.statements) as f64 / seconds,
            // One percent of a core is 10,000 microseconds per second.
            cpu_percent: after.cpu_us.saturating_sub(before.cpu_us) as f64 / 1e4 / seconds,
            connections: before.connections.min(after.connections),
        })
    }

    async fn totals_at(&mut self, time: Instant) -> Result<Totals> {
        tokio::time::sleep_until(time.into()).await;
        match self.session {
            Session::Postgres(_) => self.postgres_totals().await,
            Session::Mysql(_) => self.mariadb_totals().await,
        }
    }

    /// The CPU time includes that of all server processes that have ended: brief sessions, and autovacuum.
    async fn postgres_totals(&mut self) -> Result<Totals> {
        let Meter { session, role, .. } = self;
        let statements = format!(
            "SELECT coalesce(sum(calls), 0)
             FROM pg_stat_statements(false)
             WHERE userid = '{role}'::regrole"
        );
        let pids = format!(
            "SELECT pid
             FROM pg_stat_activity
             WHERE backend_type IN ('client backend', 'walsender')
               AND usename = '{role}'"
        );
        let own_pid = session.number("SELECT pg_backend_pid()").await?;
        let statements = session.number(&statements).await?;
        let pids = session.numbers(&pids).await?.concat();

        // The parent of any backend is the postmaster. Its `reaped` time is that of its children that have exited.
        let server = machine::times(own_pid as u32)
            .and_then(|own| machine::times(own.parent))
            .context("the server has ended")?;
        let session_ticks: u64 = pids.iter().filter_map(|pid| machine::times(*pid as u32)).map(|times| times.own).sum();
        let cpu_us = (session_ticks + server.own + server.reaped) * machine::TICK_US;
        Ok(Totals { at: Instant::now(), statements, cpu_us, connections: pids.len() as u64 })
    }

    async fn mariadb_totals(&mut self) -> Result<Totals> {
        let Meter { session, role, .. } = self;
        let total = |expression: &str| {
            format!(
                "SELECT cast(coalesce(sum({expression}), 0) AS unsigned)
                 FROM information_schema.user_statistics
                 WHERE user = '{role}'"
            )
        };
        let connections = format!(
            "SELECT count(*)
             FROM information_schema.processlist
             WHERE user = '{role}'"
        );

        Ok(Totals {
            at: Instant::now(),
            statements: session.number(&total("select_commands + update_commands + other_commands")).await?,
            cpu_us: session.number(&total("cpu_time * 1000000")).await?,
            connections: session.number(&connections).await?,
        })
    }
}
