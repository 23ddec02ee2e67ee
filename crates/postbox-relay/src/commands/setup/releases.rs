//! The value of `postbox setup --print --from`, and the versions of the schema's parts that each release installs.

use postbox_sources::internal::Dialect;

/// What a database already has.
#[derive(Clone, Copy, Debug)]
pub(super) enum Installed {
    Release(&'static Release),
    /// A version of the part.
    Version(i32),
}

impl Installed {
    /// A whole number is a version.
    pub(super) fn parse(text: &str) -> Result<Installed, String> {
        match text.trim().parse::<u16>() {
            Ok(version) => Ok(Installed::Version(version.into())),
            Err(_) => Release::parse(text).map(Installed::Release),
        }
    }

    pub(super) fn version_of(self, dialect: Dialect, part: &str) -> i32 {
        match self {
            Installed::Release(release) => release.version_of(dialect, part),
            Installed::Version(version) => version,
        }
    }
}

/// A minor release. Its patch releases have the same schema.
#[derive(Debug)]
pub(super) struct Release {
    name: &'static str,
    postgres: Versions,
    mysql: Versions,
    sqlite_outbox: i32,
}

#[derive(Debug)]
struct Versions {
    outbox: i32,
    inbox: i32,
    queue: i32,
}

/// Earlier releases had no queue.
const RELEASES: [Release; 6] = [
    Release {
        name: "0.3",
        postgres: Versions { outbox: 5, inbox: 2, queue: 1 },
        mysql: Versions { outbox: 1, inbox: 2, queue: 1 },
        sqlite_outbox: 2,
    },
    Release {
        name: "0.4",
        postgres: Versions { outbox: 5, inbox: 2, queue: 4 },
        mysql: Versions { outbox: 1, inbox: 2, queue: 4 },
        sqlite_outbox: 2,
    },
    Release {
        name: "0.5",
        postgres: Versions { outbox: 7, inbox: 3, queue: 8 },
        mysql: Versions { outbox: 2, inbox: 4, queue: 6 },
        sqlite_outbox: 3,
    },
    Release {
        name: "0.6",
        postgres: Versions { outbox: 8, inbox: 3, queue: 9 },
        mysql: Versions { outbox: 2, inbox: 4, queue: 7 },
        sqlite_outbox: 3,
    },
    Release {
        name: "0.7",
        postgres: Versions { outbox: 9, inbox: 3, queue: 10 },
        mysql: Versions { outbox: 3, inbox: 4, queue: 8 },
        sqlite_outbox: 3,
    },
    Release {
        name: "0.8",
        postgres: Versions { outbox: 10, inbox: 3, queue: 11 },
        mysql: Versions { outbox: 4, inbox: 4, queue: 9 },
        sqlite_outbox: 4,
    },
];

impl Release {
    /// Accepts `0.5`, `0.5.0` and `v0.5.0`.
    fn parse(text: &str) -> Result<&'static Release, String> {
        let numbers = Vec::from_iter(text.trim().trim_start_matches('v').split('.').take(2));
        let name = numbers.join(".");

        RELEASES.iter().find(|release| release.name == name).ok_or_else(|| {
            let known = RELEASES.map(|release| format!("{}.0", release.name)).join(", ");
            format!("expected the part's version, or the release of postbox that has installed it: {known}")
        })
    }

    /// The version of a part that this release installs.
    fn version_of(&self, dialect: Dialect, part: &str) -> i32 {
        let versions = if dialect == Dialect::Postgres { &self.postgres } else { &self.mysql };

        match (dialect, part) {
            (Dialect::Sqlite, "outbox") => self.sqlite_outbox,
            (Dialect::Postgres | Dialect::MySql, "outbox") => versions.outbox,
            (Dialect::Postgres | Dialect::MySql, "inbox") => versions.inbox,
            (Dialect::Postgres | Dialect::MySql, "queue") => versions.queue,
            // The other parts are the same in all of these releases.
            (Dialect::Postgres, _) => 2,
            (Dialect::MySql | Dialect::Sqlite, _) => 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postbox::schema::{MYSQL, POSTGRES, SQLITE};

    #[test]
    fn this_release_is_listed_with_its_newest_versions() {
        let release = Release::parse(env!("CARGO_PKG_VERSION")).unwrap();

        for (dialect, parts) in [(Dialect::Postgres, POSTGRES), (Dialect::MySql, MYSQL), (Dialect::Sqlite, SQLITE)] {
            for part in parts {
                assert_eq!(
                    release.version_of(dialect, part.name),
                    part.steps.len() as i32,
                    "{dialect:?} {}",
                    part.name
                );
            }
        }
    }

    #[test]
    fn a_release_is_named_as_people_write_it() {
        for text in ["0.5", "0.5.0", "v0.5.2", " 0.5.0 "] {
            assert_eq!(Release::parse(text).unwrap().name, "0.5");
        }
        for text in ["8", "", "0.50", "1.0.0"] {
            assert!(Release::parse(text).unwrap_err().contains("0.5.0"));
        }
    }
}
