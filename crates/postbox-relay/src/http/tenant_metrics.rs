//! The metrics of a relay with tenants. Only the few worst tenants get a label, so the number of series is bounded.
//!
//! A tenant is a customer with an outbox of its own, and the `Board` has each one's last known status. `waiting` means that
//! it waits for connections, and `elsewhere` that another relay serves it.

use super::metrics::gauges;
use crate::tenants::{Activity, Board, Health};
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt::Error;

/// How many tenants each metric names.
const WORST_MAX: usize = 10;

const STATES: [&str; 5] = ["idle", "waiting", "running", "elsewhere", "failing"];

/// A metric's name, its help text, and the function that reads its value.
type Metric = (&'static str, &'static str, fn(&Health) -> f64);

/// `None` selects all of a tenant's streams.
const WORST_TENANT_GAUGES: [Metric; 3] = [
    (
        "postbox_tenant_lag_seconds",
        "Age of the oldest unpublished event, for the 10 tenants with the oldest",
        |tenant| tenant.lag(None).as_secs_f64(),
    ),
    ("postbox_tenant_dead_events", "Dead events, for the 10 tenants with the most", |tenant| tenant.dead(None) as f64),
    ("postbox_failing_tenants", "1 for up to 10 tenants whose database the relay cannot use", |tenant| {
        f64::from(u8::from(tenant.error.is_some()))
    }),
];

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, board: &Board) -> Result<(), Error> {
    let tenants = board.tenants();

    let count = |wanted: &str| tenants.iter().filter(|tenant| state(tenant) == wanted).count() as f64;
    let counts = STATES.map(|state| ([("state", state)], count(state)));
    gauges(encoder, "postbox_listed_tenants", "The tenants, by what this relay does with them", counts)?;

    let no_labels = Vec::<(&str, &str)>::new();
    let age = board.listing().read_at.map(|at| (no_labels, at.elapsed().as_secs_f64()));
    gauges(encoder, "postbox_listing_age_seconds", "Time since the tenants were last listed", age)?;

    for (name, help, read) in WORST_TENANT_GAUGES {
        let mut values = Vec::from_iter(tenants.iter().map(|tenant| ([("tenant", &*tenant.name)], read(tenant))));
        values.retain(|(_, value)| *value > 0.0);
        values.sort_by(|(_, one), (_, other)| other.total_cmp(one));

        gauges(encoder, name, help, values.into_iter().take(WORST_MAX))?;
    }
    Ok(())
}

fn state(tenant: &Health) -> &'static str {
    match tenant.activity {
        _ if tenant.error.is_some() => "failing",
        Activity::Idle => "idle",
        Activity::Waiting => "waiting",
        Activity::Running => "running",
        Activity::Elsewhere => "elsewhere",
    }
}
