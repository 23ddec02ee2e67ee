//! The SQL migrations. `postbox migrate` applies or prints them, and an application can run them with its own migration
//! tool. A released migration keeps its checksum and its result. Each routine is in the last migration that changes it, so
//! always run a part's migrations up to the last one.

// Only for the sibling crates, and outside the compatibility promise.
#[doc(hidden)]
pub mod current;
mod routines;

/// A separately installable part of the schema. For example, a consumer needs the inbox but no outbox.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// The name to pass to `postbox migrate`, such as `inbox`.
    pub name: &'static str,
    /// The migrations, in version order.
    pub steps: &'static [Migration],
}

/// One migration of a [`Part`].
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// The version within the part: 1, 2, 3, ... without gaps.
    pub version: i32,
    /// The migration's file. SQLite runs it as it is. For the other databases, use
    /// [`Migration::sql`] or [`Migration::mysql`], which add the schema's name and the queue's routines.
    pub template: &'static str,
}

impl Migration {
    /// A program that knows this version of the part, or a later one, keeps working after this step. A step declares it
    /// in its first line, `-- compatible-from: N`. Without that line, only programs that know the step can run on it.
    ///
    /// ```
    /// assert_eq!(postbox::schema::POSTGRES[0].steps[1].compatible_from(), 1);
    /// ```
    pub fn compatible_from(&self) -> i32 {
        let declared = self.template.strip_prefix("-- compatible-from: ");
        declared.and_then(|rest| rest.lines().next()?.parse().ok()).unwrap_or(self.version)
    }

    /// The checksum that databases have stored, if the file has since lost routines to later migrations. The file then states
    /// it in a line `-- checksum: ..`. Only for the sibling crates.
    #[doc(hidden)]
    pub fn released_checksum(&self) -> Option<&'static str> {
        self.template.lines().take(2).find_map(|line| line.strip_prefix("-- checksum: "))
    }

    /// The complete SQL, with `{schema}` as a placeholder for the quoted schema name. Only for the sibling crates.
    #[doc(hidden)]
    pub fn script(&self) -> &'static str {
        routines::script(self.template)
    }

    /// Returns the PostgreSQL statements for the given schema.
    ///
    /// ```
    /// let outbox = &postbox::schema::POSTGRES[0];
    /// let sql = outbox.steps[0].sql(r#"My-App"x"#);
    /// assert!(sql.contains(r#"CREATE TABLE "My-App""x".outbox"#));
    /// ```
    pub fn sql(&self, schema: &str) -> String {
        self.script().replace("{schema}", &quote(schema))
    }

    /// Returns a script for the MySQL or MariaDB command-line client. The script creates `database` if necessary.
    ///
    /// ```
    /// let inbox = &postbox::schema::MYSQL[0];
    /// assert!(inbox.steps[0].mysql("postbox").contains("CREATE TABLE `postbox`.inbox"));
    /// ```
    pub fn mysql(&self, database: &str) -> String {
        self.script().replace("{schema}", &format!("`{}`", database.replace('`', "``")))
    }
}

macro_rules! part {
    ($name:literal, $($version:literal => $file:literal),+) => {
        Part {
            name: $name,
            steps: &[$(Migration { version: $version, template: include_str!(concat!("../schema/migrations/", $file)) }),+],
        }
    };
}

/// The parts for PostgreSQL 14 and later: outbox, inbox, idempotent requests, audit trail and receive queue. The
/// queue needs the inbox.
pub const POSTGRES: &[Part] = &[
    part!("outbox", 1 => "postgres/outbox/0001.sql", 2 => "postgres/outbox/0002.sql", 3 => "postgres/outbox/0003.sql",
        4 => "postgres/outbox/0004.sql", 5 => "postgres/outbox/0005.sql", 6 => "postgres/outbox/0006.sql",
        7 => "postgres/outbox/0007.sql", 8 => "postgres/outbox/0008.sql", 9 => "postgres/outbox/0009.sql",
        10 => "postgres/outbox/0010.sql"),
    part!("inbox", 1 => "postgres/inbox/0001.sql", 2 => "postgres/inbox/0002.sql", 3 => "postgres/inbox/0003.sql"),
    part!("requests", 1 => "postgres/requests/0001.sql", 2 => "postgres/requests/0002.sql"),
    part!("audit", 1 => "postgres/audit/0001.sql", 2 => "postgres/audit/0002.sql"),
    part!("queue", 1 => "postgres/queue/0001.sql", 2 => "postgres/queue/0002.sql", 3 => "postgres/queue/0003.sql",
        4 => "postgres/queue/0004.sql", 5 => "postgres/queue/0005.sql", 6 => "postgres/queue/0006.sql",
        7 => "postgres/queue/0007.sql", 8 => "postgres/queue/0008.sql", 9 => "postgres/queue/0009.sql",
        10 => "postgres/queue/0010.sql", 11 => "postgres/queue/0011.sql"),
];

/// The parts for SQLite 3.38 and later. To use another table prefix, replace every occurrence of `"postbox_`.
pub const SQLITE: &[Part] = &[
    part!("outbox", 1 => "sqlite/outbox/0001.sql", 2 => "sqlite/outbox/0002.sql", 3 => "sqlite/outbox/0003.sql",
        4 => "sqlite/outbox/0004.sql"),
    part!("inbox", 1 => "sqlite/inbox/0001.sql"),
    part!("requests", 1 => "sqlite/requests/0001.sql"),
    part!("audit", 1 => "sqlite/audit/0001.sql"),
];

/// The parts for MySQL and MariaDB: inbox, idempotent requests, outbox and receive queue. The queue needs the inbox.
pub const MYSQL: &[Part] = &[
    part!("inbox", 1 => "mysql/inbox/0001.sql", 2 => "mysql/inbox/0002.sql", 3 => "mysql/inbox/0003.sql",
        4 => "mysql/inbox/0004.sql"),
    part!("requests", 1 => "mysql/requests/0001.sql"),
    part!("outbox", 1 => "mysql/outbox/0001.sql", 2 => "mysql/outbox/0002.sql", 3 => "mysql/outbox/0003.sql",
        4 => "mysql/outbox/0004.sql"),
    part!("queue", 1 => "mysql/queue/0001.sql", 2 => "mysql/queue/0002.sql", 3 => "mysql/queue/0003.sql",
        4 => "mysql/queue/0004.sql", 5 => "mysql/queue/0005.sql", 6 => "mysql/queue/0006.sql",
        7 => "mysql/queue/0007.sql", 8 => "mysql/queue/0008.sql", 9 => "mysql/queue/0009.sql"),
];

/// Quotes `name` as a SQL identifier, preserving quotes, spaces and upper-case letters.
///
/// ```
/// assert_eq!(postbox::schema::quote(r#"My-App"x"#), r#""My-App""x""#);
/// ```
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
