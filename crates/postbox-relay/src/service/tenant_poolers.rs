//! The part of `postbox check` that looks for a pooler in front of the tenants' databases. A pooler can keep connections for
//! idle tenants beyond `tenants.connections_max`, so the finding names the pooler's setting that limits them.

use super::tenants::Tenant;
use crate::config::Settings;
use postbox_sources::admin::Finding;
use postbox_sources::internal::tenants::PooledRole;
use std::collections::BTreeMap;

/// One finding for each server of these tenants that is a pooler. `settings` are the process's own, not a tenant's.
pub(crate) async fn check_tenant_poolers(settings: &Settings, tenants: &[Tenant]) -> Vec<Finding> {
    // Tenants with one URL share one of the pooler's pools, which reuses its connections.
    let Some(section) = settings.tenants.as_ref().filter(|_| !settings.tenants_share_url()) else { return Vec::new() };

    // One tenant per server is asked, because the count covers the role's connections to all databases of that server.
    // The relays are assumed to use one role there, as the hint advises.
    let usable = tenants.iter().filter_map(|tenant| tenant.resolved.as_ref().ok());
    let servers = BTreeMap::from_iter(usable.map(|tenant| (&tenant.server, &tenant.settings)));

    let mut findings = Vec::new();
    for (server, tenant) in servers {
        match PooledRole::read(&tenant.source_database().location()).await {
            // `role` is `None` for a direct connection, and on MySQL.
            Ok(role) => findings.extend(role.map(|role| finding(server, role, section.connections_max))),
            Err(error) => {
                let what = format!("{server} was not checked for a pooler: {error}");
                findings.push(Finding::warning(what));
            }
        }
    }
    findings
}

/// A client cannot read the pooler's settings, and no relay may have run yet. So the hint is always there.
fn finding(server: &str, PooledRole { name, connections }: PooledRole, budget: usize) -> Finding {
    let what = format!(
        "{server} is a pooler, which can keep connections for idle tenants; role {name} has {connections} on \
         the server, and tenants.connections_max is {budget}"
    );
    let hint = format!(
        "connect directly, or give the relays a role of their own and limit it in the pooler; in PgBouncer, that is \
         `{name} = max_user_connections={budget}` under [users], with no user= under [databases]"
    );

    let finding =
        if connections > budget { Finding::warning(what) } else { Finding::passed(format!("connections: {what}")) };
    finding.with_remedy(hint)
}
