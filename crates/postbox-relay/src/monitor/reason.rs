//! Describes a diagnosed [`Problem`] for `/readyz` and the log: what happened, how it affects events, and how to fix
//! it.

use super::diagnosis::Problem;
use postbox_engine::SourceError;
use postbox_sources::admin::Finding;
use serde::Serialize;

/// Why a stream, or a consumer's receiver, is not ready. The field names are the JSON keys of `/readyz`. A reason
/// contains no payload, key, id or secret.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Reason {
    pub(crate) stream: String,
    /// The affected shards. Empty if the problem concerns the stream as a whole.
    pub(crate) shards: Vec<i16>,
    /// A stable, machine-readable code.
    pub(crate) reason: &'static str,
    /// What happened: the original error message, if there is one.
    pub(crate) what: String,
    /// The effect on the stream's events.
    pub(crate) means: &'static str,
    /// The hint: a command or an instruction that fixes the problem.
    pub(crate) mend: String,
}

impl Reason {
    /// `error` is the last recorded error, and `finding` the result of checking the database.
    pub(super) fn new(
        stream: &str,
        shards: Vec<i16>,
        problem: Problem,
        error: Option<&str>,
        finding: Option<&Finding>,
    ) -> Reason {
        // A fault in the database can explain only these problems. That includes a lease that no relay can acquire.
        let finding =
            finding.filter(|_| matches!(problem, Problem::SourceRefused | Problem::SourceFailing | Problem::Unowned));
        // No error causes these problems, so the last error may be unrelated.
        let error = error.filter(|_| {
            !matches!(
                problem,
                Problem::Halted
                    | Problem::Unowned
                    | Problem::SinkUnresponsive
                    | Problem::Stalled
                    | Problem::HeartbeatLate
            )
        });

        // `SourceFailing` covers both database errors and repeated lease loss, but `describe` has the text for the latter.
        let has_database_error = problem == Problem::SourceFailing && error.is_some_and(|error| !is_lease_loss(error));
        let description = if finding.is_some() || has_database_error { DATABASE } else { describe(problem) };
        let Description { reason, what, means, hint } = description;

        // A finding comes first, because it names the cause of which the error may be only a symptom.
        let what = finding.map(|finding| &*finding.what).or(error).unwrap_or(what);
        let specific_hint = finding.and_then(|finding| finding.remedy.as_deref()).or_else(|| extract_hint(what));
        let hint = specific_hint.unwrap_or(hint);
        Reason { stream: stream.into(), shards, reason, what: what.into(), means, mend: hint.into() }
    }

    /// Whether checking the database may reveal the cause.
    pub(super) fn concerns_database(&self) -> bool {
        matches!(self.reason, "database" | "lease" | "unowned")
    }

    /// Every relay passes through `starting`, so that reason is not logged.
    pub(super) fn should_log(&self) -> bool {
        self.reason != "starting"
    }

    /// Ignores the text and the shards, so that a lasting problem is not logged again whenever those change.
    pub(super) fn is_same(&self, other: &Reason) -> bool {
        (&self.stream, self.reason) == (&other.stream, other.reason)
    }
}

/// Compares text, because the counters keep only an error's text. Every source reports a lost lease through the same
/// constructor, so the comparison holds whatever the wording is.
fn is_lease_loss(error: &str) -> bool {
    let lease_lost = SourceError::lease_lost().to_string();
    error == lease_lost
}

/// Extracts the fix from an error message, for display only. In order of preference, the fix is the hint, a `postbox`
/// command in backticks, or the text after PostgreSQL's SQLSTATE. A hint that only says to run a command yields the
/// bare command.
pub(super) fn extract_hint(error: &str) -> Option<&str> {
    if let Some((_, hint)) = error.split_once("hint: ") {
        let command = hint.strip_prefix("run `").and_then(|rest| rest.strip_suffix('`'));
        return Some(command.filter(|command| !command.contains('`')).unwrap_or(hint));
    }
    if let Some(from) = error.find("`postbox ") {
        return error[from + 1..].split('`').next();
    }

    let (_, from_sqlstate) = error.split_once("(SQLSTATE ")?;
    let (_, hint) = from_sqlstate.split_once("). ")?;
    Some(hint)
}

struct Description {
    reason: &'static str,
    /// Used when there is neither an error nor a finding.
    what: &'static str,
    means: &'static str,
    hint: &'static str,
}

