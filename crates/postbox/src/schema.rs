//! The schema as numbered SQL, for whoever applies it: `postbox migrate`, `migrate --print`, a service's own migrations.
//! `{schema}` in the text stands for the quoted name of the schema. A step that was released never changes.

/// What can be installed by itself: a service that only consumes needs no outbox.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// As `postbox migrate --part` has it.
    pub name: &'static str,
    /// In their order.
    pub steps: &'static [Migration],
}

/// One step of a part.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    /// 1, 2, 3, .. without gaps.
    pub version: i32,
    /// Statements with `{schema}` in place of the schema's name; see [`Migration::sql`] and [`Migration::mysql`]. On SQLite they run as they stand.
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

    /// The statements for a schema of this name, on PostgreSQL.
    ///
    /// ```
    /// let outbox = &postbox::schema::POSTGRES[0];
    /// let sql = outbox.steps[0].sql(r#"My-App"x"#);
    /// assert!(sql.contains(r#"CREATE TABLE "My-App""x".outbox"#));
    /// ```
    pub fn sql(&self, schema: &str) -> String {
        self.template.replace("{schema}", &quote(schema))
    }

    /// The script for the command line client of MySQL or MariaDB, which makes a database of this name.
    ///
    /// ```
    /// let inbox = &postbox::schema::MYSQL[0];
    /// assert!(inbox.steps[0].mysql("postbox").contains("CREATE TABLE `postbox`.inbox"));
    /// ```
    pub fn mysql(&self, database: &str) -> String {
        self.template.replace("{schema}", &format!("`{}`", database.replace('`', "``")))
    }
}

macro_rules! part {
    ($name:literal, $($version:literal => $file:literal),+) => {
        Part {
            name: $name,
            steps: &[$(Migration { version: $version, template: include_str!(concat!("../schema/", $file)) }),+],
        }
    };
}

/// PostgreSQL 14 and later: the outbox; what consumers need; receipts of requests; the audit trail.
pub const POSTGRES: &[Part] = &[
    part!("outbox", 1 => "postgres/0001_log.sql", 2 => "postgres/0002_guard.sql"),
    part!("inbox", 1 => "postgres/0001_inbox.sql"),
    part!("requests", 1 => "postgres/0001_requests.sql"),
    part!("audit", 1 => "postgres/0001_audit.sql"),
];

/// SQLite 3.38 and later: the same. Another prefix takes the place of `"postbox_` everywhere.
pub const SQLITE: &[Part] = &[
    part!("outbox", 1 => "sqlite/0001_log.sql"),
    part!("inbox", 1 => "sqlite/0001_inbox.sql"),
    part!("requests", 1 => "sqlite/0001_requests.sql"),
    part!("audit", 1 => "sqlite/0001_audit.sql"),
];

/// MySQL 8.0 and MariaDB 10.6 and later: what consumers need, and receipts of requests. There is no outbox yet.
pub const MYSQL: &[Part] =
    &[part!("inbox", 1 => "mysql/0001_inbox.sql"), part!("requests", 1 => "mysql/0001_requests.sql")];

/// A name as a quoted SQL identifier. Names with a quote, a space or capital letters are the same to it.
///
/// ```
/// assert_eq!(postbox::schema::quote(r#"My-App"x"#), r#""My-App""x""#);
/// ```
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
