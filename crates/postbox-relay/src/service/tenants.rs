//! Lists the tenants, and gives each its settings. A tenant that cannot have any is listed with the reason.
//!
//! A tenant is a customer with an outbox of its own. The *listing* is the query or file that names the tenants, and a
//! `Directory` is the connection that runs the query.

use super::error::{Error, ErrorKind};
use crate::config::{Settings, TenantSettings, TenantsSection};
use postbox_sources::internal::tenants::{Directory, Roll};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// More than a relay can probe in a useful time.
const TENANTS_MAX: usize = 10_000;

#[derive(Clone)]
pub(crate) struct Tenant {
    pub(crate) name: String,
    /// The listing's further values for this tenant.
    columns: Vec<String>,
    /// The tenant's server and settings, or the reason why it cannot be served.
    pub(crate) resolved: Result<Arc<TenantSettings>, Error>,
}

impl Tenant {
    pub(crate) fn settings(&self) -> Result<&Settings, Error> {
        self.resolved.as_ref().map(|resolved| &resolved.settings).map_err(Clone::clone)
    }

    /// Whether two listings say the same about the tenant.
    pub(crate) fn is_same(&self, other: &Tenant) -> bool {
        // An unchanged row can become valid or invalid, when a conflicting row is removed or added.
        self.name == other.name && self.columns == other.columns && self.resolved.is_ok() == other.resolved.is_ok()
    }
}

/// Reads the tenants of a configuration. It keeps a connection to `source.url` open until it is dropped.
pub(crate) struct Listing {
    settings: Arc<Settings>,
    section: TenantsSection,
    /// `None` if there is no `source.url`.
    directory: Option<Directory>,
    /// The rows of the last listing. The tenants are resolved again only if the rows change.
    last_rows: BTreeSet<Row>,
    last_tenants: Vec<Tenant>,
}

/// A name, followed by a value for each of `Settings::tenant_columns`, which are placeholders such as `{schema}`.
type Row = Vec<String>;

impl Listing {
    /// A new service has no tenant yet, but an empty listing can also be a mistake.
    pub(crate) const EMPTY: &str =
        "the listing has no tenant; hint: if there are some, check tenants.query or tenants.file";

    /// Does not connect.
    pub(crate) fn new(settings: &Settings) -> Result<Listing, Error> {
        let Some(section) = settings.tenants.clone() else {
            return Err(Error::invalid("the configuration has no [tenants]", "omit the option, or add the table"));
        };

        let database = settings.source_database();
        // `is_default` means that no setting names a database.
        let directory = (!database.is_default()).then(|| Directory::new(&database.location()));
        let directory = directory.transpose().map_err(|error| database.misconfigured(error))?;

        Ok(Listing {
            settings: Arc::new(settings.clone()),
            section,
            directory,
            last_rows: BTreeSet::new(),
            last_tenants: Vec::new(),
        })
    }

    /// The tenants, in the order of their names.
    pub(crate) async fn read(&mut self) -> Result<Vec<Tenant>, Error> {
        let rows = self.rows().await?;
        if rows != self.last_rows {
            self.last_tenants = resolve(&self.settings, &rows);
            self.last_rows = rows;
        }
        Ok(self.last_tenants.clone())
    }

    /// One tenant, for a command. If the name alone gives its settings, it need not be listed, so that a new tenant can
    /// be migrated first and a removed one can still be drained. The flag says whether it is listed.
    pub(crate) async fn select(&mut self, name: &str) -> Result<(Tenant, bool), Error> {
        let needs_row = !self.settings.tenant_columns().is_empty();
        let mut rows = match self.rows().await {
            Err(error) if needs_row => return Err(error),
            rows => rows.unwrap_or_default(),
        };

        let is_listed = rows.iter().any(|row| row[0] == name);
        if !needs_row {
            rows.insert(vec![name.into()]);
        }

        // All rows are resolved, because only that reveals a conflict with another tenant.
        let tenant = resolve(&self.settings, &rows).into_iter().find(|tenant| tenant.name == name);
        let unknown = || Error::invalid(format!("there is no tenant {name:?}"), "`postbox status` lists the tenants");
        Ok((tenant.ok_or_else(unknown)?, is_listed))
    }

