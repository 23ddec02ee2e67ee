//! Places where a crash hurts most. In a debug build with the feature `failpoints`, the variable FAILPOINT has one of them do
//! something when it is passed for the n-th time: `sent:3=abort`, `sent:3=error`, `sent:3=hang 2500` (milliseconds). In every
//! other build [`pass`] is empty. `cargo x crash --matrix` crashes a relay at each of them.

use crate::SourceError;

/// One list for all that need it, so that none can be forgotten.
macro_rules! failpoints {
    ($($(#[$what:meta])+ $name:ident,)+) => {
        /// A place where a process can be told to end, to fail or to hang.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Failpoint { $($(#[$what])+ $name,)+ }

        impl Failpoint {
            /// All there are.
            pub const ALL: &[Failpoint] = &[$(Failpoint::$name),+];
        }
    };
}

failpoints! {
    /// The lease is taken, and nothing done with it.
    Leased,
    /// A page of the log is read, and its events are in nobody's hands.
    Read,
    /// A batch is about to go to the sink.
    Sending,
    /// The sink has answered, and no verdict is recorded.
    Sent,
    /// Verdicts are about to be recorded; on SQLite they are written, and not committed.
    Settling,
    /// Verdicts are recorded, and the relay does not know it.
    Settled,
    /// Held events are read, to be tried again.
    Retrying,
    /// All in hand is given back, the lease is not.
    Leaving,
    /// Old events are in the archive, and still in the outbox.
    Archiving,
    /// Old events are gone; what tells of them is not.
    Emptying,
    /// An operator's act on events is done, and not committed.
    Acting,
    /// A stream is divided anew, and that is not committed.
    Resharding,
    /// A mistrusted cursor is mended, and that is not committed.
    Rebasing,
}

impl Failpoint {
    /// As FAILPOINT has it.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// Does what FAILPOINT says of this place.
///
/// # Errors
/// It says so.
#[cfg(all(feature = "failpoints", debug_assertions))]
pub fn pass(point: Failpoint) -> Result<(), SourceError> {
    on::pass(point)
}

/// Nothing: this build has no failpoints.
///
/// # Errors
/// None.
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

    /// What, where, and at which pass.
    type Plan = (Action, Failpoint, u64);

    fn plan(text: &str) -> Option<Plan> {
        let ((name, at), action) =
            text.split_once('=').and_then(|(place, action)| Some((place.split_once(':')?, action)))?;
        let action = match action.split_once(' ') {
            None if action == "abort" => Action::Abort,
            None if action == "error" => Action::Error,
            Some(("hang", ms)) => Action::Hang(Duration::from_millis(ms.parse().ok()?)),
            _ => return None,
        };
        Some((action, *Failpoint::ALL.iter().find(|point| point.name() == name)?, at.parse().ok()?))
    }

    pub(super) fn pass(point: Failpoint) -> Result<(), SourceError> {
        static PLAN: LazyLock<Option<(Plan, String)>> = LazyLock::new(|| {
            let text = std::env::var("FAILPOINT").ok()?;
            let names = || Failpoint::ALL.iter().map(|point| point.name()).collect::<Vec<_>>().join(", ");
            let plan = plan(&text).unwrap_or_else(|| {
                panic!("FAILPOINT={text}: write NAME:N=abort, =error or =hang MILLISECONDS; the names are {}", names())
            });
            Some((plan, format!("failpoint {text}")))
        });
        static PASSED: AtomicU64 = AtomicU64::new(0);
        let Some(((action, _, at), label)) = PLAN.as_ref().filter(|((_, place, _), _)| *place == point) else {
            return Ok(());
        };
        if PASSED.fetch_add(1, Relaxed) + 1 != *at {
            return Ok(());
        }
        eprintln!("{label}"); // the log may be filtered, and an abort would lose what is buffered
        match action {
            Action::Abort => std::process::abort(),
            Action::Error => Err(SourceError::new(SourceErrorKind::Unavailable, label.as_str())),
            Action::Hang(time) => {
                std::thread::sleep(*time); // with all that its thread does, as on a machine that stands still
                Ok(())
            }
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn a_failpoint_is_told_by_name_pass_and_what_to_do() {
            assert_eq!(plan("sent:3=abort"), Some((Action::Abort, Failpoint::Sent, 3)));
            assert_eq!(plan("leased:1=error"), Some((Action::Error, Failpoint::Leased, 1)));
            assert_eq!(plan("read:2=hang 50"), Some((Action::Hang(Duration::from_millis(50)), Failpoint::Read, 2)));
            for wrong in ["", "sent", "sent=abort", "sent:3", "nowhere:1=abort", "sent:x=abort", "sent:1=hang"] {
                assert_eq!(plan(wrong), None, "{wrong}");
            }
        }
    }
}
