//! Builds the Debian package from the staged files, with dpkg's own tools.

use super::{CONFIGURATION, VERSION, read, write};
use crate::shell;
use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];

const COPYRIGHT: &str = "\
postbox is licensed under MIT (below) or Apache-2.0, at your option.
The Apache License is in /usr/share/common-licenses/Apache-2.0.
The file third-party-notices covers the libraries in the binary.

";

/// Packages a copy of `prefix` as `/usr`, and returns the package's path in `output`. `time` is in Unix seconds.
pub(super) fn build(prefix: &Path, time: &str, output: &Path) -> Result<PathBuf> {
    let scratch = tempfile::tempdir()?;
    let root = scratch.path().join("postbox");
    lay_out(prefix, &root)?;
    let run = |program: &str, args: &[&str]| shell::output(shell::command_in(&root, program, args));

    let libraries = library_packages(&root.join("usr/bin/postbox"))?;
    let architecture = run("dpkg", &["--print-architecture"])?;
    let size = run("du", &["--summarize", "--apparent-size", "-k"])?;
    let size_kb = size.split_whitespace().next().unwrap_or_default();
    write(&root.join("DEBIAN/control"), &control(architecture.trim(), size_kb, &libraries))?;

    // `etc` is left out, because dpkg keeps the checksums of conffiles itself.
    let files = run("find", &["lib", "usr", "-type", "f"])?;
    let mut files = Vec::from_iter(files.lines());
    files.sort_unstable();
    write(&root.join("DEBIAN/md5sums"), &run("md5sum", &files)?)?;

    run("chmod", &["-R", "u=rwX,go=rX", "."])?;
    // This file is for the service's secrets, such as the database URL.
    run("chmod", &["600", "etc/postbox/postbox.env"])?;

    let package = output.join(format!("postbox_{VERSION}_{}.deb", architecture.trim()));
    let mut build = shell::command_in(&root, "dpkg-deb", &["--root-owner-group", "-Zxz", "--build", "."]);
    build.arg(&package).env("SOURCE_DATE_EPOCH", time);
    shell::output(build)?;
    Ok(package)
}

/// The Debian packages with the shared libraries that `binary` needs, in the format of a `Depends` field.
pub fn library_packages(binary: &Path) -> Result<String> {
    let source = tempfile::tempdir()?;
    write(&source.path().join("debian/control"), "")?; // dpkg-shlibdeps runs only in a source package

    // Debian's own folder comes first. A GCC from elsewhere may have put its `libgcc_s`, which no package has, before it.
    let platform = shell::output(shell::command("dpkg-architecture", &["--query", "DEB_HOST_MULTIARCH"]))?;
    let folder = format!("-l/lib/{}", platform.trim());
    let binary = binary.to_string_lossy();

    let printed = shell::output(shell::command_in(source.path(), "dpkg-shlibdeps", &[&folder, "-O", &binary]))?;
    Ok(printed.trim().strip_prefix("shlibs:Depends=").context("dpkg-shlibdeps found no libraries")?.into())
}

/// Copies the package's files into `root`, at the paths where Debian expects them.
fn lay_out(prefix: &Path, root: &Path) -> Result<()> {
    fs::create_dir_all(root.join("DEBIAN"))?;
    let mut copy = shell::command("cp", &["-R"]);
    copy.arg(prefix).arg(root.join("usr"));
    shell::output(copy)?;
    fs::rename(root.join("usr/share/zsh/site-functions"), root.join("usr/share/zsh/vendor-completions"))?;

    let documents = root.join("usr/share/doc/postbox");
    fs::remove_file(documents.join("LICENSE-MIT"))?;
    fs::remove_file(documents.join("LICENSE-APACHE"))?;
    write(&documents.join("copyright"), &[COPYRIGHT, &read("LICENSE-MIT")?].concat())?;
    write(&root.join("usr/share/lintian/overrides/postbox"), &read("deploy/debian/lintian-overrides")?)?;

    write(&root.join("lib/systemd/system/postbox.service"), &read("deploy/systemd/postbox.service")?)?;
    for file in CONFIGURATION {
        write(&root.join("etc/postbox").join(file), &read(&format!("deploy/systemd/{file}"))?)?;
    }
    write(&root.join("DEBIAN/conffiles"), &CONFIGURATION.map(|file| format!("/etc/postbox/{file}\n")).concat())?;

    for script in SCRIPTS {
        fs::copy(shell::root().join("deploy/debian").join(script), root.join("DEBIAN").join(script))?;
    }
    Ok(())
}

fn control(architecture: &str, size_kb: &str, libraries: &str) -> String {
    // The maintainer is the person who builds the package, named by the same variables as in Debian's tools.
    let name = std::env::var("DEBFULLNAME").unwrap_or_else(|_| "The postbox authors".into());
    let address = std::env::var("DEBEMAIL").map(|address| format!(" <{address}>")).unwrap_or_default();

    format!(
        "Package: postbox
Version: {VERSION}
Architecture: {architecture}
Maintainer: {name}{address}
Installed-Size: {size_kb}
Depends: ca-certificates, {libraries}
Section: database
Priority: optional
Description: transactional outbox relay
 postbox delivers events that a service has committed to its database, at least
 once and in order per aggregate. It reads PostgreSQL, MySQL, MariaDB, SQLite,
 MongoDB and DynamoDB, and sends to Kafka, RabbitMQ, AMQP 1.0, Pub/Sub,
 Amazon SQS, SNS and EventBridge, NATS JetStream, Redis Streams, PostgreSQL
 and webhooks.
"
    )
}