    /// Joins the relays that read the same listing, and returns them. `None` if they cannot find each other. `served`
    /// is a digest of the tenants that this relay has found there.
    pub(crate) async fn join_relays(&mut self, served: u64) -> Result<Option<Roll>, Error> {
        let TenantsSection { query, file, url, schema, .. } = &self.section;
        let source = &self.settings.source;
        let streams = Vec::from_iter(self.settings.stream.keys());
        // Relays with the same settings get the same `group`, and also the same `listing` if they have found the same tenants.
        let purpose = format!("{:?}", (query, file, url, schema, &source.schema, source.table_name(), streams));
        let group = postbox_engine::key_of("tenants", &purpose) as u32;
        let listing = postbox_engine::key_of(&served.to_string(), &purpose) as u32;

        let Some(directory) = &mut self.directory else { return Ok(None) };
        Ok(directory.call_roll(group, listing).await?)
    }

    async fn rows(&mut self) -> Result<BTreeSet<Row>, Error> {
        let rows = match (&self.section.query, &mut self.directory, self.section.file.clone()) {
            (Some(query), Some(directory), _) => directory.list(query, &self.settings.tenant_columns()).await?,
            (_, _, Some(file)) => {
                tokio::task::spawn_blocking(move || read_file(&file)).await.expect("reading does not panic")?
            }
            _ => Vec::new(), // validation rules this out
        };

        let rows = BTreeSet::from_iter(rows);
        if rows.len() > TENANTS_MAX {
            let problem = format!("the listing has {} tenants, and at most {TENANTS_MAX} are supported", rows.len());
            return Err(Error::refused(problem, "divide them among several configurations, or use one shared outbox"));
        }
        Ok(rows)
    }
}

fn read_file(path: &Path) -> Result<Vec<Row>, Error> {
    let text = postbox_input::text::read(path).map_err(|error| Error {
        kind: ErrorKind::Unavailable,
        message: format!("tenants.file: cannot read {}: {error}", path.display()),
        hint: Some("save it as UTF-8, with one name per line; a relative path starts at the working directory".into()),
    })?;

    let names = text.split(['\n', '\r']).map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(names.map(|name| vec![name.into()]).collect())
}

/// Gives each row its settings. Tenants that would share a resource, such as an outbox, are all refused, because its
/// owner is unknown.
fn resolve(settings: &Settings, rows: &BTreeSet<Row>) -> Vec<Tenant> {
    let mut tenants: Vec<Tenant> = Vec::new();
    let mut owners = BTreeMap::new();

    for row in rows {
        let (name, columns) = row.split_first().expect("a row has a name");
        // The set is sorted and has no identical rows, so rows with the same name are adjacent and differ in a value.
        if let Some(same) = tenants.last_mut().filter(|last| last.name == *name) {
            same.resolved = Err(Error::refused("it is listed twice, with different values", "list each tenant once"));
            continue;
        }

        let mut resolved = settings.for_tenant(name, columns).map(Arc::new).map_err(Error::from);
        // A claim is a resource that no other tenant may use: its kind, such as `outbox`, and a text that identifies it.
        let claims = resolved.as_ref().map(|resolved| resolved.claims.clone()).unwrap_or_default();
        for claim in claims {
            let shared = claim.0;
            let Some(other) = owners.insert(claim, tenants.len()) else { continue };

            resolved = Err(conflict(shared, &tenants[other].name));
            tenants[other].resolved = Err(conflict(shared, name));
        }
        tenants.push(Tenant { name: name.clone(), columns: columns.into(), resolved });
    }
    tenants
}

fn conflict(shared: &str, other: &str) -> Error {
    Error::refused(format!("it would have the same {shared} as tenant {other:?}"), "rename or remove one of the two")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tenants_that_would_share_an_outbox_are_refused() {
        let config =
            "source.url = 'postgres://me@localhost/all'\ntenants = { query = 'SELECT 1', schema = '{schema}' }";
        // Each row has a name and a schema. The result is sorted by name, so the invalid empty name comes first.
        let rows = [["a", "one"], ["b", "one"], ["c", "two"], ["d", "three"], ["d", "four"], ["", "five"]];
        let rows = BTreeSet::from_iter(rows.map(|row| row.map(String::from).to_vec()));

        let tenants = resolve(&toml::from_str(config).unwrap(), &rows);

        let problems = Vec::from_iter(tenants.iter().map(|tenant| tenant.settings().err().map(|error| error.message)));
        let expected = [
            Some("the name is \"\""),
            Some("it would have the same outbox as tenant \"b\""),
            Some("it would have the same outbox as tenant \"a\""),
            None,
            Some("it is listed twice, with different values"),
        ];
        assert_eq!(Vec::from_iter(problems.iter().map(Option::as_deref)), expected);
    }
}
