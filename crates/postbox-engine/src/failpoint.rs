//! Fault injection at the points where a crash is most dangerous. `cargo x crash --matrix` crashes a relay at each.
//!
//! In a debug build with the `failpoints` feature, the environment variable `FAILPOINT` triggers an action the n-th
//! time a point is reached: `sent:3=abort`, `sent:3=error` or `sent:3=hang 2500` (milliseconds). In other builds,
//! [`pass`] does nothing.

use crate::SourceError;

/// Generates the enum and `ALL` from one list, so that they cannot diverge.
macro_rules! failpoints {
    ($($(#[$what:meta])+ $name:ident,)+) => {
        /// A point where a test can make the process abort, fail or hang.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Failpoint { $($(#[$what])+ $name,)+ }

        impl Failpoint {
            /// Every failpoint.
            pub const ALL: &[Failpoint] = &[$(Failpoint::$name),+];
        }
    };
}

failpoints! {
    /// The lease was acquired but not used yet.
    Leased,
    /// A page of the log was read, but its events are not claimed yet.
    Read,
    /// A batch is about to be sent.
    Sending,
    /// The sink has responded, but no verdict is recorded yet.
    Sent,
    /// Verdicts are about to be recorded. On SQLite they are written but not committed.
    Settling,
    /// Verdicts are recorded, but the relay has not seen the confirmation.
    Settled,
    /// Held events, such as those that failed earlier, were read for a retry.
    Retrying,
    /// All claimed events are settled, but the lease is not released yet.
    Leaving,
    /// Old events were archived but are still in the outbox.
    Archiving,
    /// Old events were removed, but their bookkeeping rows remain.
    Emptying,
    /// An admin operation on events is applied but not committed.
    Acting,
    /// A reshard is applied but not committed.
    Resharding,
    /// The reset of an untrusted cursor (a rebase) is applied but not committed.
    Rebasing,
}

impl Failpoint {
    /// The name used in `FAILPOINT`.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Runs the action that `FAILPOINT` configures for this point, if any.
///
/// # Errors
/// Returns `Unavailable` if the `error` action triggers.
#[cfg(all(feature = "failpoints", debug_assertions))]
pub fn pass(point: Failpoint) -> Result<(), SourceError> {
    on::pass(point)
}

/// Does nothing, because this build has no failpoints.
///
/// # Errors
/// Never fails.
#[cfg(not(all(feature = "failpoints", debug_assertions)))]
#[inline(always)]
pub const fn pass(_: Failpoint) -> Result<(), SourceError> {
    Ok(())
}

#[cfg(all(feature = "failpoints", debug_assertions))]
mod on {
    use super::Failpoint;
    use crate::{SourceError, SourceErrorKind};
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::time::Duration;

    #[derive(Debug, PartialEq)]
    enum Action {
        Abort,
        Error,
        Hang(Duration),
    }

    /// The parsed value of `FAILPOINT`.
    #[derive(Debug, PartialEq)]
    struct Plan {
        action: Action,
        point: Failpoint,
        /// Which hit of `point` triggers the action, counted from 1.
        hit: u64,
    }

    fn parse(text: &str) -> Option<Plan> {
        let (trigger, action) = text.split_once('=')?;
        let (name, hit) = trigger.split_once(':')?;

        let action = match action.split_once(' ') {
            None if action == "abort" => Action::Abort,
            None if action == "error" => Action::Error,
            Some(("hang", ms)) => Action::Hang(Duration::from_millis(ms.parse().ok()?)),
            _ => return None,
        };
        let point = *Failpoint::ALL.iter().find(|point| point.name() == name)?;
        Some(Plan { action, point, hit: hit.parse().ok()? })
    }

    /// Returns the plan, and the label to print when it triggers. Panics if `FAILPOINT` is invalid.
    fn plan_from_environment() -> Option<(Plan, String)> {
        let text = std::env::var("FAILPOINT").ok()?;

        let Some(plan) = parse(&text) else {
            let names = Failpoint::ALL.iter().map(|point| point.name()).collect::<Vec<_>>().join(", ");
            panic!("invalid FAILPOINT={text}; hint: use NAME:N=abort, =error or =hang MILLISECONDS; names: {names}")
        };
        Some((plan, format!("failpoint {text}")))
    }

    pub(super) fn pass(point: Failpoint) -> Result<(), SourceError> {
        static PLAN: LazyLock<Option<(Plan, String)>> = LazyLock::new(plan_from_environment);
        static HITS: AtomicU64 = AtomicU64::new(0);

        let Some((plan, label)) = PLAN.as_ref().filter(|(plan, _)| plan.point == point) else {
            return Ok(());
        };
        let hit = HITS.fetch_add(1, Relaxed) + 1;
        if hit != plan.hit {
            return Ok(());
        }

        eprintln!("{label}"); // the log may be filtered, and an abort would lose what is buffered
        match &plan.action {
            Action::Abort => std::process::abort(),
            Action::Error => Err(SourceError::new(SourceErrorKind::Unavailable, label.as_str())),
            Action::Hang(time) => {
                std::thread::sleep(*time); // blocks the whole thread, like a suspended machine
                Ok(())
            }
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn parses_name_hit_count_and_action() {
            let hang = Action::Hang(Duration::from_millis(50));
            assert_eq!(parse("sent:3=abort"), Some(Plan { action: Action::Abort, point: Failpoint::Sent, hit: 3 }));
            assert_eq!(parse("leased:1=error"), Some(Plan { action: Action::Error, point: Failpoint::Leased, hit: 1 }));
            assert_eq!(parse("read:2=hang 50"), Some(Plan { action: hang, point: Failpoint::Read, hit: 2 }));

            for wrong in ["", "sent", "sent=abort", "sent:3", "nowhere:1=abort", "sent:x=abort", "sent:1=hang"] {
                assert_eq!(parse(wrong), None, "{wrong}");
            }
        }
    }
}
