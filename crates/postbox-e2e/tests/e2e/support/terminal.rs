//! A reader's terminal: an empty folder and an empty database `shop`, in which the manual's commands run as printed.

use crate::support::harness::{POSTBOX, Running};
use crate::support::site::{Server, Site, extends_site};
use crate::support::toolchains;
use std::path::PathBuf;
use std::process::{Command, Stdio};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

pub(crate) struct Terminal {
    /// Its database stands for `shop`. The role with the same name owns the database, and is no superuser.
    site: Site,
    /// The folder with the package files, which the variable `PACKAGES` names.
    packages: PathBuf,
}

extends_site!(Terminal);

impl Terminal {
    pub(crate) fn new(packages: Option<PathBuf>) -> Terminal {
        let site = Site::new(Server::Postgres);
        let database = &site.database;
        let create_owner =
            format!("CREATE ROLE {database} LOGIN CREATEDB; ALTER DATABASE {database} OWNER TO {database}");
        site.sql(&create_owner);

        // The binary under test is an installed one if TEST_RELAY names it.
        let binary = std::env::var_os("TEST_RELAY").map_or(POSTBOX.into(), PathBuf::from);
        std::fs::create_dir(site.folder.file(".bin")).unwrap();
        std::os::unix::fs::symlink(binary.canonicalize().unwrap(), site.folder.file(".bin/postbox")).unwrap();

        Terminal { site, packages: packages.unwrap_or_default() }
    }

    /// Runs commands to their end, and returns everything that they printed.
    pub(crate) fn run(&self, commands: &str) -> String {
        toolchains::run(&mut self.shell(commands))
    }

    /// Runs commands whose last one does not end. Signals go to that one.
    pub(crate) fn start(&self, commands: &str) -> Running {
        let (setup, last) = commands.trim_end().rsplit_once('\n').unwrap_or(("", commands));

        // `exec` replaces the shell with the command, and `env` lets that command begin with variable assignments.
        let mut shell = self.shell(&format!("{setup}\nexec env {last}"));
        shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::new(shell.spawn().unwrap())
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.file(name), text).unwrap();
    }

    /// Package managers need this machine's environment. Only the page's addresses are replaced.
    fn shell(&self, commands: &str) -> Command {
        let database = &self.database;
        let port = self.postgres().port();
        let commands = commands
            .replace("shop@localhost/tutorial", "shop@localhost/shop")
            .replace("shop@localhost/shop", &format!("{database}@127.0.0.1:{port}/{database}"))
            .replace("localhost/shop?user=shop", &format!("127.0.0.1:{port}/{database}?user={database}"));

        let mut shell = toolchains::shell(&format!("PATH=\"$PWD/.bin:$PATH\"\n{commands}"));
        // Python buffers its output to a pipe, whereas a real terminal would show each line at once.
        shell.current_dir(self.folder.path()).env("PACKAGES", &self.packages).env("PYTHONUNBUFFERED", "1");
        shell
    }
}
