//! Installs the Debian package and the tarball into scratch folders, and uses what they contain.

use super::trial::Trial;
use crate::dist::{Artifacts, VERSION};
use crate::shell;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// `systemd-analyze security` rates a unit from 0 to 100, and calls less than 50 "OK".
const EXPOSURE_MAX: &str = "--threshold=20";

/// The lintian findings that are intended.
const LINTIAN_ACCEPTED: &[&str] = &[
    // The project has no address. A packager can set DEBEMAIL.
    "malformed-contact",
    // postbox.env holds secrets.
    "non-standard-file-perm",
    // The changelog is the project's own, in Markdown.
    "debian-changelog-line-too-long",
    "syntax-error-in-debian-changelog",
];

/// The Debian package, installed by dpkg into a temporary root directory.
pub(crate) struct Installed {
    root: TempDir,
    package: PathBuf,
}

impl Installed {
    pub(crate) fn new(artifacts: &Artifacts) -> Result<Installed> {
        let package = artifacts.package.clone().context("no Debian package was built; hint: install dpkg-dev")?;
        let installed = Installed { root: tempfile::tempdir()?, package };
        installed.install()?;
        Ok(installed)
    }

    pub(crate) fn binary(&self) -> PathBuf {
        self.path("usr/bin/postbox")
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.root.path().join(relative)
    }

    fn install(&self) -> Result<()> {
        self.dpkg(&["--install", &self.package.to_string_lossy()])
    }

    /// The root has no other packages, so the maintainer scripts and the binary use those of this machine.
    fn dpkg(&self, args: &[&str]) -> Result<()> {
        let root = self.root.path();
        let mut dpkg = shell::command_in(root, "dpkg", &["--force-not-root,script-chrootless,depends", "--log=log"]);
        // Container images configure dpkg to skip manual pages, and dpkg needs sbin even without root.
        dpkg.arg("--path-include=*").arg("--root").arg(root).args(args).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        shell::output(dpkg).map(drop)
    }
}

pub(super) fn check(artifacts: &Artifacts) -> Result<()> {
    let installed = Installed::new(artifacts)?;
    let package = installed.package.to_string_lossy();
    shell::output(shell::command("apt-get", &["install", "--simulate", &package]))?; // resolves the dependencies

    let accepted = LINTIAN_ACCEPTED.join(",");
    shell::run(shell::command("lintian", &["--fail-on=error,warning", "--suppress-tags", &accepted, &package]))?;

    shell_integration(&installed.path("usr"), "vendor-completions")?;
    service(&installed)?;
    upgrade_and_purge(&installed)?;
    tarball(&artifacts.tarball)
}

/// Checks the unit and its configuration files, and relays an event with the unit's command line.
fn service(installed: &Installed) -> Result<()> {
    let root = installed.root.path();
    let command = unit(&installed.path("lib/systemd/system/postbox.service"), root)?;
    let mode = fs::metadata(installed.path("etc/postbox/postbox.env"))?.permissions().mode() & 0o777;
    ensure!(mode == 0o600, "postbox.env holds secrets, but its mode is {mode:o}");

    let trial = Trial::new(&installed.binary(), root)?;
    // The packaged file leaves Kafka's `brokers` unset on purpose. Exit code 2 means an invalid configuration.
    let unconfigured = trial.postbox(&["check", "--config", "etc/postbox/postbox.toml"]).output()?;
    ensure!(unconfigured.status.code() == Some(2), "the unedited configuration must be rejected: {unconfigured:?}");

    let mut trial = trial.with_kafka()?;
    trial.environment.insert("POSTBOX_CONFIG".into(), "etc/postbox/postbox.toml".into());
    shell::output(trial.postbox(&["migrate"]))?;
    let replicas = 1;
    trial.relay(&command[1..], replicas, &["/livez", "/readyz"])
}

