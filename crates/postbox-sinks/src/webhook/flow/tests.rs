//! Tests of suspensions. Throttling and congestion are tested together with the waiting, in `gate`.
//!
//! A suspended destination gets no requests until its backoff ends. Then one event, the probe, tests whether it has
//! recovered.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
/// The destination has more request slots than this test uses.
const SHARE: Share = Share { slots: 32, allowed: 16, is_shared: true };

fn outage(retry_after: Option<Duration>) -> Signal {
    let error = SendError { retry_after, ..SendError::new(SendErrorKind::PlaceUnavailable, "down") };
    Signal::Failed { load: Load::Normal, extends_streak: true, suspension: Some(error) }
}

/// The backoff in seconds, or `None` if the event may be sent.
fn backoff(flow: &mut Flow, now: Instant) -> Option<u64> {
    // The arguments include an arbitrary event id, and the longest time that a probe may take.
    match flow.arrive([0; 16], SHARE, 20 * SECOND, now) {
        Decision::Refuse(error) => Some(error.retry_after.unwrap().as_secs()),
        decision => {
            assert_eq!(decision, Decision::Send);
            flow.release(SHARE, now);
            None
        }
    }
}

#[test]
fn a_suspended_destination_gets_one_probe_after_each_backoff() {
    let mut flow = Flow::default();
    let mut now = Instant::now();

    // The backoff doubles with each failed probe, up to `BACKOFF_MAX`.
    for expected in [2, 4, 8, 16, 32, 60, 60] {
        let began = now;
        now += SECOND;
        // All three requests began before the suspension, so the later results neither extend nor end it.
        for signal in [outage(None), outage(None), Signal::Accepted] {
            flow.report(began, &signal, SHARE, now);
            assert_eq!(backoff(&mut flow, now), Some(expected), "concurrent requests count once");
        }

        now += Duration::from_secs(expected);
        // The first event is the probe, and the second waits five seconds for its result.
        assert_eq!([backoff(&mut flow, now), backoff(&mut flow, now)], [None, Some(5)]);
    }

    // `report` returns the length of the suspension. `Retry-After` may exceed `BACKOFF_MAX`.
    assert_eq!(flow.report(now, &outage(Some(600 * SECOND)), SHARE, now), Some(600 * SECOND));

    now += 600 * SECOND;
    assert_eq!(flow.report(now, &Signal::Accepted, SHARE, now), None);
    assert_eq!(flow.report(now, &outage(None), SHARE, now), Some(2 * SECOND), "a success resets the backoff");
}
