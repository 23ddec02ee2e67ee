//! Installs the binary from its wheel and from its npm package, as docs/start/install.md describes.

use super::trial::Trial;
use crate::dist::{Artifacts, VERSION};
use crate::shell;
use anyhow::Result;
use std::fs;

pub(super) fn check(built: &Artifacts) -> Result<()> {
    let wheel = format!("python3 -m venv .venv && .venv/bin/pip install --quiet \"$0\"/postbox_cli-{VERSION}-*.whl");
    let npm = format!("npm init --yes && npm install --no-audit --no-fund \"$0\"/postbox-cli-{VERSION}.tgz");

    for (script, binary) in [(wheel, ".venv/bin/postbox"), (npm, "node_modules/.bin/postbox")] {
        let folder = tempfile::Builder::new().prefix("postbox").tempdir()?; // npm refuses a name with a leading dot
        let mut install = shell::command_in(folder.path(), "sh", &["-c", &script]);
        install.arg(&built.folder);
        shell::run(install)?;

        fs::write(folder.path().join("postbox.toml"), "[stream.main]\nsink = \"stdout\"\n")?;
        Trial::new(&folder.path().join(binary), folder.path())?.migrate_and_relay()?;
    }
    Ok(())
}
