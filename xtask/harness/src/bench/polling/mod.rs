//! `cargo x bench polling`: the database load of polling relays, their standbys and consumers, at ordinary rates.

mod consumers;
mod sources;

use super::meter::Meter;
use super::schedule::Schedule;
use super::{Scale, line, round};
use crate::builds;
use anyhow::Result;
use std::time::Duration;

/// Events per second. Each rate is one phase of the measurement.
const RATES: [u64; 3] = [200, 20, 0];
const WARM_UP: Duration = Duration::from_secs(3);

pub(super) async fn run(scale: Scale) -> Result<()> {
    let binary = builds::full_relay(scale.small)?;
    sources::run(&binary, scale).await?;
    consumers::run(&binary, scale).await
}

/// Prints a line at the end of each phase, with the load that `meter` has measured on the database server. `subject` labels
/// the setup under test.
async fn report(subject: &str, meter: &mut Meter, schedule: &Schedule) -> Result<()> {
    for phase in &schedule.phases {
        let cost = meter.measure(phase).await?;
        let figures = vec![
            ("scenario", "polling".into()),
            ("subject", subject.into()),
            ("rate", phase.rate.into()),
            ("statements_per_s", round(cost.statements_per_s).into()),
            ("database_percent", round(cost.cpu_percent).into()),
            ("connections", cost.connections.into()),
        ];
        println!("{}", line(&figures));
    }
    Ok(())
}
