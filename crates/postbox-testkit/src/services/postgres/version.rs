//! The supported versions of PostgreSQL, and where their programs come from: one is installed, and the others are
//! downloaded.

use crate::services::cache;
use anyhow::Result;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

/// A supported major version of PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PgVersion {
    V14,
    V15,
    V16,
    V17,
    V18,
}

/// A Maven project that depends on Zonky's embedded PostgreSQL, whose JAR contains an archive of the server's binaries.
const POM: &str = include_str!("../../../resources/postgres.pom.xml");
/// A script that prints the installed server's major version and program folder, or nothing if there is none.
const FIND: &str = include_str!("../../../resources/find-postgres.sh");

static INSTALLED: LazyLock<Installation> = LazyLock::new(find_installed);

struct Installation {
    version: PgVersion,
    programs: PathBuf,
}

impl PgVersion {
    /// Every supported version.
    pub const SUPPORTED: [PgVersion; 5] =
        [PgVersion::V14, PgVersion::V15, PgVersion::V16, PgVersion::V17, PgVersion::V18];

    /// The version that is installed on this machine, which most tests use. Only it and 18 have client programs such as
    /// `psql`.
    ///
    /// # Panics
    /// If no supported version is installed.
    pub fn installed() -> PgVersion {
        INSTALLED.version
    }

    /// The installed version and, in the full tier (`cargo x test --full`), the oldest and the newest.
    pub fn tested() -> impl Iterator<Item = PgVersion> {
        let wanted = [PgVersion::V14, PgVersion::installed(), PgVersion::V18];
        PgVersion::SUPPORTED.into_iter().filter(move |version| wanted.contains(version) && version.is_in_tier())
    }

    /// Whether the current test tier covers this version. Only the full tier covers more than the installed one.
    pub fn is_in_tier(&self) -> bool {
        *self == PgVersion::installed() || std::env::var_os(crate::TIER_VARIABLE).is_some_and(|tier| tier == "full")
    }

    pub(super) fn number(self) -> u32 {
        match self {
            PgVersion::V14 => 14,
            PgVersion::V15 => 15,
            PgVersion::V16 => 16,
            PgVersion::V17 => 17,
            PgVersion::V18 => 18,
        }
    }

    /// Returns the directory of this version's binaries, downloading them if necessary.
    ///
    /// # Errors
    /// Fails with an installation hint if the binaries are unavailable.
    pub fn programs(self) -> Result<PathBuf> {
        match self {
            _ if self == PgVersion::installed() => Ok(INSTALLED.programs.clone()),
            PgVersion::V14 => download("14.23.0"),
            PgVersion::V15 => download("15.18.0"),
            PgVersion::V16 => download("16.14.0"),
            PgVersion::V17 => download("17.10.0"),
            PgVersion::V18 => cache::conda("postgresql=18.6"),
        }
    }
}

/// Downloads the binaries of a version that is not installed.
fn download(version: &str) -> Result<PathBuf> {
    let folder = cache::once(&format!("postgres-{version}"), |folder| {
        cache::maven(&POM.replace("{version}", version), "unpack-dependencies", folder)?;
        let archive = folder.join("postgres-linux-x86_64.txz");
        cache::run(
            Command::new("tar").arg("-xJf").arg(&archive).arg("-C").arg(folder),
            "run `apt-get install xz-utils`",
        )?;
        Ok(std::fs::remove_file(archive)?)
    })?;
    Ok(folder.join("bin"))
}

fn find_installed() -> Installation {
    let output = Command::new("sh").args(["-c", FIND]).output().expect("cannot start sh");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let printed = String::from_utf8_lossy(&output.stdout);
    let Some((major, folder)) = printed.trim_end().split_once(' ') else {
        panic!("this test needs PostgreSQL 14 to 18; hint: install it, or set TEST_POSTGRES to the folder with initdb")
    };

    let version = PgVersion::SUPPORTED.into_iter().find(|version| version.number().to_string() == major);
    Installation { version: version.expect("the script prints only supported versions"), programs: folder.into() }
}