/// The generic description of a database problem. An error or a finding supplies the details.
const DATABASE: Description = Description {
    reason: "database",
    what: "the database is unavailable or misconfigured",
    means: "the relay cannot use its database or its table; no event is sent until that is fixed",
    hint: "postbox check",
};

fn describe(problem: Problem) -> Description {
    match problem {
        Problem::SourceRefused => DATABASE,
        Problem::Halted => Description {
            reason: "halted",
            what: "an event is dead",
            means: "the stream is halted by a dead event (dead = \"halt\"); all other events wait",
            hint: "run `postbox events list --state dead`, then `postbox events retry` or `postbox events discard`",
        },
        Problem::Starting => Description {
            reason: "starting",
            what: "the relay has not yet acquired the lease or seen another relay hold it",
            means: "the relay is not sending events yet",
            hint: "wait; if this persists, run `postbox check`",
        },
        Problem::SourceFailing => Description {
            reason: "lease",
            what: "the relay cannot keep its lease",
            means: "the relay repeatedly loses and reacquires its lease; events are delayed, and some are sent twice",
            hint: "run `postbox check`; if it passes, check the clocks and load of the relay and database hosts, \
                   and raise relay.lease",
        },
        Problem::Unowned => Description {
            reason: "unowned",
            what: "no relay holds the lease",
            means: "no relay is delivering these events; they stay in the outbox",
            hint: "start the service that runs this stream's relay, or run `postbox relay --config FILE`",
        },
        Problem::SinkUnavailable => Description {
            reason: "destination",
            what: "sink unavailable",
            means: "the sink is not accepting events; they wait without using up attempts",
            hint: "postbox check",
        },
        Problem::SinkUnresponsive => Description {
            reason: "silent",
            what: "the sink has not responded for 30 seconds",
            means: "events in flight may or may not have arrived; they are sent again after relay.send_timeout",
            hint: "postbox check",
        },
        Problem::SinkRejecting => Description {
            reason: "refused",
            what: "the sink rejects events",
            means: "the sink rejects events of several keys and accepts none; they are held, and eventually become dead events",
            hint: "run `postbox check`; `postbox events list --state dead,retry` shows the error of each event",
        },
        Problem::Stalled => Description {
            reason: "standstill",
            what: "events are pending, but the relay is not claiming them",
            means: "the database and the sink appear healthy, so the relay itself has stalled",
            hint: "restart the relay, and report a bug with its log",
        },
        Problem::HeartbeatLate => Description {
            reason: "heartbeat",
            what: "a heartbeat was not delivered within 30 seconds",
            means: "this stream's events are delayed, or events of type postbox.heartbeat cannot be delivered",
            hint: "postbox status",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_comes_from_the_finding_or_else_the_error() {
        let reason_for = |problem, error, finding| Reason::new("main", vec![0], problem, error, finding);

        let no_outbox = "schema \"postbox\" has no outbox: run `postbox migrate`";
        assert_eq!(reason_for(Problem::SourceFailing, Some(no_outbox), None).mend, "postbox migrate");

        let full = "PostgreSQL: could not settle: no space left (SQLSTATE 53100). free some; all goes on";
        let reason = reason_for(Problem::SourceFailing, Some(full), None);
        assert_eq!((reason.reason, &*reason.mend), ("database", "free some; all goes on"));

        let lost = SourceError::lease_lost().to_string();
        assert_eq!(reason_for(Problem::SourceFailing, Some(&lost), None).reason, "lease");

        let found = Finding::failed(no_outbox.into()).with_remedy("GRANT".into());
        let reason = reason_for(Problem::SourceFailing, Some("lost"), Some(&found));
        assert_eq!((reason.reason, &*reason.mend, &*reason.what), ("database", "GRANT", no_outbox));

        let reason = reason_for(Problem::SinkUnresponsive, Some("of yesterday"), Some(&found));
        assert_eq!((reason.reason, &*reason.mend), ("silent", "postbox check"));
        assert!(!reason.what.contains("yesterday") && reason.what != no_outbox, "{reason:?}");
    }

    #[test]
    fn a_hint_is_kept_whole_unless_it_is_only_a_command() {
        for hint in [
            "raise the limit, then run `postbox events retry`",
            "run `postbox migrate` as the schema owner",
            "run `postbox repair`, then `postbox check`",
            "free disk space",
        ] {
            assert_eq!(extract_hint(&format!("`postbox reshard` failed; hint: {hint}")), Some(hint));
        }

        assert_eq!(extract_hint("no outbox; hint: run `postbox migrate`"), Some("postbox migrate"));
        assert_eq!(extract_hint("connection refused"), None);
    }
}