/// Has systemd verify a unit that is installed under `root`, and returns the words of its command line.
fn unit(file: &Path, root: &Path) -> Result<Vec<String>> {
    // systemd checks that the unit's program exists, so a copy of the unit gets paths that point into `root`.
    let moved = |text: String, path: &str| text.replace(path, &format!("{}{path}", root.display()));
    let text = ["/usr/", "/etc/"].into_iter().fold(fs::read_to_string(file)?, moved);
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("postbox.service"), &text)?;

    let analyze = |args: &[&str]| shell::command_in(folder.path(), "systemd-analyze", args);
    // An unknown key is only a warning, so any message about this unit counts as a failure.
    let verified = analyze(&["verify", "--man=no", "./postbox.service"]).output()?;
    let messages = String::from_utf8_lossy(&verified.stderr);
    ensure!(verified.status.success() && !messages.contains("postbox"), "systemd rejects the unit: {messages}");
    shell::output(analyze(&["security", "--offline=true", EXPOSURE_MAX, "./postbox.service"]))?;

    let command = text.lines().find_map(|line| line.strip_prefix("ExecStart=")).context("the unit has no ExecStart")?;
    Ok(command.split(' ').map(Into::into).collect())
}

/// Each shell loads its completions, and `man` finds the pages under `prefix`.
/// zsh's folder is `vendor-completions` for a Debian package, and `site-functions` under `/usr/local`.
fn shell_integration(prefix: &Path, zsh_folder: &str) -> Result<()> {
    let bash = ". bash-completion/completions/postbox; COMP_WORDS=(postbox mig); COMP_CWORD=1; \
                _postbox postbox mig postbox; echo \"${COMPREPLY[@]}\"";
    let zsh = format!(
        "zsh -n zsh/{zsh_folder}/_postbox && fpath+=($PWD/zsh/{zsh_folder}) && autoload compinit && compinit -uD && \
         echo $_comps[postbox]"
    );
    let fish = "source fish/vendor_completions.d/postbox.fish; complete --do-complete 'postbox mig'";

    for (program, args, expected) in [
        ("bash", &["-c", bash][..], "migrate"),
        ("zsh", &["-fc", &zsh], "_postbox"),
        ("fish", &["--no-config", "-c", fish], "migrate"),
        ("man", &["-M", "man", "postbox"], "DATABASE_URL"),
        ("man", &["-M", "man", "postbox-events-retry"], "postbox events retry"),
    ] {
        let printed = shell::output(shell::command_in(&prefix.join("share"), program, args))?;
        ensure!(printed.contains(expected), "{program} {args:?} must print {expected:?}, but printed:\n{printed}");
    }
    Ok(())
}

fn upgrade_and_purge(installed: &Installed) -> Result<()> {
    let config = installed.path("etc/postbox/postbox.toml");
    fs::write(&config, "# edited\n")?;
    installed.install()?;
    ensure!(fs::read_to_string(&config)? == "# edited\n", "an upgrade has overwritten the configuration");

    installed.dpkg(&["--purge", "postbox"])?;
    ensure!(!config.exists() && !installed.binary().exists(), "a purge has left files behind");
    Ok(())
}

/// Unpacks the tarball as the guide does. Its binary is the same as the package's.
fn tarball(file: &Path) -> Result<()> {
    let root = tempfile::tempdir()?;
    let prefix = root.path().join("usr/local");
    fs::create_dir_all(&prefix)?;
    let unpack = ["-xf", &file.to_string_lossy(), "--strip-components=1", "--keep-directory-symlink"];
    shell::run(shell::command_in(&prefix, "tar", &unpack))?;

    shell_integration(&prefix, "site-functions")?;
    let command = unit(&prefix.join("lib/systemd/system/postbox.service"), root.path())?;
    let version = shell::output(shell::command(&command[0], &["-V"]))?;
    ensure!(version.trim() == format!("postbox {VERSION}"), "the tarball's binary reports {version:?}");

    let config = prefix.join("share/postbox");
    Trial::new(Path::new(&command[0]), &config)?.with_kafka()?.migrate_and_relay()
}
