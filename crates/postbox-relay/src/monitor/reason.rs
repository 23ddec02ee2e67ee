//! A trouble in words: what happened, what it means for the events, and which command mends it.

use super::Trouble;
use postbox_engine::SourceError;
use postbox_sources::admin::Finding;
use serde::Serialize;

/// Why a stream is not ready. Holds no payload, key, id or secret.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Reason {
    pub(crate) stream: String,
    /// Which of its shards; none where it is about none in particular.
    pub(crate) shards: Vec<i16>,
    /// In one word, for programs.
    pub(crate) reason: &'static str,
    /// What happened, in the words of whoever said it.
    pub(crate) what: String,
    pub(crate) means: &'static str,
    pub(crate) mend: String,
}

impl Reason {
    /// `error` is what went wrong last; `finding` what a closer look at the database found.
    pub(super) fn new(
        stream: &str,
        shards: Vec<i16>,
        trouble: Trouble,
        error: Option<&str>,
        finding: Option<&Finding>,
    ) -> Reason {
        let finding = finding.filter(|_| matches!(trouble, Trouble::Barred | Trouble::Source | Trouble::Unowned));
        // What went wrong last may have nothing to do with it.
        let error = error.filter(|_| {
            !matches!(
                trouble,
                Trouble::Halted | Trouble::Unowned | Trouble::Silent | Trouble::Standstill | Trouble::Late
            )
        });
        let lost = SourceError::lease_lost().message;
        let database_said = finding.is_some() || trouble == Trouble::Source && error.is_some_and(|error| error != lost);
        let Words { reason, what, means, mend } = if database_said { DATABASE } else { words(trouble) };
        let what = finding.map(|finding| &*finding.what).or(error).unwrap_or(what);
        let remedy = finding.and_then(|finding| finding.remedy.as_deref()).or_else(|| remedy(what));
        let (what, mend) = (what.into(), remedy.unwrap_or(mend).into());
        Reason { stream: stream.into(), shards, reason, what, means, mend }
    }

    /// A closer look at the database may tell more.
    pub(super) fn is_the_databases(&self) -> bool {
        matches!(self.reason, "database" | "lease" | "unowned")
    }

    /// Each relay begins once.
    pub(super) fn is_trouble(&self) -> bool {
        self.reason != "starting"
    }

    pub(super) fn is_same(&self, other: &Reason) -> bool {
        (&self.stream, self.reason) == (&other.stream, other.reason)
    }
}

/// The command that an error names, as in: run `postbox migrate`. Else what it says behind PostgreSQL's words and code.
fn remedy(error: &str) -> Option<&str> {
    if let Some(from) = error.find("`postbox ") {
        return error[from + 1..].split('`').next();
    }
    if let Some((_, hint)) = error.split_once("hint: ") {
        return Some(hint);
    }
    Some(error.split_once("(SQLSTATE ")?.1.split_once("). ")?.1)
}

struct Words {
    reason: &'static str,
    /// Where nobody said more.
    what: &'static str,
    means: &'static str,
    mend: &'static str,
}

/// What the closer look finds says the rest.
const DATABASE: Words = Words {
    reason: "database",
    what: "the database is not as it must be",
    means: "the relay cannot work with its database: events wait there, and none is lost",
    mend: "postbox check",
};

fn words(trouble: Trouble) -> Words {
    match trouble {
        Trouble::Barred => DATABASE,
        Trouble::Halted => Words {
            reason: "halted",
            what: "an event is dead",
            means: "the stream stands still for it, as its configuration wants (dead = \"halt\"): all others wait",
            mend: "postbox events list --state dead; then postbox events retry or discard",
        },
        Trouble::Starting => Words {
            reason: "starting",
            what: "the relay has neither had its lease yet nor seen another relay with it",
            means: "it sends nothing yet",
            mend: "wait; if it lasts: postbox check",
        },
        Trouble::Source => Words {
            reason: "lease",
            what: "the lease does not hold",
            means: "the relay takes its lease again and again: events are late, and some are sent twice",
            mend: "postbox check; if that finds nothing, compare the clocks and the load of both machines, and raise relay.lease",
        },
        Trouble::Unowned => Words {
            reason: "unowned",
            what: "no relay has the lease",
            means: "nobody works for these events: they wait",
            mend: "start the service that runs its relay, or: postbox relay --config FILE",
        },
        Trouble::Out => Words {
            reason: "destination",
            what: "the destination is out",
            means: "it takes no event: they wait, and no attempt is spent",
            mend: "postbox check",
        },
        Trouble::Silent => Words {
            reason: "silent",
            what: "the destination has not answered for half a minute",
            means: "events may have arrived or not: they are sent again after relay.send_timeout",
            mend: "postbox check",
        },
        Trouble::Refusing => Words {
            reason: "refused",
            what: "the destination refuses events",
            means: "it refuses what it is sent, of several keys, and accepts nothing: events are held, and dead in the end",
            mend: "postbox check; postbox events list --state dead,retry tells what was said of each",
        },
        Trouble::Standstill => Words {
            reason: "standstill",
            what: "events wait, and the relay does not take them",
            means: "database and destination seem well, so the relay itself is at fault",
            mend: "restart the relay, and report it with its log",
        },
        Trouble::Late => Words {
            reason: "heartbeat",
            what: "a heartbeat has not arrived within half a minute",
            means: "events of this stream are late, or none of type postbox.heartbeat gets through",
            mend: "postbox status",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_mends_it_is_what_was_found_then_what_the_error_names() {
        let why = |trouble, error, finding| Reason::new("main", vec![0], trouble, error, finding);
        let gone = "schema \"postbox\" has no outbox: run `postbox migrate`";
        assert_eq!(why(Trouble::Source, Some(gone), None).mend, "postbox migrate");
        let full = "PostgreSQL: could not settle: no space left (SQLSTATE 53100). free some; all goes on";
        let reason = why(Trouble::Source, Some(full), None);
        assert_eq!((reason.reason, &*reason.mend), ("database", "free some; all goes on"));
        let lost = SourceError::lease_lost().message;
        assert_eq!(why(Trouble::Source, Some(&lost), None).reason, "lease");
        let remedy = Some("GRANT".into());
        let found = Finding { ok: false, what: gone.into(), remedy };
        let reason = why(Trouble::Source, Some("lost"), Some(&found));
        assert_eq!((reason.reason, &*reason.mend, &*reason.what), ("database", "GRANT", gone));
        let reason = why(Trouble::Silent, Some("of yesterday"), Some(&found));
        assert_eq!((reason.reason, &*reason.mend), ("silent", "postbox check"));
        assert!(!reason.what.contains("yesterday") && reason.what != gone, "{reason:?}");
    }
}
