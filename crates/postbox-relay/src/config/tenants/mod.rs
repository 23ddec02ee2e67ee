//! The `[tenants]` table. It turns the configuration into a template, from which each tenant gets plain settings of its
//! own. The rest of the relay treats those settings as it would a single database.
//!
//! A tenant is a customer with an outbox in a database or schema of its own. The listing is the query or file that names
//! the tenants. A probe is a read-only check of whether an idle tenant has events to send.

mod template;
#[cfg(test)]
mod tests;
mod validate;

use super::error::{ConfigError, invalid};
use super::secret::DatabaseUrl;
use super::settings::Settings;
use super::table::SourceType;
use super::units;
use super::validate::check_name;
use postbox_engine::Rule;
use postbox_engine::internal::Tenant;
use postbox_sinks::registry::SinkType;
use postbox_sources::internal::tenants::{Address, quote_identifier};
use postbox_sources::table::TableKind;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;
use template::{NAME, Values};

/// A name must fit into a header and a label.
const NAME_BYTES_MAX: usize = 200;

/// `tenants.toml` describes the keys.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct TenantsSection {
    pub(crate) query: Option<String>,
    pub(crate) file: Option<PathBuf>,
    pub(crate) url: Option<DatabaseUrl>,
    pub(crate) schema: Option<String>,
    #[serde(deserialize_with = "units::duration")]
    pub(crate) refresh_interval: Duration,
    #[serde(deserialize_with = "units::duration")]
    pub(crate) probe_interval: Duration,
    pub(crate) connections_max: usize,
    prefix_aggregate_ids: bool,
    separate_event_ids: bool,
}

impl Default for TenantsSection {
    fn default() -> TenantsSection {
        TenantsSection {
            query: None,
            file: None,
            url: None,
            schema: None,
            refresh_interval: Duration::from_secs(10),
            probe_interval: Duration::from_secs(4),
            connections_max: 30,
            prefix_aggregate_ids: true,
            separate_event_ids: true,
        }
    }
}

/// The tenant to whom some settings belong.
#[derive(Clone, Debug)]
pub(crate) struct TenantMark {
    pub(crate) name: String,
    /// Whether the aggregate id `42` is sent as `NAME/42`, so that consumers can tell two tenants' aggregates apart.
    prefixes_aggregate_ids: bool,
    /// Whether event ids are mapped to ids that differ between tenants. The engine calls this swapping.
    separates_event_ids: bool,
    /// The streams whose routes contain the tenant's name. An event's own destination must not bypass those routes.
    streams_with_own_topics: BTreeSet<String>,
}

/// One tenant's settings, and the resources that they use.
pub(crate) struct TenantSettings {
    pub(crate) settings: Settings,
    /// The hosts and ports of its database.
    pub(crate) server: String,
    /// The resources that no other tenant may use. Each has a kind, such as `outbox`, and a text that identifies it.
    pub(crate) claims: Vec<(&'static str, String)>,
}

impl Settings {
    /// The columns of the listing that the templates need, besides the name.
    pub(crate) fn tenant_columns(&self) -> Vec<String> {
        let names = self.tenant_templates().flat_map(template::placeholders).filter(|name| *name != NAME);
        BTreeSet::from_iter(names.map(String::from)).into_iter().collect()
    }

    fn tenant_templates(&self) -> impl Iterator<Item = &str> {
        let url = self.tenants.as_ref().and_then(|section| Some(section.url.as_ref()?.expose_secret()));
        let schema = self.tenants.as_ref().and_then(|section| section.schema.as_deref());

        url.into_iter().chain(schema).chain(self.source.table_name())
    }

    /// Whether all tenants have the same URL, so that one connection can probe them all.
    pub(crate) fn tenants_share_url(&self) -> bool {
        let url = self.tenants.as_ref().and_then(|section| section.url.as_ref());
        url.is_none_or(|url| template::placeholders(url.expose_secret()).next().is_none())
    }

    /// Whether a destination differs between tenants.
    pub(crate) fn has_tenant_topics(&self) -> bool {
        let mut topics = self.stream.values().flat_map(|stream| {
            let routed = stream.routes.iter().map(|rule| &rule.topic);
            routed.chain(&stream.dead_topic)
        });
        topics.any(|topic| topic.contains(template::NAME_PLACEHOLDER))
    }

    /// In the settings of one tenant: how a stream marks its messages.
    pub(crate) fn tenant_of_stream(&self, stream: &str) -> Option<Tenant> {
        let tenant = self.tenant.as_ref()?;
        // A queue is in the tenant's own database, where no other tenant's events can be.
        let shares_sink = self.stream.get(stream)?.sink != SinkType::QUEUE;

        Some(Tenant {
            name: tenant.name.clone(),
            shares_sink,
            swaps_event_ids: shares_sink && tenant.separates_event_ids,
            prefixes_aggregate_ids: tenant.prefixes_aggregate_ids,
            has_own_topics: shares_sink && tenant.streams_with_own_topics.contains(stream),
        })
    }

