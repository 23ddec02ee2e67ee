//! What someone on call sees of a fault, and whether it leads to the fix.

mod bad_deploy;
mod broker_hints;
mod leases;
