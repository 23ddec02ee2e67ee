//! The service layer: every operator task, across all configured databases, with its safety guards.
//!
//! The command line sits above this layer, and each source's `Admin` sits below it. The service takes typed requests and
//! returns typed results. It never prints or prompts, and never blocks the runtime. A task that needs a preview has two
//! steps: `plan_..` applies the guards and returns a plan, and only that plan can be executed.

mod backfill;
mod blocking;
mod check;
mod commit_order;
mod connections;
mod consumers;
mod copies;
mod dead_groups;
mod erase;
mod error;
mod events;
mod group_selection;
mod leftovers;
mod maintenance;
mod membership;
mod operations;
mod pause;
mod preview;
mod reconcile;
mod relocation;
mod repeats;
mod roster;
mod roster_checks;
mod schedules;
mod schemas;
mod search;
mod seek;
mod setup;
mod sinks;
mod sources;
mod status;
mod subscribers;
mod survey;
mod takeover;
mod tenant_poolers;
mod tenants;
#[cfg(test)]
mod tests;
mod timers;

pub(crate) use blocking::WAITING_MAX;
pub(crate) use check::CheckReport;
pub(crate) use consumers::{Consumer, lowercase_start};
pub(crate) use copies::ResetRequest;
pub(crate) use erase::EraseRequest;
pub(crate) use error::{Error, ErrorKind};
pub(crate) use events::EventDetail;
pub(crate) use leftovers::{Leftovers, Run};
pub(crate) use membership::Membership;
pub(crate) use operations::{OperationPlan, OperationRequest};
pub(crate) use reconcile::{ReconcileProgress, ReconcileRequest, Reconciliation};
pub(crate) use relocation::Move;
pub(crate) use roster::with_stored_consumers;
pub(crate) use schedules::StoredSchedule;
pub(crate) use schemas::RegisterRequest;
pub(crate) use search::{STATES, parse_header, parse_header_name, parse_moment, parse_rate};
pub(crate) use seek::SeekRequest;
pub(crate) use setup::SetupStep;
pub(crate) use sources::{Partial, Service};
pub(crate) use status::{ShardStatus, Status};
pub(crate) use subscribers::require_served_subscribers;
pub(crate) use survey::{TenantState, TenantStatus, check_tenants, survey};
pub(crate) use takeover::Poolers;
pub(crate) use tenant_poolers::check_tenant_poolers;
pub(crate) use tenants::{Listing, Tenant};
pub(crate) use timers::{due_time_in, listed_json};