    /// The settings of a made-up tenant, for checks that need no database.
    pub(crate) fn sample_tenant(&self) -> Result<TenantSettings, ConfigError> {
        self.numbered_tenant(1)
    }

    fn numbered_tenant(&self, number: u8) -> Result<TenantSettings, ConfigError> {
        // Every column gets a number, because a template may use it as the port of a URL.
        let columns = vec![number.to_string(); self.tenant_columns().len()];
        self.for_tenant(&format!("tenant{number}"), &columns)
    }

    /// The settings of one tenant. `columns` has a value for each of [`Settings::tenant_columns`].
    pub(crate) fn for_tenant(&self, name: &str, columns: &[String]) -> Result<TenantSettings, ConfigError> {
        let Some(section) = &self.tenants else {
            return Err(invalid("the configuration has no [tenants]", "omit --tenant, or add the table"));
        };
        check_tenant_name(name)?;

        let mut values = BTreeMap::from_iter(self.tenant_columns().into_iter().zip(columns.iter().cloned()));
        values.insert(NAME.into(), name.into());

        let has_name = |rule: &Rule| rule.topic.contains(template::NAME_PLACEHOLDER);
        let with_own_topics = self.stream.iter().filter(|(_, stream)| stream.routes.iter().any(has_name));
        let tenant = TenantMark {
            name: name.into(),
            prefixes_aggregate_ids: section.prefix_aggregate_ids,
            separates_event_ids: section.separate_event_ids,
            streams_with_own_topics: with_own_topics.map(|(name, _)| name.clone()).collect(),
        };
        let mut settings = Settings { tenants: None, tenant: Some(tenant), ..self.clone() };
        settings.fill_source(section, &values)?;

        let topic_name = template::topic_name(name);
        settings.fill_streams(&topic_name);
        settings.source.archive = self.source.archive.as_ref().map(|folder| folder.join(&topic_name));

        let database = settings.source_database();
        let kind = if self.source.kind == SourceType::EventStore { TableKind::EventStore } else { TableKind::Outbox };
        let table = database.table_options().map(|options| (kind, options));
        let address = Address::of(&database.location(), table)
            .map_err(|error| invalid(error.problem(), error.hint().unwrap_or("correct the tenant or [tenants]")))?;

        let mut claims = vec![("outbox", address.schema)];
        // Escaping can give two tenants the same name in topics: both `a.b` and `a_2Eb` become `a_2Eb`.
        if self.has_tenant_topics() || self.source.archive.is_some() {
            claims.push(("name in topics and folders", topic_name));
        }
        claims.extend(address.table.map(|table| ("table", table)));
        Ok(TenantSettings { settings, server: address.server, claims })
    }

    fn fill_source(&mut self, section: &TenantsSection, values: &Values) -> Result<(), ConfigError> {
        if let Some(url) = &section.url {
            self.source.url = Some(template::fill_url(url.expose_secret(), values)?.into());
        }
        let location = self.source_database().location();

        // On MySQL, a schema is a database of its own, so tenants with different URLs would still share the default one. It
        // therefore gets the tenant's name as a suffix. `chosen_schema` records that the operator has named the schema.
        if let Some(schema) = &section.schema {
            self.source.schema = template::fill(schema, values)?;
            self.source.chosen_schema = Some(self.source.schema.clone());
        } else if location.is_mysql() {
            self.source.schema = format!("{}_{}", location.schema, values[NAME]);
        }

        if let Some(name) = self.source.table_name_mut()
            && let Some((schema, table)) = template::split_table_name(name)
        {
            let schema = quote_identifier(&location, &template::fill(schema, values)?);
            *name = format!("{schema}.{table}");
        }
        Ok(())
    }

    fn fill_streams(&mut self, topic_name: &str) {
        for stream in self.stream.values_mut() {
            let routed = stream.routes.iter_mut().map(|rule| &mut rule.topic);
            for topic in routed.chain(&mut stream.dead_topic) {
                *topic = topic.replace(template::NAME_PLACEHOLDER, topic_name);
            }

            // A probe reads only one shard. With `None`, an existing stream would keep its number of shards instead of
            // being refused.
            stream.shards = Some(1);
        }
    }
}

fn check_tenant_name(name: &str) -> Result<(), ConfigError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(invalid(format!("the name has more than {NAME_BYTES_MAX} bytes"), "list a shorter name"));
    }
    // Many protocols strip a header's value, which would then name another tenant.
    if name != name.trim() {
        return Err(invalid(format!("the name {name:?} starts or ends with white space"), "list it without"));
    }
    check_name("the name", name)
}
